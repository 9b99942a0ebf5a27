"""Find the text that MySQL's conversion to Unicode does not preserve."""

import re

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.workflows.mysql.catalog import OF_TABLE, quoted
from commitlake.pipelines.workflows.mysql.ranges import estimate, key_ranges

# MySQL has a code point for every character of these.
_COMPLETE = ("utf8", "utf8mb3", "utf8mb4", "utf16", "utf16le", "utf32", "latin1", "ascii", "gb18030")
# In these, no two characters have the same code point. In others, such as sjis and big5, some do.
_ONE_TO_ONE = (*_COMPLETE, "gbk", "gb2312")
_GAINS_MARKS = (
    "CHAR_LENGTH(REPLACE(CONVERT({0} USING utf8mb4), '?', '')) != CHAR_LENGTH(REPLACE({0}, '?', ''))"
)


def text_collations(connection: JdbcConnection, table: LoadedTable) -> dict[str, tuple[str, str]]:
    """Return the character set and collation of each column that has them."""
    found = connection.rows(
        "SELECT column_name AS n, character_set_name AS s, collation_name AS c FROM information_schema.columns "
        f"{OF_TABLE} AND collation_name IS NOT NULL",
        *table.name,
    )
    return {str(row["n"]): (str(row["s"]), str(row["c"])) for row in found}


def converts_back(text: str, charset: str) -> bool:
    """Return whether a text that was read from a column is sure to equal the column's value again.

    >>> [converts_back(*each) for each in [("王", "gbk"), ("王?", "gbk"), ("王?", "utf8mb4"), ("王", "sjis")]]
    [True, False, True, False]
    """
    if charset not in _ONE_TO_ONE:
        return re.fullmatch("[0-9A-Za-z ]*", text) is not None
    return "\ufffd" not in text and (charset in _COMPLETE or "?" not in text)


def unconvertible_columns(connection: JdbcConnection, table: LoadedTable) -> list[str]:
    """Name the columns with a character that MySQL sends as `?`, because it has no code point for it.

    The server scans the table by key range, but only if a column has a character set such as gbk.
    """
    names = [
        name
        for name, (charset, _) in text_collations(connection, table).items()
        if charset not in _COMPLETE
        and name in table.columns
        and parse_type(table.columns[name]).family == "text"
    ]
    if not names:
        return []
    flags = ", ".join(f"MAX({_GAINS_MARKS.format(quoted(name))}) AS c{n}" for n, name in enumerate(names))
    found = set[str]()
    for each in key_ranges(connection, table, estimate(connection, table.name)[1]):
        (row,) = connection.rows(f"SELECT {flags} FROM {quoted(*table.name)} WHERE {each}")
        found |= {name for name, flag in zip(names, row.values(), strict=True) if flag == "1"}
    return [name for name in table.columns if name in found]
