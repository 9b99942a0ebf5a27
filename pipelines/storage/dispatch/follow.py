"""Plan the incremental update of the derived tables from new commit log appends.

Each table's row in `progress` is its watermark: the last append that it fully covers. Data is committed before the
watermark, so the next run replaces any rows that an interrupted run left above it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypedDict

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.engine.spark_internals.arrow import arrow_schema
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.storage.dispatch.entries import (
    consume_queue_entries,
    has_queue_entry,
    is_indexed,
    message_index_entries,
)
from commitlake.pipelines.storage.dispatch.layout import (
    LOOKUP_COLUMNS,
    compile_for,
    in_format_for,
    in_hash_order,
    in_order_of,
    in_queue_order,
)
from commitlake.pipelines.storage.log.claims import claims_of
from commitlake.pipelines.storage.log.park import is_parked, parked_messages
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics, in_deleted_queue
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents, Write
from commitlake.pipelines.storage.store.progress import (
    DerivedProgress,
    followed_by,
    greatest_append,
    progress_write,
)
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Rows, Snapshot
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    DERIVED,
    MESSAGE_INDEX,
    PARKED,
    PROGRESS,
    QUEUE_BOUNDS,
    Table,
)

# The unique key plus about one user key. This estimate only affects file sizes.
KEYS_OF_A_MESSAGE = 2


@dataclass(frozen=True)
class NewRows:
    """Counts of the log rows to dispatch, used to size the files of each index table and to verify its write."""

    entries: int
    indexed: int
    parked: int
    claims: int


class DispatchStep(TypedDict):
    dispatched_to: int


def plan_dispatch(snapshot: Snapshot, rebuild: bool = False, is_frequent: bool = False) -> Plan[DispatchStep]:
    """Plan updating every derived table, or with `rebuild` recomputing it from the whole log.

    The result's `dispatched_to` is the log end offset as of the last dispatched append.

    Args:
        is_frequent: The process dispatches every few seconds, so it derives a few new rows on the driver.
    """
    # Pin these before the log, so that they are never ahead of it. A rebuild then conflicts with a concurrent dispatch
    # instead of overwriting its newer rows.
    for table in (PROGRESS, *DERIVED, QUEUE_BOUNDS):
        snapshot.version(table)
    followed = {table.name: followed_by(snapshot, table) for table in DERIVED}
    reached = confirmed(snapshot)
    if read_log_offsets(snapshot).bounds_append_seq > snapshot.transaction_version(COMMITLOG):
        # A truncation in progress may remove rows that this plan would dispatch.
        raise CommitConflictError("The commit log changed while the dispatch was being planned.")
    last_append = reached.append_seq
    if rebuild:
        writes = [
            snapshot.replace(table, rows, planned=_planned(table, count))
            for table, rows, count in derived_rows(
                snapshot, DERIVED, _up_to(snapshot, snapshot.read(COMMITLOG), last_append)
            )
        ]
        lagging: Sequence[Table] = DERIVED
    else:
        lagging = [
            table
            for table in DERIVED
            if followed[table.name].append_seq < last_append
            or _has_more(snapshot, table, followed[table.name])
        ]
        writes = _new_rows_of(snapshot, lagging, followed, last_append, is_frequent)
    result: DispatchStep = {"dispatched_to": reached.log_end}
    if not lagging:
        return Plan((), result)
    # Watermarks never decrease, even if a changed setting has lowered the confirm offset.
    reached_by = {
        table.name: last_append if rebuild else max(last_append, followed[table.name].append_seq)
        for table in lagging
    }
    progress = progress_write(snapshot, reached_by, writes)
    return Plan((*writes, progress), result, concurrent_writes=len(writes))


@dataclass(frozen=True)
class HighWatermark:
    """The last append that consumers may see, and the log end offset as of that append."""

    append_seq: int
    log_end: int


def confirmed(snapshot: Snapshot) -> HighWatermark:
    """Return the last append that is entirely below the confirm offset, RocketMQ's high watermark.

    Dispatching no further hides unreplicated messages from consumers (docs/rocketmq/consume-filter-ha.md 5.5).
    """
    last_append, log_end = snapshot.transaction_version(COMMITLOG), read_log_offsets(snapshot).next_offset
    confirm = confirm_offset(snapshot, log_end)
    if confirm >= log_end:
        return HighWatermark(last_append, log_end)
    first_segment = confirm - confirm % snapshot.store.settings.segment_bytes
    log = snapshot.read(COMMITLOG)
    beyond = log.where((F.col("segment") >= first_segment) & (F.col("physical_offset") >= confirm))
    first_append = beyond.agg(F.min("append_seq")).collect()[0][0]
    if first_append is None:  # only segment padding is unconfirmed
        return HighWatermark(last_append, log_end)
    rest = log.where(F.col("append_seq") >= first_append).agg(F.min("physical_offset")).collect()[0][0]
    return HighWatermark(first_append - 1, rest)


def _up_to(snapshot: Snapshot, log: DataFrame, last_append: int) -> DataFrame:
    """Filter log rows to appends up to and including `last_append`."""
    return (
        log
        if last_append >= snapshot.transaction_version(COMMITLOG)
        else log.where(F.col("append_seq") <= last_append)
    )


def survey(snapshot: Snapshot, log: DataFrame) -> NewRows:
    """Count the log rows that feed each derived table, without reading properties."""
    entries = F.count_if(has_queue_entry() & ~in_deleted_queue(snapshot)).alias("entries")
    found = log.select(entries, *_other_counts()).collect()[0]
    return NewRows(found.entries, found.indexed, found.parked, found.claims)


@per_application
def _other_counts() -> list[Column]:
    return [
        F.count_if(is_indexed()).alias("indexed"),
        F.count_if(is_parked()).alias("parked"),
        F.count("claim").alias("claims"),
    ]


def _has_more(snapshot: Snapshot, table: Table, followed: DerivedProgress) -> bool:
    """Whether an interrupted dispatch left rows in a derived table beyond the last append recorded as dispatched."""
    return not followed.is_exact and greatest_append(snapshot, table) > followed.append_seq


def _new_rows_of(
    snapshot: Snapshot,
    lagging: Sequence[Table],
    followed: Mapping[str, DerivedProgress],
    last_append: int,
    is_frequent: bool,
) -> list[Write]:
    """Return the writes that bring derived tables up to date, replacing rows left by an interrupted dispatch."""
    writes: list[Write] = []
    # The tables share one watermark, unless one was recreated.
    for after_append in sorted({followed[table.name].append_seq for table in lagging}):
        tables = [table for table in lagging if followed[table.name].append_seq == after_append]
        new = between("append_seq", after_append + 1, last_append)
        if is_frequent and (few := snapshot.read_few(COMMITLOG, new)) is not None:
            derived = _derived_on_driver(snapshot, tables, few.drop_columns("body"))
        else:
            log = _up_to(snapshot, snapshot.read_after(COMMITLOG, after_append), last_append)
            derived = derived_rows(snapshot, tables, log)
        for table, rows, count in derived:
            if _has_more(snapshot, table, followed[table.name]):
                planned = _planned(table, count)
                if after_append < 0:
                    writes.append(snapshot.replace(table, rows, planned=planned))
                else:  # Delta rewrites partly matching files, so the number of added rows is unknown
                    writes.append(snapshot.replace(table, rows, between("append_seq", after_append + 1)))
            elif count:
                writes.append(snapshot.append(table, rows, planned=_planned(table, count)))
    return writes


def _planned(table: Table, count: int) -> PlannedContents | None:
    """Return the row count to verify a write against; None for `message_index`, whose count is not known in advance."""
    return None if table is MESSAGE_INDEX else PlannedContents(count)


def derived_rows(
    snapshot: Snapshot, tables: Sequence[Table], log: DataFrame
) -> list[tuple[Table, Rows, int]]:
    """Compute the rows that `log` adds to each derived table, as (table, sorted rows, number of source log rows)."""
    new = survey(snapshot, log)
    compile_for(new.entries, log)
    counts = {CONSUME_QUEUE.name: new.entries, MESSAGE_INDEX.name: new.indexed, PARKED.name: new.parked}
    return [
        (table, _sorted(table, _entries(snapshot, table, log), count) if count else [], count)
        for table in tables
        for count in [counts.get(table.name, new.claims)]
    ]


def _derived_on_driver(
    snapshot: Snapshot, tables: Sequence[Table], log: pa.Table
) -> list[tuple[Table, Rows, int]]:
    """Like `derived_rows`, for a few log rows. The counts are those of the derived rows."""
    basis = repr((deleted_topics(snapshot), snapshot.store.settings.delay_levels_ms))
    derived: list[tuple[Table, Rows, int]] = []
    for table in tables:
        function = RowFunction(partial(_entries, snapshot, table), (_entries, table.name, basis))
        rows = function.evaluate(snapshot.store.spark, log).cast(arrow_schema(table.columns))
        order = [(name, "ascending") for name in LOOKUP_COLUMNS[table.name]]
        derived.append((table, rows.sort_by(order), rows.num_rows))
    return derived


def _entries(snapshot: Snapshot, table: Table, log: DataFrame) -> DataFrame:
    """Derive one table's rows from log rows."""
    match table.name:
        case CONSUME_QUEUE.name:
            return consume_queue_entries(
                log.where(~in_deleted_queue(snapshot)), snapshot.store.settings.delay_levels_ms
            )
        case MESSAGE_INDEX.name:
            return message_index_entries(log)
        case PARKED.name:
            return parked_messages(log)
        case _:
            return claims_of(log)


def _sorted(table: Table, entries: DataFrame, count: int) -> DataFrame:
    """Sort a derived table's new rows, which come from `count` log rows, by its lookup columns."""
    match table.name:
        case CONSUME_QUEUE.name:
            rows = in_queue_order(entries, count, are_new=True)
        case MESSAGE_INDEX.name:
            rows = in_hash_order(entries, count * KEYS_OF_A_MESSAGE, are_new=True)
        case _:
            rows = in_order_of(entries, count, *LOOKUP_COLUMNS[table.name], are_new=True)
    return in_format_for(count, rows)
