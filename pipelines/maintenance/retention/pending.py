"""Re-append the pending scheduled and half messages of segments that are about to be deleted.

This is called rolling: the new record keeps the due time and supersedes the original. A broker does the same for timers
beyond the range of its timer wheel (docs/rocketmq/delay-retry-transaction.md 2.5).
"""

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.delay.deliver import (
    FOLLOWER,
    WAITING_KINDS,
    is_too_far,
    log_time_ms,
)
from commitlake.pipelines.messaging.delay.imported import roll_times
from commitlake.pipelines.messaging.delay.settled import (
    Extent,
    delivery_columns,
    few_with_settled_flag,
    with_settled_flag,
)
from commitlake.pipelines.messaging.transaction.halves import ROLL, halves, settled_before_import
from commitlake.pipelines.storage.log.backlog import FEW_COPIES
from commitlake.pipelines.storage.log.claims import (
    SETTLE,
    Span,
    at_offsets,
    spans_of,
    spans_of_offsets,
    unclaimed,
)
from commitlake.pipelines.storage.log.copies import CopyPlan, copies_of, plan_copies
from commitlake.pipelines.storage.log.park import parked_rows
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import LONGEST, without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import seen_by
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def next_pending(snapshot: Snapshot, log_start: int, limit: int, now_ms: int) -> pa.Table:
    """Find up to `limit` undelivered scheduled messages or open transactions that retention is about to delete.

    Returns their log offsets (`source_offset`), all below `log_start`, and the `order` in which to re-append them.
    """
    waiting = _next_waiting(snapshot, log_start, limit, now_ms)
    if waiting.num_rows:
        return waiting
    open_halves = _open_halves(snapshot, log_start)
    return open_halves.withColumn("order", F.col("source_offset")).orderBy("order").limit(limit).toArrow()


def count_pending(snapshot: Snapshot, log_start: int, limit: int, now_ms: int) -> int:
    """Count the undelivered scheduled messages (up to `limit`) and open transactions below offset `log_start`."""
    return (
        _next_waiting(snapshot, log_start, limit, now_ms).num_rows + _open_halves(snapshot, log_start).count()
    )


def _next_waiting(snapshot: Snapshot, log_start: int, limit: int, now_ms: int) -> pa.Table:
    """Return up to `limit` undelivered scheduled messages below offset `log_start`, earliest due time first.

    A unique topic's cancelled messages are among them until they are due, because they still hold their keys.
    """
    is_unique = F.col("real_topic").isin(*unique_windows(read_topics(snapshot)))
    keeps_key = is_unique & F.col("cancels").isNull() & (F.col("due_ms") > now_ms)
    waits = F.col("kind").isin(*WAITING_KINDS)
    waiting = (
        parked_rows(snapshot, _expires(snapshot, log_start))
        .where(waits)
        .select(*delivery_columns(), "append_seq", F.coalesce(keeps_key, F.lit(False)).alias("keeps_key"))
    )
    candidates = unclaimed(snapshot, waiting, [(0, log_start - 1)])
    # The extra row shows whether there are more than a few.
    few = candidates.orderBy("due_ms", "source_offset").limit(FEW_COPIES + 1).toArrow()
    if not few.num_rows:
        return few
    if few.num_rows > FEW_COPIES:
        extent = Extent.of_many(waiting)
        needed = _needed(snapshot, with_settled_flag(snapshot, waiting, extent), extent.spans, log_start)
        return in_bulk(needed).orderBy("order", "source_offset").limit(limit).toArrow()
    # A timer slot can also have rows in later segments, so cancellations must be looked up there too.
    flagged = few_with_settled_flag(snapshot, few, is_whole=False)
    needed = _needed(snapshot, flagged, spans_of_offsets(few.column("source_offset").to_numpy()), log_start)
    return needed.toArrow().sort_by([("order", "ascending"), ("source_offset", "ascending")])[:limit]


def _needed(snapshot: Snapshot, flagged: DataFrame, spans: Sequence[Span], log_start: int) -> DataFrame:
    """Select the `source_offset` and `order` of the rows from `with_settled_flag` that must survive retention."""
    is_kept = ~F.col("is_settled")
    if "bound" in flagged.columns:  # otherwise nothing is cancelled
        is_kept |= F.col("keeps_key") & (F.col("sent") < F.col("bound"))
    pending = flagged.where(is_kept).select("source_offset", F.col("due_ms").alias("order"))
    return _in_log(snapshot, pending.unionByName(_cancels_needed(snapshot, flagged, log_start)), spans)


def _cancels_needed(snapshot: Snapshot, rows: DataFrame, log_start: int) -> DataFrame:
    """Select the timer cancellation records that must survive retention, so that cancelled messages stay cancelled.

    One is needed if `deliver` has not processed it yet, or if the message that it cancels remains in the log.
    """
    seen = seen_by(snapshot, FOLLOWER)
    cancels = rows.where(F.col("cancels").isNotNull())
    is_to_come = (F.col("due_ms") > seen.clock_ms) | (F.col("append_seq") > seen.append_seq)
    staying = (
        parked_rows(snapshot, (F.col("kind") == "timer") & (F.col("segment") >= log_start))
        .select(*delivery_columns())
        .where(F.col("named").isNotNull() & F.col("cancels").isNull())
        .groupBy("due_ms", F.col("named").alias("cancels"))
        .agg(F.min("sent").alias("first_sent"))
    )
    marked = cancels.join(staying, ["due_ms", "cancels"], "left")
    is_needed = is_to_come | F.coalesce(F.col("first_sent") < F.col("sent"), F.lit(False))
    return marked.where(is_needed).select("source_offset", F.col("due_ms").alias("order"))


def _open_halves(snapshot: Snapshot, log_start: int) -> DataFrame:
    """Return the `source_offset` of the latest record of each open transaction before `log_start`."""
    rows = halves(snapshot, _expires(snapshot, log_start)).select(
        "segment", F.col("physical_offset").alias("source_offset"), F.lit(SETTLE).alias("claim")
    )
    left = unclaimed(snapshot, rows, [(0, log_start - 1)])
    if has_imports(snapshot):
        log = snapshot.read(COMMITLOG, at_offsets(spans_of(rows)))
        placed = log.select(F.col("physical_offset").alias("source_offset"), "queue_offset", "append_id")
        ended = settled_before_import(snapshot, left.join(placed, "source_offset"))
        left = left.join(ended, "source_offset", "left_anti")
    return _in_log(
        snapshot, left.select("source_offset"), [(read_log_offsets(snapshot).min_offset, log_start - 1)]
    )


def _expires(snapshot: Snapshot, log_start: int) -> Column:
    """Match the scheduled and half messages in the log segments that this retention run deletes.

    Segments that expired earlier are excluded. Their messages can stay listed in the `parked` table after the records
    of their delivery are deleted, and would then look undelivered.
    """
    start = read_log_offsets(snapshot).min_offset
    return F.col("segment").between(start - start % snapshot.store.settings.segment_bytes, log_start - 1)


def _in_log(snapshot: Snapshot, rows: DataFrame, spans: Sequence[Span]) -> DataFrame:
    """Drop candidates whose message is erased or no longer in the log. Only the offset ranges in `spans` are searched.

    A derived table that is ahead of the log lists records that cannot be re-appended. A batch of only such rows would
    stop the re-appending early, and retention would delete the remaining pending messages.
    """
    log = snapshot.read(COMMITLOG, at_offsets(spans)).where(has_content())
    return rows.join(
        log.select(F.col("physical_offset").alias("source_offset")), "source_offset", "left_semi"
    )


def plan_reappends(snapshot: Snapshot, pending: pa.Table, now_ms: int, run_id: str) -> CopyPlan:
    """Plan copying undelivered messages to the end of the log, in due-time order, so that they survive retention."""
    log_ms = log_time_ms(snapshot, now_ms)
    copies = partial(rolled_copies, log_ms=log_ms, is_far=is_too_far(snapshot, log_ms))
    return plan_copies(snapshot, pending, copies, now_ms, run_id)


def rolled_copies(rows: DataFrame, log_ms: int, is_far: Column) -> DataFrame:
    """Build the copies of undelivered messages that are appended before retention deletes the originals.

    Timers get TIMER_ROLL_TIMES incremented, as on a broker. Exported files do not link a copy to its original, so a later
    import relies on that property to identify the latest record (docs/rocketmq/delay-retry-transaction.md 2.5).

    Args:
        rows: Log rows with an `order` column.
        log_ms: The current time, from log_time_ms.
        is_far: Marks imported rows with an implausibly distant due time (is_too_far). They are due immediately, and
            because the new record no longer counts as imported, it gets `log_ms` as its due time.
    """
    rolled = rows.withColumns({"purpose": F.lit(ROLL), "claim": F.lit(SETTLE)})
    due_ms = F.when(is_far, F.lit(log_ms)).otherwise(F.col("due_ms"))
    properties = F.col("properties")
    times = F.coalesce(F.try_add(roll_times(), F.lit(1)), roll_times())
    again = F.concat(
        without(properties, "TIMER_ROLL_TIMES"), property_pair("TIMER_ROLL_TIMES", times.cast("string"))
    )
    # Leave the properties unchanged if the counter would exceed their size limit.
    of_timer = F.when((F.col("topic") == TIMER_TOPIC) & (F.octet_length(again) <= LONGEST), again)
    return copies_of(rolled, {"due_ms": due_ms, "properties": of_timer.otherwise(properties)})
