"""Build the rows and Delta writes of an append to the commit log, and compute the new end offsets.

Puts, re-appends and imports all use this module.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import runtime_literal
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.times import FARTHEST_MS
from commitlake.pipelines.storage.store.commit import CommitResult
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import (
    APPENDS_BETWEEN_BOUNDS,
    LogOffsets,
    Queue,
    bounds_write,
    remember_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents, Write
from commitlake.pipelines.storage.store.replicas import acks_within_log
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.turns import append_turn
from commitlake.schemas import COMMITLOG

# An append of at least this many rows also checkpoints the end offsets in queue_bounds, so that readers need not scan it.
ROWS_BETWEEN_BOUNDS = 100_000


def commit_append[ResultT: Mapping[str, Any]](
    context: JobContext, planner: Callable[[Snapshot], Plan[ResultT]]
) -> CommitResult[ResultT]:
    """Commit a plan that may append to the log, after this process's earlier appends, with which it would conflict."""
    with append_turn(context.store):
        return context.commit(planner)


def log_offsets_after(
    log_offsets: LogOffsets, next_offset: int, store_timestamp: int, next_queue_offsets: Mapping[Queue, int]
) -> LogOffsets:
    """Return the end offsets of the log and its queues after one more append. New queues start at offset 0."""
    return replace(
        log_offsets,
        append_seq=log_offsets.append_seq + 1,
        next_offset=next_offset,
        last_store_timestamp=store_timestamp,
        next_queue_offsets=dict(next_queue_offsets),
        min_queue_offsets={**dict.fromkeys(next_queue_offsets, 0), **log_offsets.min_queue_offsets},
    )


def append_writes(
    snapshot: Snapshot,
    rows: DataFrame | pa.Table,
    planned: PlannedContents,
    after: LogOffsets,
    on_commit: Callable[[str], None] | None = None,
) -> tuple[Write, ...]:
    """Return the Delta writes that append `rows` to the commit log. `after` holds the resulting end offsets.

    Replica acknowledgements beyond the log end are reset first, so that they do not count for the new rows. The end
    offsets are then checkpointed in `queue_bounds` if recomputing them would need a long scan.

    Args:
        on_commit: Called with the token of the append's commit.
    """

    def remember(token: str) -> None:
        remember_log_offsets(snapshot, after, token)
        if on_commit is not None:
            on_commit(token)

    append = replace(snapshot.append(COMMITLOG, rows, planned=planned), on_commit=remember)
    many_appends = after.append_seq - after.bounds_append_seq >= APPENDS_BETWEEN_BOUNDS
    many_rows = planned.rows is not None and planned.rows >= ROWS_BETWEEN_BOUNDS
    bounds = (bounds_write(snapshot, after),) if many_appends or many_rows else ()
    return (*acks_within_log(snapshot), append, *bounds)


def append_columns(append_seq: int, append_id: str | Column) -> dict[str, Column]:
    """Return the `append_seq` and `append_id` columns that identify an append."""
    return {"append_seq": runtime_literal(append_seq), "append_id": F.lit(append_id)}


def log_rows(
    placed: DataFrame,
    columns: Mapping[str, Column],
    after: LogOffsets,
    append_id: str | Column,
    segment_bytes: int,
) -> DataFrame:
    """Project rows onto the commit log schema.

    Args:
        placed: Rows with `physical_offset` and every log column that is neither in `columns` nor set here.
        columns: Overrides. If `due_ms` is null, an optional `due_after_ms` is added to the store timestamp instead.
            `first_due_ms` and `redriven_ms` default to null; the latter is the store timestamp if `is_redrive` is true.
        after: The log's state after the append, which supplies its number and store timestamp.
    """
    stamps = {
        "store_timestamp": runtime_literal(after.last_store_timestamp),
        **append_columns(after.append_seq, append_id),
    }
    return stamped_log_rows(placed, {**columns, **stamps}, segment_bytes)


def stamped_log_rows(placed: DataFrame, columns: Mapping[str, Column], segment_bytes: int) -> DataFrame:
    """Like `log_rows`, if `placed` or `columns` also has `store_timestamp`, `append_seq` and `append_id`."""
    given = {**dict.fromkeys(("first_due_ms", "redriven_ms"), F.lit(None)), **columns}
    stored_ms = given.get("store_timestamp", F.col("store_timestamp"))
    if (due_after_ms := given.pop("due_after_ms", None)) is not None:
        given["due_ms"] = F.coalesce(given["due_ms"], F.least(stored_ms, F.lit(FARTHEST_MS)) + due_after_ms)
    if (is_redrive := given.pop("is_redrive", None)) is not None:
        given["redriven_ms"] = F.when(is_redrive, stored_ms).otherwise(given["redriven_ms"])
    physical_offset = given.get("physical_offset", F.col("physical_offset"))
    given["segment"] = segment_of(physical_offset, segment_bytes)
    return placed.select(
        *[_log_column(name, given[name]) if name in given else _kept(name) for name in COMMITLOG.names]
    )


def _log_column(name: str, value: Column) -> Column:
    return value.cast(COMMITLOG.columns[name].dataType.simpleString()).alias(name)


@per_application
def _kept(name: str) -> Column:
    return _log_column(name, F.col(name))


def segment_of(physical_offset: Column, segment_bytes: int) -> Column:
    """Return the start offset of the segment that contains a record."""
    return physical_offset - physical_offset % F.lit(segment_bytes)
