"""View definitions: SQL text that names its input tables and views in braces.

read.py binds the names to DataFrames, and admin/catalog.py to catalog tables. Views run in users' sessions, so their SQL
must not depend on session settings: no backslashes or double quotes, no time zone conversions, and `try_` functions
for anything that ANSI mode would reject.

A join with one row per message on both sides needs a MERGE hint. Spark estimates sizes from compressed files, and would
otherwise collect millions of rows on the driver to broadcast them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from string import Formatter


@dataclass(frozen=True)
class View:
    """A view's name, description and SQL text.

    >>> View("halves", "…", "SELECT * FROM {parked} AS p").reads
    ('parked',)
    """

    name: str
    comment: str
    text: str

    @property
    def reads(self) -> tuple[str, ...]:
        """The names of the tables and views that the text references."""
        named = {name for _, name, _, _ in Formatter().parse(self.text) if name}
        return tuple(sorted(named))

    def over(self, names: Mapping[str, str]) -> str:
        """Return the SQL for CREATE VIEW, replacing each `{table}` placeholder with its qualified name from `names`."""
        return self.text.format(**{name: names[name] for name in self.reads})
