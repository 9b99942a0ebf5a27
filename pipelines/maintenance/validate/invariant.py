"""Building blocks for row-level invariants.

A check reads its rows once and adds one violation column per invariant: NULL if the invariant holds, otherwise an error
message. A condition that evaluates to NULL counts as violated.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import and_
from typing import Literal

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

Severity = Literal["critical", "warning", "info"]
# Most severe first.
SEVERITIES: tuple[Severity, ...] = ("critical", "warning", "info")


@dataclass(frozen=True)
class Invariant:
    """A condition that every row of a check must satisfy.

    Attributes:
        column: Name of the violation column.
        description: Description of the condition, stored as `expectation` in `validations`.
        severity: `critical` if messages are lost, duplicated or corrupt; `warning` if a query may be wrong; else `info`.
    """

    column: str
    description: str
    severity: Severity


@dataclass(frozen=True)
class InvariantCheck:
    """Rows to validate and their invariants.

    Attributes:
        suite: The suite's name, as given to `--suite`.
        rows: A sort key `place` (long) and one violation column per invariant. Must be deterministic, because it is
            evaluated again to fetch the violations.
    """

    suite: str
    rows: DataFrame
    invariants: tuple[Invariant, ...]


@dataclass(frozen=True)
class PassedCheck:
    """A check whose invariants are known to hold without evaluating them, for example because it has no rows."""

    suite: str
    invariants: Sequence[Invariant]
    checked: int = 0


def check(
    suite: str, rows: DataFrame, place: Column, violations: Mapping[Invariant, Column]
) -> InvariantCheck:
    """Add one error message column per invariant to `rows`. The column `place` orders the reported violations."""
    columns = [
        violation.cast("string").alias(invariant.column) for invariant, violation in violations.items()
    ]
    with_place = rows.select(place.cast("long").alias("place"), *columns)
    return InvariantCheck(suite, with_place, tuple(violations))


def violation(holds: Column, description: Column) -> Column:
    """Build a column with the error message `description` where the condition `holds` is false or NULL."""
    return F.when(~F.coalesce(holds, F.lit(False)), description)


def missing_columns(names: Iterable[str]) -> Column:
    """Build the violation column of a log row in which any of these columns is NULL."""
    columns = {name: F.col(name) for name in names}
    listed = F.concat_ws(", ", *(F.when(column.isNull(), name) for name, column in columns.items()))
    is_whole = reduce(and_, (column.isNotNull() for column in columns.values()))
    return violation(is_whole, F.format_string("%s has no %s", record(), listed))


def record() -> Column:
    """Identify a log row in a violation message by its physical offset, topic, queue and queue offset."""
    return F.format_string(
        "the record at byte %d (%s %d:%d)", "physical_offset", "topic", "queue_id", "queue_offset"
    )


def at_least(severity: Severity) -> Sequence[Severity]:
    """Return this severity and all higher ones.

    >>> at_least("warning")
    ('critical', 'warning')
    """
    return SEVERITIES[: SEVERITIES.index(severity) + 1]
