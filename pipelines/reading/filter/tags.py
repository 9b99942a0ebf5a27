"""TAG filters: `TagA || TagB` (docs/rocketmq/consume-filter-ha.md 4.1).

As in RocketMQ, filtering has two steps: compare the tag hashes in the consume queue, then compare the tags themselves.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.reading.filter.errors import FilterSyntaxError
from commitlake.pipelines.reading.filter.lookalikes import first_lookalike, folded
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of

ALL = "*"
SEPARATOR = "||"
# The characters that Java's trim() removes. Python's strip() would also remove Unicode spaces.
BLANKS = "".join(map(chr, range(0x21)))
INT_BITS = 0xFFFFFFFF
# A property followed by a predicate. Looser than the grammar, so that it also recognizes invalid SQL92 such as `a == 1`.
_SQL92_PREDICATE = re.compile(
    r"""[\w)] ( \s* [<>!=]{1,2} \s* (['"]|-?\d|(true|false)\b)
              | \s+ [<>!=]{1,2} \s+ \w
              | \s+ IS \s+ (NOT\s+)? NULL \b
              | \s+ (NOT\s+)? (IN \s* \( | BETWEEN \s+ -?\d | (CONTAINS|STARTSWITH|ENDSWITH|LIKE) \s+ ') )""",
    re.IGNORECASE | re.VERBOSE,
)


@dataclass(frozen=True)
class TagFilter:
    """The tags that a group subscribes to. With no tags and `matches_all` false, nothing matches."""

    tags: frozenset[str] = frozenset()
    matches_all: bool = False

    @classmethod
    def parse(cls, expression: str | None) -> TagFilter:
        """Parse a tag expression. An empty one or exactly `*` matches everything; otherwise `*` is a literal tag.

        Raises FilterSyntaxError if the expression consists only of separators.

        >>> sorted(TagFilter.parse("TagA || *|B").tags)
        ['*|B', 'TagA']
        """
        if not expression or expression == ALL:
            return cls(matches_all=True)
        parts = expression.split(SEPARATOR)
        if not any(parts):
            raise FilterSyntaxError(
                f"Expected tags with {SEPARATOR} between them, or {ALL} for all messages; found only {expression!r}."
            )
        return cls(frozenset(part.strip(BLANKS) for part in parts) - {""})

    @property
    def resembling_sql92(self) -> list[str]:
        """The tags that read as SQL92 conditions.

        >>> TagFilter.parse("paid || amount > 99").resembling_sql92
        ['amount > 99']
        """
        return sorted(filter(_SQL92_PREDICATE.search, self.tags))

    @property
    def likely_mistakes(self) -> dict[str, str]:
        """Advice for each tag that was probably meant as SQL92, a list or a pattern, or has a look-alike character."""
        lists = {tag: f"Separate tags with {SEPARATOR}" for tag in self.tags if re.search("[,;|]", tag)}
        patterns = {
            tag: f"{ALL} is a wildcard only if it is the whole filter" for tag in self.tags if ALL in tag
        }
        mistyped = {
            tag: f"Its character {character} counts as part of the tag, so retype the filter in ASCII"
            for tag in self.tags
            if (character := first_lookalike(tag))
        }
        conditions = dict.fromkeys(
            self.resembling_sql92, "For a condition on properties, use the filter type SQL92"
        )
        return dict(sorted((lists | patterns | mistyped | conditions).items()))

    def near_misses(self, stored: Iterable[str]) -> dict[str, str]:
        """Advice for each tag that differs from a stored one only in case or in look-alike characters."""
        by_form = {folded(tag): tag for tag in stored if tag not in self.tags}
        return {
            tag: f"Its messages have the tag {similar!r}, which differs only in case or in look-alike characters"
            + (f" ({character})" if (character := first_lookalike(tag + similar)) else "")
            for tag in sorted(self.tags)
            if (similar := by_form.get(folded(tag))) is not None
        }

    @property
    def codes(self) -> frozenset[int]:
        """The tags' hashes, as stored in the consume queue."""
        return frozenset(map(java_hash_of, self.tags))

    def matches_code(self, tags_code: Column) -> Column:
        """Pre-filter queue index entries by tag hash. Hashes can collide, so matches still need `matches_tags`."""
        if self.matches_all:
            return F.lit(True)
        # A cast to int would overflow in the schedule topic, whose tags_code holds the delivery time.
        return tags_code.bitwiseAND(INT_BITS).isin([code & INT_BITS for code in sorted(self.codes)])

    def matches_tags(self, tags: Column) -> Column:
        """Test whether a message matches, given its TAGS property (null if absent)."""
        if self.matches_all:
            return F.lit(True)
        return F.coalesce(tags.isin(sorted(self.tags)), F.lit(False))
