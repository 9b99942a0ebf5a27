"""Check that each derived table contains exactly the rows that dispatch would derive from the log."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.validate.invariant import (
    Invariant,
    InvariantCheck,
    PassedCheck,
    Severity,
    check,
)
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.storage.dispatch.entries import consume_queue_entries, message_index_entries
from commitlake.pipelines.storage.log.claims import claims_of
from commitlake.pipelines.storage.log.park import HAS_DUE_TIME, parked_messages
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, COMMITLOG, CONSUME_QUEUE, MESSAGE_INDEX, PARKED, Table


@dataclass(frozen=True)
class DerivedTableSpec:
    """Describes how to validate one derived table.

    Attributes:
        entries: Computes the expected rows from log rows.
        named: A format string followed by its columns, to identify a row in a violation message.
        missing: The invariant that no expected row is absent.
        surplus: The invariant that no row is unexpected or duplicated.
        sources: Covers the log rows from which the table has rows.
        may_repeat: Whether a valid table can have equal rows, which count as one checked row.
    """

    suite: str
    table: Table
    entries: Callable[[Snapshot, DataFrame, Settings], DataFrame]
    named: tuple[str, ...]
    missing: Invariant
    surplus: Invariant
    sources: RowFilter = EVERY_ROW
    may_repeat: bool = False


def _invariants(table: Table, missing: Severity, surplus: Severity) -> tuple[Invariant, Invariant]:
    name = table.name
    return (
        Invariant(f"{name}_misses", f"{name} has every row derived from the log", missing),
        Invariant(f"{name}_surplus", f"{name} has no unexpected or duplicate rows", surplus),
    )


DERIVED_TABLES = (
    DerivedTableSpec(
        "queues",
        CONSUME_QUEUE,
        lambda snapshot, log, settings: consume_queue_entries(
            log.where(~in_deleted_queue(snapshot)), settings.delay_levels_ms
        ),
        ("the entry of %s:%d at offset %d", "topic", "queue_id", "queue_offset"),
        *_invariants(CONSUME_QUEUE, "critical", "critical"),
    ),
    DerivedTableSpec(
        "index",
        MESSAGE_INDEX,
        lambda snapshot, log, settings: message_index_entries(log),
        ("the key %s of topic %s", "key", "topic"),
        *_invariants(MESSAGE_INDEX, "warning", "warning"),
        may_repeat=True,
    ),
    DerivedTableSpec(
        "parked",
        PARKED,
        lambda snapshot, log, settings: parked_messages(log),
        ("the message (%s) due at %d", "kind", "due_ms"),
        *_invariants(PARKED, "critical", "critical"),
        sources=HAS_DUE_TIME,
    ),
    DerivedTableSpec(
        "lineage",
        CLAIMS,
        lambda snapshot, log, settings: claims_of(log),
        ("the claim %s on the record at byte %d", "claim", "source_offset"),
        *_invariants(CLAIMS, "critical", "critical"),
        sources=between("claim"),
    ),
)


def derived_table(
    snapshot: Snapshot, scope: Scope, settings: Settings, derived: DerivedTableSpec
) -> InvariantCheck | PassedCheck:
    """Check that a table derived from the log, such as the key index, has no missing, extra or duplicate rows.

    Messages that are not dispatched yet and leftover rows of expired segments are ignored.
    """
    table, invariants = derived.table, (derived.missing, derived.surplus)
    if snapshot.is_empty(table) and not snapshot.may_have(COMMITLOG, derived.sources):
        return PassedCheck(derived.suite, invariants)
    followed = last_derived_append(snapshot, table)
    log_start = read_unverified_log_offsets(snapshot).min_offset
    log = scope.of(snapshot.read(COMMITLOG)).where(F.col("append_seq") <= followed)
    actual = scope.of(followed_rows(snapshot, table)).where(
        F.coalesce(F.col("physical_offset") >= log_start, F.lit(True))
    )
    expected = derived.entries(snapshot, log, settings)
    if (checked := count_if_equal(expected, actual, derived)) is not None:
        return PassedCheck(derived.suite, invariants, checked)
    rows = (
        _counted(expected, table, in_log=1, in_table=0)
        .unionByName(_counted(actual, table, in_log=0, in_table=1))
        .groupBy(*table.names)
        .agg(F.sum("in_log").alias("in_log"), F.sum("in_table").alias("in_table"))
    )
    row_format, *columns = derived.named
    named = F.format_string(
        f"{table.name}: {row_format}, of the record at byte %d,", *columns, "physical_offset"
    )
    in_log, in_table = F.col("in_log"), F.col("in_table")
    return check(
        derived.suite,
        rows,
        F.col("physical_offset"),
        {
            derived.missing: F.when(
                in_table < in_log,
                F.when(in_table == 0, F.format_string("%s is missing", named)).otherwise(
                    F.format_string("%s occurs %d times, not %d", named, in_table, in_log)
                ),
            ),
            derived.surplus: F.when(
                in_table > in_log,
                F.when(
                    in_log == 0, F.format_string("%s does not match the log%s", named, _values(table))
                ).otherwise(F.format_string("%s occurs %d times, not %d", named, in_table, in_log)),
            ),
        },
    )


def count_if_equal(expected: DataFrame, actual: DataFrame, derived: DerivedTableSpec) -> int | None:
    """Return the number of checked rows if both sides have the same count and checksum, and otherwise None.

    That spares a valid table the comparison of single rows, which shuffles both sides.
    """
    values = [F.col(field.name).cast(field.dataType) for field in derived.table.columns]
    # The hash skips NULLs, so it would miss a value that has moved into a neighbouring NULL column.
    row_hash = F.xxhash64(*values, *(value.isNull() for value in values))
    # Each half of the hash has its own sum, which cannot overflow.
    halves = F.shiftright("hash", 32), F.shiftright(F.shiftleft("hash", 32), 32)
    checksum = F.array(F.count("*"), *map(F.sum, halves))
    checked = F.count_distinct("hash") if derived.may_repeat else F.count("*")
    (of_log,) = expected.select(row_hash.alias("hash")).agg(checksum).collect()
    (of_table,) = actual.select(row_hash.alias("hash")).agg(checksum, checked).collect()
    return int(of_table[1]) if of_log[0] == of_table[0] else None


def _counted(rows: DataFrame, table: Table, **sides: int) -> DataFrame:
    return rows.select(*table.names, *[F.lit(count).alias(side) for side, count in sides.items()])


def _values(table: Table) -> Column:
    """Format a row of `table` as ` (column value, ...)`, for the violation message about an unexpected row."""
    values = ", ".join(f"{name} %s" for name in table.names)
    return F.format_string(f" ({values})", *table.names)


def derived_checks(suite: str) -> list[Callable[..., Any]]:
    """Return the functions that compare a validation suite's derived tables with the commit log."""
    return [
        lambda snapshot, scope, settings, derived=derived: derived_table(snapshot, scope, settings, derived)
        for derived in DERIVED_TABLES
        if derived.suite == suite
    ]


def derived_invariants(suite: str) -> list[Invariant]:
    """Return two invariants for each derived table that a validation suite checks: no missing rows, and no extra rows."""
    return [
        invariant
        for derived in DERIVED_TABLES
        if derived.suite == suite
        for invariant in (derived.missing, derived.surplus)
    ]
