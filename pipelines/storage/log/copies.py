"""Append an existing message to the log again with changes, such as a new topic, and record which row it came from.

The log is immutable, so delayed delivery, retries, redrives and transaction commits all work this way
(docs/rocketmq/delay-retry-transaction.md 0). The new rows get their offsets in the two passes of a put. `plan_copies` makes
the first pass on the driver, over a few narrow columns, and `backlog.py` leaves both to the executors.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import has_one_partition
from commitlake.pipelines.engine.runtime.row_functions import RowFunction, are_few, with_values
from commitlake.pipelines.engine.spark_internals.jvm import per_application, per_application_by
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.append import append_writes, log_rows, stamped_log_rows
from commitlake.pipelines.storage.log.claims import Span, at_offsets, spans_of_offsets
from commitlake.pipelines.storage.log.copy_order import SORT_COLUMNS, Key, in_splits, splits_by_size
from commitlake.pipelines.storage.log.count import CountedSplit, CountRules, QueueNums, count_batches
from commitlake.pipelines.storage.log.decisions import joined, with_decisions
from commitlake.pipelines.storage.log.first_due import INHERITED_FIRST_DUE_MS_SQL
from commitlake.pipelines.storage.log.local_rows import with_local_offsets
from commitlake.pipelines.storage.log.offset_columns import with_offsets
from commitlake.pipelines.storage.log.place import place
from commitlake.pipelines.storage.log.whole_import import expect_whole_import
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, STORE_HOST_IPV6
from commitlake.pipelines.storage.rocketmq.queue_slots import slots_taken
from commitlake.pipelines.storage.rocketmq.record import (
    BLANK_BYTES,
    FIXED_BYTES,
    IPV6_EXTRA_BYTES,
    body_crc,
    v2_bytes,
)
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# Maximum messages for `plan_copies`. The driver holds some bytes for each, and a commit conflict replans all of them.
MAX_COPIES_PER_APPEND = 1_000_000
# If more than this fraction of the scanned bytes is re-appended to a single file, the task that writes it also scans them.
MIN_SELECTED_FRACTION = 0.5

# Maximum number of oversized messages to report individually per append.
MAX_OVERSIZED_REPORTED = 20

# Columns inherited from the source message unless overridden in `copies_of`.
INHERITED_COLUMNS = (
    "flag",
    "sys_flag",
    "born_timestamp",
    "born_host",
    "store_host",
    "reconsume_times",
    "properties",
    "topic",
    "queue_id",
    "redriven_ms",
)

ORIGINS = pa.schema([("source_offset", pa.int64()), ("origin_offset", pa.int64())])
# What the first pass reads. Every row names its queue and is no producer batch, so no limit of a topic or a batch applies.
COUNTED_COLUMNS = ("file_hash", "block_start", "topic", "queue_id", "size_bytes", "places")
COUNT_RULES = CountRules(QueueNums({}, 1), INT_MAX)
_PLANNED_COLUMNS = (*SORT_COLUMNS, *COUNTED_COLUMNS[2:], "origin_offset", "purpose", "claim")


@dataclass(frozen=True)
class CopyPlan:
    """The planned writes that append existing messages again, for example to deliver or retry them.

    Attributes:
        rows_by_purpose: Number of new rows per action, such as `deliver` or `retry`.
        log_offsets: The end offsets of the log and its queues after the append.
        passed_over: Number of selected messages for which the caller chose no action, so that nothing is appended.
        too_large: (source_offset, size_bytes) of messages that are skipped because they would not fit a segment.
        origins: From `plan_copies`, `source_offset` and `origin_offset` of the selected messages that are still in the log.
        staged: From a backlog, the rows of `copies_of` instead, also those that are not appended; None if there is none.
        spans: Offset ranges that cover the `source_offset` of `staged`.
    """

    writes: tuple[Write, ...]
    rows_by_purpose: Mapping[str, int]
    log_offsets: LogOffsets
    passed_over: int = 0
    too_large: tuple[tuple[int, int], ...] = ()
    origins: pa.Table = field(default_factory=ORIGINS.empty_table)
    staged: DataFrame | None = None
    spans: Sequence[Span] = ()


def copies_of(chosen: DataFrame, columns: Mapping[str, Column]) -> DataFrame:
    """Derive new log rows from existing messages, applying overrides and recording each row's source message.

    Args:
        chosen: Log rows with `claim` (idempotency key), `purpose` (action) and `order` (sort key), plus an integer
            `rank` that orders the new rows if one message yields several. A column `notes` is kept for the caller.
        columns: Overrides for any of INHERITED_COLUMNS, `due_ms`, `due_after_ms` (relative to the append),
            `first_due_ms`, `prepared_transaction_offset`, `purpose`, `body` and `body_bytes`.
    """
    names = chosen.columns
    carried = tuple(name for name in ("rank", "notes") if name in names)
    if "properties" in columns:
        # The value and its length are both needed. A separate column makes Spark evaluate the expression once.
        chosen = chosen.withColumn("properties_of_copy", columns["properties"])
    return chosen.select(*_copy_columns(columns, carried)[0])


# Callers reuse their fixed overrides. Columns are not hashable, so the result keeps them alive and the key is their ids.
@per_application_by(lambda columns, carried: (*((name, id(each)) for name, each in columns.items()), carried))
def _copy_columns(columns: Mapping[str, Column], carried: Sequence[str]) -> tuple[list[Column], list[Column]]:
    overrides = list(columns.values())
    if "properties" in columns:
        columns = {**columns, "properties": F.col("properties_of_copy")}
    topic = columns.get("topic", F.col("topic"))
    properties = columns.get("properties", F.col("properties"))
    body = columns.get("body", F.col("body"))
    body_bytes = columns.get("body_bytes", kept_body_bytes())
    sys_flag = columns.get("sys_flag", F.col("sys_flag"))
    given = {
        **{name: columns.get(name, F.col(name)) for name in INHERITED_COLUMNS},
        "prepared_transaction_offset": columns.get("prepared_transaction_offset", F.lit(0)).cast("long"),
        "body": body,
        "due_ms": columns.get("due_ms", F.lit(None)).cast("long"),
        "due_after_ms": columns.get("due_after_ms", F.lit(None)).cast("long"),
        "first_due_ms": columns.get("first_due_ms", F.expr(INHERITED_FIRST_DUE_MS_SQL)),
        "size_bytes": record_bytes(sys_flag, topic, body_bytes, F.octet_length(properties)),
        "source_offset": F.col("physical_offset"),
        "origin_offset": F.coalesce("origin_offset", "physical_offset"),
        "purpose": columns.get("purpose", F.col("purpose")),
        "claim": F.col("claim"),
        "order": F.col("order"),
        "rank": F.lit(0),
        # Queue slots. Re-appending never changes the number of messages in a batch record.
        "places": slots_taken(),
        **{name: F.col(name) for name in carried},
    }
    return [column.alias(name) for name, column in given.items()], overrides


def record_bytes(sys_flag: Column, topic: Column, body_bytes: Column, properties_bytes: Column) -> Column:
    """Compute a record's size. `sys_flag` indicates which hosts are IPv6 (docs/rocketmq/store.md 1.3, 1.4, 1.6)."""
    hosts = reduce(
        lambda total, bit: total + F.when(sys_flag.bitwiseAND(bit) != 0, IPV6_EXTRA_BYTES).otherwise(0),
        (BORN_HOST_IPV6, STORE_HOST_IPV6),
        F.lit(FIXED_BYTES),
    )
    return (hosts + v2_bytes(topic) + F.octet_length(topic) + body_bytes + properties_bytes).cast("int")


@per_application
def kept_body_bytes() -> Column:
    """Derive a log row's body size from its record size, without reading the body."""
    without = record_bytes(F.col("sys_flag"), F.col("topic"), F.lit(0), F.octet_length("properties"))
    return F.col("size_bytes") - without


def plan_copies(
    snapshot: Snapshot,
    chosen: pa.Table,
    copy: Callable[[DataFrame], DataFrame],
    now_ms: int,
    append_id: str,
    left: DataFrame | None = None,
    leaves_out_too_large: bool = False,
) -> CopyPlan:
    """Plan one commit that appends messages again that the driver has chosen, for example to deliver or retry them.

    Messages that are erased or no longer in the log are skipped.

    Args:
        chosen: One row per new message, at most MAX_COPIES_PER_APPEND: the existing message's offset (`source_offset`),
            the sort key `order`, and any values that `copy` needs.
        copy: Builds the new rows through `copies_of`, from log rows joined with `chosen`. Rows with a null `purpose` are
            not appended. If it is a `RowFunction`, a few messages are copied on the driver, without a query.
        left: If given, only this subset of `chosen` is appended. It lets the caller filter without a separate query.
        leaves_out_too_large: Skip and report messages that would not fit a segment, instead of failing. A re-appended
            message can outgrow its source through a longer topic and additional properties.
    """
    log_offsets = read_log_offsets(snapshot)
    spans = spans_of_offsets(chosen.column("source_offset").to_numpy())
    if not spans:
        return CopyPlan((), {}, log_offsets)
    expect_whole_import(snapshot, log_offsets.next_offset)
    segment_bytes = snapshot.store.settings.segment_bytes
    rows, candidates = None, _copied_on_driver(snapshot, chosen, copy, spans) if left is None else None
    if candidates is None:
        sources = snapshot.read(COMMITLOG, at_offsets(spans)).where(has_content())
        names = set(chosen.column_names)
        log = sources if names.isdisjoint(COMMITLOG.names) else sources.drop(*_columns(*sorted(names)))
        rows = copy(with_decisions(log, chosen) if left is None else joined(log, left))
        candidates = rows.select(*_columns(*_PLANNED_COLUMNS)).toArrow()
    origins = candidates.select(ORIGINS.names)
    projected = candidates.filter(candidates.column("purpose").is_valid())
    passed_over = candidates.num_rows - projected.num_rows
    too_large: tuple[tuple[int, int], ...] = ()
    if leaves_out_too_large:
        is_too_large = pa.compute.greater(projected.column("size_bytes"), segment_bytes - BLANK_BYTES)
        left_out = projected.filter(is_too_large).sort_by("order").select(["source_offset", "size_bytes"])
        too_large = tuple((row["source_offset"], row["size_bytes"]) for row in left_out.to_pylist())
        projected = projected.filter(pa.compute.invert(is_too_large)) if too_large else projected
    if not projected.num_rows:
        return CopyPlan((), {}, log_offsets, passed_over, too_large, origins)
    _expect_once(projected)
    ordered = projected.sort_by([(name, "ascending") for name in SORT_COLUMNS])
    if rows is None:
        counted = _counted(ordered, np.zeros(ordered.num_rows, np.int64))
        planned = plan_counted(snapshot, ordered, counted, now_ms, append_id)
    else:
        if ordered.num_rows < candidates.num_rows:
            is_kept = F.col("purpose").isNotNull()
            rows = rows.where(is_kept & fits_a_segment(snapshot) if too_large else is_kept)
        planned = plan_counted(snapshot, *_in_counted_splits(rows, ordered, spans), now_ms, append_id)
    counts = ordered.column("purpose").value_counts().to_pylist()
    return replace(
        planned,
        rows_by_purpose={count["values"]: count["counts"] for count in counts},
        passed_over=passed_over,
        too_large=too_large,
        origins=origins,
    )


def _copied_on_driver(
    snapshot: Snapshot, chosen: pa.Table, copy: Callable[[DataFrame], DataFrame], spans: Sequence[Span]
) -> pa.Table | None:
    """Return the whole rows of `copy`, or None if that takes a query."""
    if not isinstance(copy, RowFunction) or not are_few(chosen):
        return None
    if (log := snapshot.read_few(COMMITLOG, at_offsets(spans))) is None:
        return None
    places = pa.compute.index_in(chosen["source_offset"], log["physical_offset"].combine_chunks())
    decided = chosen.filter(places.is_valid())
    rows = with_values(log.take(places.drop_null()), **{name: decided[name] for name in decided.column_names})
    of_intact = RowFunction(lambda sources: copy(sources.where(has_content())), (has_content, copy.key))
    return of_intact.evaluate(snapshot.store.spark, rows)


def _counted(ordered: pa.Table, splits: np.ndarray) -> list[CountedSplit]:
    numbered = with_values(ordered, file_hash=0, block_start=splits)
    return list(count_batches(numbered.select(COUNTED_COLUMNS).to_batches(), COUNT_RULES))


def _in_counted_splits(
    rows: DataFrame, ordered: pa.Table, spans: Sequence[Span]
) -> tuple[DataFrame, list[CountedSplit]]:
    """Divide rows into splits of about a file each, and count those. `ordered` has the rows' _PLANNED_COLUMNS."""
    orders, offsets, sizes = (ordered[name].to_numpy() for name in ("order", "source_offset", "size_bytes"))
    splits = splits_by_size(orders, offsets, sizes, rows.sparkSession.sparkContext.defaultParallelism)
    cuts = [Key(int(orders[at]), int(offsets[at])) for at in np.flatnonzero(np.diff(splits)) + 1]
    is_dense = sizes.sum() > sum(last - first for first, last in spans) * MIN_SELECTED_FRACTION
    return _in_order(rows, cuts, is_dense), _counted(ordered, splits)


def _in_order(rows: DataFrame, cuts: Sequence[Key], is_dense: bool) -> DataFrame:
    """Sort the rows into the splits that were counted."""
    if cuts or not (is_dense or has_one_partition(rows.sparkSession)):
        rows = in_splits(rows, cuts).select(*_first_split()[:2])
    else:
        rows = rows.select(*_first_split()).coalesce(1)
    return rows.sortWithinPartitions(*_columns(*SORT_COLUMNS))


@per_application
def _first_split() -> list[Column]:
    return [F.col("*"), *(F.lit(0).cast("long").alias(name) for name in ("file_hash", "block_start"))]


def plan_counted(
    snapshot: Snapshot,
    rows: DataFrame | pa.Table,
    counted: Sequence[CountedSplit],
    now_ms: int,
    append_id: str,
) -> CopyPlan:
    """Plan the second pass, which writes rows from `copies_of` with their offsets. Each split must be read in order."""
    before, segment_bytes = read_log_offsets(snapshot), snapshot.store.settings.segment_bytes
    placement = place(counted, 0, before, segment_bytes, {}, max(now_ms, before.last_store_timestamp))
    after = placement.log_offsets
    if isinstance(rows, DataFrame):
        placed = log_rows(with_offsets(rows, placement), _placed_columns(), after, append_id, segment_bytes)
    else:
        numbered = with_local_offsets(rows, placement, append_id)
        placed = RowFunction.of(_as_log_rows, segment_bytes).evaluate(snapshot.store.spark, numbered)
    return CopyPlan(append_writes(snapshot, placed, placement.planned, after), {}, after)


def _as_log_rows(numbered: DataFrame, segment_bytes: int) -> DataFrame:
    return stamped_log_rows(numbered, _placed_columns(), segment_bytes)


@per_application
def _placed_columns() -> dict[str, Column]:
    return {
        "body_crc": body_crc(F.col("body")),
        "due_ms": F.col("due_ms"),
        "due_after_ms": F.col("due_after_ms"),
        "first_due_ms": F.col("first_due_ms"),
        "redriven_ms": F.col("redriven_ms"),
        "is_redrive": F.col("purpose") == "redrive",
    }


def fits_a_segment(snapshot: Snapshot) -> Column:
    return F.col("size_bytes") <= snapshot.store.settings.segment_bytes - BLANK_BYTES


@per_application
def _columns(*names: str) -> list[Column]:
    return [F.col(name) for name in names]


def warn_of_oversized(context: JobContext, consequence: str, part: Mapping[str, Any]) -> None:
    """Warn about messages that were not re-appended because they would not fit a segment.

    Args:
        consequence: The start of the warning, which says what happens to such a message.
        part: The result of one commit. Its `too_large` lists the (offset, size in bytes) of these messages.
    """
    for message in _describe_oversized(context.store.snapshot(), part["too_large"]):
        context.warn(f"{consequence}: {message}")


def _describe_oversized(snapshot: Snapshot, too_large: Sequence[tuple[int, int]]) -> list[str]:
    """Describe the first MAX_OVERSIZED_REPORTED oversized messages, one per line, and count the rest."""
    named = dict(too_large[:MAX_OVERSIZED_REPORTED])
    if not named:
        return []
    room = snapshot.store.settings.segment_bytes - BLANK_BYTES
    rows = snapshot.read(COMMITLOG).where(F.col("physical_offset").isin(*named)).orderBy("physical_offset")
    lines = [
        f"the message at offset {row.queue_offset} of queue {row.queue_id} of {row.topic} (byte {row.physical_offset}): "
        f"re-appending it needs a record of {named[row.physical_offset]} bytes; at most {room} fit a segment "
        "(mappedFileSizeCommitLog minus 8)"
        for row in rows.select("queue_offset", "queue_id", "topic", "physical_offset").collect()
    ]
    more = len(too_large) - len(named)
    return [*lines, f"{more:,} more messages are also too large"] if more else lines


def _expect_once(projected: pa.Table) -> None:
    """Raise StoreError if the plan would perform the same action twice on one message, which would duplicate it."""
    sources = np.sort(projected.column("source_offset").to_numpy())
    if not (sources[1:] == sources[:-1]).any():
        return
    claiming = projected.filter(projected.column("claim").is_valid())
    for copies, names in ((projected, ["source_offset", "rank"]), (claiming, ["source_offset", "claim"])):
        counts = copies.group_by(names).aggregate([([], "count_all")])
        twice = counts.filter(pa.compute.greater(counts.column("count_all"), 1)).slice(0, 1).to_pylist()
        if twice:
            source, what = (twice[0][name] for name in names)
            raise selected_twice(source, f"{names[1]} {what}", twice[0]["count_all"])


def selected_twice(source_offset: int, action: str, times: int) -> StoreError:
    return StoreError(
        f"Internal error: the message at offset {source_offset} was selected {times} times for {action}; expected once. "
        "Nothing was written. Please report this with the output of --debug.",
        code="DUPLICATE_CLAIM",
    )
