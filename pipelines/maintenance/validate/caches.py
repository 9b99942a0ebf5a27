"""Validate and repair two cache tables: `queue_bounds` (queue offsets) and `progress` (each job's position in the log)."""

from dataclasses import replace

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck, check, violation
from commitlake.pipelines.maintenance.validate.records import log_for_offsets
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.storage.log.pending_truncation import pending_truncation
from commitlake.pipelines.storage.rocketmq.imported import has_imports, in_deleted_queue
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.holes import holes_of_log, lost_ends
from commitlake.pipelines.storage.store.log_offsets import (
    LogOffsets,
    Queue,
    bounds_of,
    bounds_write,
    expect_nothing_expired_since_bounds,
    pending_truncation_message,
    read_unverified_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.planned import expect_no_rows_lost
from commitlake.pipelines.storage.store.progress import progress_rows, progress_write
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, DERIVED, PROGRESS, QUEUE_BOUNDS
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_CLOCK_QUEUE, LOG_TOPIC

AS_OF = Invariant("as_of", "all rows of queue_bounds refer to the same existing append", "critical")
ENDS = Invariant("ends", "the end offsets in queue_bounds match the log", "critical")
BEGINS = Invariant("begins", "no start offset in queue_bounds is above a stored message", "warning")
AHEAD = Invariant("ahead", "no watermark in progress is ahead of the log", "critical")


def queue_bounds(snapshot: Snapshot, scope: Scope, settings: Settings) -> InvariantCheck:
    """Check the cached start and end offset of each queue (`queue_bounds`) against the commit log."""
    as_of = read_unverified_log_offsets(snapshot).bounds_append_seq
    rows = scope.of(log_for_offsets(snapshot)).where(F.col("append_seq") <= as_of)
    computed = bounds_of(rows, in_deleted_queue(snapshot), skips_redacted=True).withColumnsRenamed(
        {"min_offset": "first", "next_offset": "end"}
    )
    known = snapshot.read(QUEUE_BOUNDS)
    next_offset, end = F.col("next_offset"), F.col("end")
    is_log = (F.col("topic") == LOG_TOPIC) & (F.col("queue_id") == LOG_BOUNDS_QUEUE)
    # The log may end with padding that fills its last segment.
    segment_end = end - end % F.lit(settings.segment_bytes) + F.lit(settings.segment_bytes)
    agrees = (next_offset == end) | (is_log & (next_offset == segment_end))
    if holes_of_log(snapshot):
        # If the last records were lost, the end offsets and the last store time keep their earlier values.
        is_clock = (F.col("topic") == LOG_TOPIC) & ~is_log
        computed = computed.join(lost_ends(snapshot), ["topic", "queue_id"], "left")
        agrees |= (next_offset == F.col("lost_end")) | (is_clock & (next_offset > end))
    queue = (
        F.when(is_log, F.lit("the log"))
        .when(F.col("topic") == LOG_TOPIC, F.lit("the last store time"))
        .otherwise(F.format_string("queue %s:%d", "topic", "queue_id"))
    )
    last = snapshot.transaction_version(COMMITLOG)
    is_known = F.col("append_seq").isNotNull()
    return check(
        "caches",
        known.join(computed, ["topic", "queue_id"], "full"),
        F.col("queue_id"),
        {
            AS_OF: F.when(
                is_known | next_offset.isNotNull(),
                violation(
                    (F.col("append_seq") == as_of) & (F.col("append_seq") <= last),
                    F.format_string(
                        "queue_bounds has %s as of append %d, the table is as of %d and the log's last is %d",
                        queue,
                        "append_seq",
                        F.lit(as_of),
                        F.lit(last),
                    ),
                ),
            ),
            ENDS: F.when(
                end.isNotNull(),
                violation(
                    agrees,
                    F.format_string(
                        "queue_bounds ends %s at %d; its records end at %d", queue, next_offset, end
                    ),
                ),
            ),
            BEGINS: F.when(
                F.col("first").isNotNull() & is_known,
                violation(
                    F.col("min_offset") <= F.col("first"),
                    F.format_string(
                        "queue_bounds starts %s at %d; it has a record at %d",
                        queue,
                        "min_offset",
                        "first",
                    ),
                ),
            ),
        },
    )


def job_positions(snapshot: Snapshot) -> InvariantCheck:
    """Check that no job's saved position in the `progress` table is beyond the last commit of the log."""
    last = snapshot.transaction_version(COMMITLOG)
    return check(
        "caches",
        frame_of(snapshot.store.spark, progress_rows(snapshot), PROGRESS.columns),
        F.col("append_seq"),
        {
            AHEAD: violation(
                F.col("append_seq") <= last,
                F.format_string(
                    "the watermark of %s is append %d; the log's last is %d",
                    "follower",
                    "append_seq",
                    F.lit(last),
                ),
            )
        },
    )


def plan_progress_reset(snapshot: Snapshot) -> Plan:
    """Plan making jobs rescan the log if their saved position is beyond its end.

    Nothing is delivered twice, because the log records each delivery. Dispatch corrects its own position.
    """
    remembered, last = progress_rows(snapshot), snapshot.transaction_version(COMMITLOG)
    tables = {table.name for table in DERIVED}
    ahead = {row.follower: -1 for row in remembered if row.append_seq > last and row.follower not in tables}
    return Plan((progress_write(snapshot, ahead),) if ahead else ())


def plan_bounds(snapshot: Snapshot, settings: Settings) -> Plan:
    """Plan recomputing the cached start and end offset of each queue (`queue_bounds`) from the whole log.

    Queues without records keep their end offsets. In a store with imports, queue ends are never lowered: the broker may
    have assigned offsets to records that it lost, and they must not be reused.

    Raises:
        StoreError: If a slave has an unfinished truncation, which depends on the current bounds.
    """
    snapshot.version(QUEUE_BOUNDS)  # pinned first, because a truncation writes `cuts` before the bounds
    offset = pending_truncation(snapshot) if is_slave(snapshot) else None
    if offset is not None:
        raise StoreError(
            f"{pending_truncation_message(offset)}. queue_bounds was not recomputed; rerun the interrupted "
            "`commitlake replicate` or `promote` first.",
            code="TRUNCATION_INCOMPLETE",
        )
    # Recomputing from an incomplete log would lower the end offsets and erase the evidence of the loss.
    expect_no_rows_lost(snapshot)
    expect_nothing_expired_since_bounds(snapshot)
    # One row per queue.
    known = {
        (row.topic, row.queue_id): (row.min_offset, row.next_offset) for row in snapshot.rows(QUEUE_BOUNDS)
    }
    computed = {
        (row.topic, row.queue_id): (row.min_offset, row.next_offset)
        for row in bounds_of(
            snapshot.read(COMMITLOG), in_deleted_queue(snapshot), skips_redacted=True
        ).collect()
    }
    if holes_of_log(snapshot):  # one row per affected queue
        for row in lost_ends(snapshot).collect():
            queue = (row.topic, row.queue_id)
            least, end = computed.get(queue, known.get(queue, (row.lost_end, row.lost_end)))
            computed[queue] = least, max(end, row.lost_end)
        clock_row = (LOG_TOPIC, LOG_CLOCK_QUEUE)
        computed[clock_row] = max(computed.get(clock_row, (0, 0)), known.get(clock_row, (0, 0)))
    keeps_ends = has_imports(snapshot)
    log, clock = (LOG_TOPIC, LOG_BOUNDS_QUEUE), (LOG_TOPIC, LOG_CLOCK_QUEUE)
    if log not in computed:  # a log without rows
        if known.get(log, (0, 0))[0] > 0:
            return Plan()  # all records have expired, so only queue_bounds knows the log end offset
        computed[log] = computed[clock] = (0, 0)
    corrected: dict[Queue, tuple[int, int]] = {
        queue: _corrected(known.get(queue), computed.get(queue), keeps_ends)
        for queue in known.keys() | computed.keys()
    }
    first, end = computed[log]
    known_end = known[log][1] if log in known else end
    segment_end = end - end % settings.segment_bytes + settings.segment_bytes
    queues = {queue: bounds for queue, bounds in corrected.items() if queue[0] != LOG_TOPIC}
    log_offsets = LogOffsets(
        append_seq=snapshot.transaction_version(COMMITLOG),
        min_offset=min(known[log][0], first) if log in known else first,
        next_offset=known_end if end and known_end == segment_end else end,
        last_store_timestamp=computed[clock][1],
        next_queue_offsets={queue: next_offset for queue, (_, next_offset) in queues.items()},
        min_queue_offsets={queue: least for queue, (least, _) in queues.items()},
    )
    return Plan((bounds_write(snapshot, replace(log_offsets, bounds_append_seq=log_offsets.append_seq)),))


def _corrected(
    known: tuple[int, int] | None, computed: tuple[int, int] | None, keeps_ends: bool
) -> tuple[int, int]:
    """Return a queue's corrected (start, end) offsets, given the cached pair and the pair computed from the log.

    A queue without log records becomes empty at its cached end. With `keeps_ends`, the end is never lowered.

    >>> _corrected((0, 9), None, False), _corrected((0, 9), (2, 7), False), _corrected((3, 9), (2, 7), True)
    ((9, 9), (0, 7), (2, 9))
    """
    if computed is None:
        assert known is not None, "every queue comes from the cache or from the log"
        return known[1], known[1]
    if known is None:
        return computed
    end = max(known[1], computed[1]) if keeps_ends else computed[1]
    return min(known[0], computed[0]), end
