"""Advance the log start offset and delete the expired segments.

1. Re-append the segments' pending messages, and then the cancellations that are still needed.
2. Commit the new log and queue start offsets to `queue_bounds`. From here on the segments count as expired.
3. Drop their partitions from the log, without reading or writing data files. The commit takes a transaction version, so
   concurrently planned appends conflict.
4. Delete their rows from each derived table.

An interrupted run leaves rows below the log start offset. Consumers skip them, and the next run deletes them.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import TypedDict

from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.maintenance.recovery.truncation import (
    commit_log_deletion,
    is_append_only,
    set_append_only,
)
from commitlake.pipelines.maintenance.retention.cancellations import (
    first_needed_cancellation,
    roll_cancellations,
)
from commitlake.pipelines.maintenance.retention.consumption import plan_expire_consumption
from commitlake.pipelines.maintenance.retention.losses import GroupLosses, describe_losses, group_losses
from commitlake.pipelines.maintenance.retention.pending import count_pending, next_pending, plan_reappends
from commitlake.pipelines.maintenance.retention.policy import (
    ExpiryCandidates,
    Retention,
    expiring,
    has_unrevived_messages,
)
from commitlake.pipelines.storage.dispatch.entries import consume_queue_entries
from commitlake.pipelines.storage.dispatch.layout import arranged
from commitlake.pipelines.storage.dispatch.runs import file_groups, joined_runs
from commitlake.pipelines.storage.log.archive_positions import archive_checkpoint_writes
from commitlake.pipelines.storage.log.copies import MAX_COPIES_PER_APPEND
from commitlake.pipelines.storage.log.ingestions import checkpoint_writes
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.store.commit_in_parts import commit_in_parts
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, Queue, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.planned import expect_last_append_intact
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.role import is_mirror, is_slave
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Rows, Snapshot
from commitlake.pipelines.times import format_time
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    CONSUMER_OFFSETS,
    DERIVED,
    PROGRESS,
    QUEUE_BOUNDS,
    Table,
)

# A partly expired sorted run above this size is rewritten only once MIN_EXPIRED_SHARE of it has expired. Otherwise one that
# spans many days would be rewritten daily. Readers skip the expired rows in the meantime.
LARGE_RUN_ROWS = 32_000_000
MIN_EXPIRED_SHARE = 0.25


@dataclass(frozen=True)
class ExpiryOutcome:
    """The counts of a retention run: segments deleted, pending messages re-appended, and messages each group lost.

    Attributes:
        log_start: In a dry run, the offset below which it has counted messages as deleted.
    """

    segments: int
    rolled: int
    losses: GroupLosses
    log_start: int = 0


def expire(
    context: JobContext, retention: Retention | None, after_deletion: Callable[[], None] = lambda: None
) -> ExpiryOutcome:
    """Delete segments older than `retention`, and complete any interrupted deletion.

    If `retention` is None, only the latter is done. `after_deletion` is called once segments have left the log,
    before the derived tables are rewritten.
    """
    store = context.store
    rolled = 0 if retention is None else _advance_log_start(context, retention)
    snapshot = store.snapshot()
    segments, expired = 0, expired_segments(snapshot)
    losses = _report_losses(context, snapshot, expired, dry_run=False)
    if expired:
        while (deleted := commit_log_deletion(store, plan_delete_segments).result)["has_cancellations"]:
            rolled += roll_cancellations(context, _log_start(store.snapshot()))
        segments = deleted["segments"]
        context.wrote = True
        after_deletion()
        context.commit(partial(plan_expire_consumption, log_start=_log_start(snapshot)))
    elif not is_append_only(snapshot):
        set_append_only(store, True)  # an interrupted run left it disabled
    for table in DERIVED:
        context.commit(partial(plan_delete_derived, table=table))
    return ExpiryOutcome(segments, rolled, losses)


def _advance_log_start(context: JobContext, retention: Retention) -> int:
    """Re-append the records that must stay, and commit the new start offsets. Return the number of those records."""
    rolled = 0
    while True:
        parts = commit_in_parts(
            context.commit,
            lambda snapshot, _: plan_expiry(snapshot, context.now_ms, retention, context.run_id),
            ("rolled",),
        )
        rolled += parts["rolled"]
        if not parts["has_cancellations"]:
            _report_retained(context, parts["candidates"])
            return rolled
        rolled += roll_cancellations(context, parts["candidates"].log_start)


def would_expire(context: JobContext, retention: Retention | None) -> ExpiryOutcome:
    """Report what retention would delete and re-append, counting at most MAX_COPIES_PER_APPEND scheduled messages."""
    snapshot = context.store.snapshot()
    found = None if retention is None else _expiring(snapshot, context.now_ms, retention)
    segments, rolled = set(expired_segments(snapshot)), 0
    if found is not None and found.segments:
        segments |= {segment.start for segment in found.segments}
        rolled = count_pending(snapshot, found.log_start, MAX_COPIES_PER_APPEND, context.now_ms)
    if found is not None:
        _report_retained(context, found)
    if segments:
        context.info(_describe_deletion(snapshot, max(segments)))
    log_start = max(segments) + snapshot.store.settings.segment_bytes if segments else 0
    return ExpiryOutcome(
        len(segments), rolled, _report_losses(context, snapshot, segments, dry_run=True), log_start
    )


def _report_retained(context: JobContext, found: ExpiryCandidates) -> None:
    """Say why a segment stays although it is old enough. A stopped slave or group would keep it until the disk is full."""
    if found.kept_by is not None:
        (context.warn if found.is_stalled else context.info)(found.kept_by)


def _describe_deletion(snapshot: Snapshot, last_segment: int) -> str:
    """State how many messages the segments up to `last_segment` hold, and when they were stored."""
    rows = snapshot.read(COMMITLOG).where(F.col("segment") <= last_segment)
    ((count, first_ms, last_ms),) = rows.agg(
        F.count("*"), F.min("store_timestamp"), F.max("store_timestamp")
    ).collect()
    period = f", stored from {format_time(first_ms)} to {format_time(last_ms)}" if count else ""
    return f"retention would delete {plural(count, 'message')}{period}"


def _report_losses(
    context: JobContext, snapshot: Snapshot, segments: Collection[int], dry_run: bool
) -> GroupLosses:
    """Count and warn about the unread messages, retries and dead letters that each group loses with `segments`.

    Call it before deleting the rows, so that a crash cannot suppress the warning.
    """
    losses = group_losses(snapshot, max(segments)) if segments else {}
    for warning in describe_losses(losses, dry_run):
        context.warn(warning)
    if segments and has_unrevived_messages(snapshot):
        context.warn(
            "imported POP checkpoints have not been processed, and this retention does not keep their unacknowledged "
            "messages. Run `commitlake deliver` before `maintain` to revive them"
        )
    return losses


class ExpiryStep(TypedDict):
    rolled: int
    more: bool
    has_cancellations: bool
    candidates: ExpiryCandidates


def plan_expiry(snapshot: Snapshot, now_ms: int, retention: Retention, run_id: str) -> Plan[ExpiryStep]:
    """Plan the next retention step: move undelivered messages out of the old segments, or else expire the segments.

    Scheduled messages and open transactions are re-appended in batches. Then the log start offset advances.

    The result has `rolled` (messages re-appended), `more` (whether to plan again) and `candidates`. With
    `has_cancellations`, nothing is planned until `roll_cancellations` has run.
    """
    found = _expiring(snapshot, now_ms, retention)
    result: ExpiryStep = {"rolled": 0, "more": False, "has_cancellations": False, "candidates": found}
    log_offsets = read_log_offsets(snapshot)
    if not found.segments or found.log_start <= log_offsets.min_offset:
        return Plan((), result)
    pending = next_pending(snapshot, found.log_start, MAX_COPIES_PER_APPEND, now_ms)
    if pending.num_rows:
        # The log start never advances while a pending message remains below it.
        reappends = plan_reappends(snapshot, pending, now_ms, run_id)
        return Plan(
            reappends.writes, {**result, "rolled": sum(reappends.rows_by_purpose.values()), "more": True}
        )
    if first_needed_cancellation(snapshot, found.log_start) is not None:
        return Plan((), {**result, "has_cancellations": True})
    later = replace(
        log_offsets,
        min_offset=found.log_start,
        min_queue_offsets=_queue_starts(snapshot, log_offsets, found.log_start),
    )
    # Unlike the cache update after an append, this write must be retried after a conflict.
    checkpoints = (*checkpoint_writes(snapshot), *archive_checkpoint_writes(snapshot, found.log_start))
    return Plan((*checkpoints, replace(bounds_write(snapshot, later), may_lose=False)), result)


def _expiring(snapshot: Snapshot, now_ms: int, retention: Retention) -> ExpiryCandidates:
    # Pin these before the log, so that they are never ahead of it.
    for table in (CONSUMER_OFFSETS, PROGRESS, *DERIVED, QUEUE_BOUNDS):
        snapshot.version(table)
    found = expiring(snapshot, now_ms, retention)
    if not (is_slave(snapshot) or is_mirror(snapshot)):
        return found
    # Slaves and mirrors cannot append, so they wait until their source has settled the pending messages.
    segment_bytes = snapshot.store.settings.segment_bytes
    while found.segments:
        end = found.segments[-1].start + segment_bytes
        pending = next_pending(snapshot, end, 1, now_ms)
        first = (
            pending["source_offset"][0].as_py()
            if pending.num_rows
            else first_needed_cancellation(snapshot, end)
        )
        if first is None:
            break
        start, kind = (
            first - first % segment_bytes,
            "pending messages" if pending.num_rows else "cancellations",
        )
        reason = f"segment {start} is retained: a replica or mirror cannot re-append its {kind}"
        found = ExpiryCandidates(tuple(each for each in found.segments if each.start < start), start, reason)
    return found


def _queue_starts(snapshot: Snapshot, log_offsets: LogOffsets, log_start: int) -> dict[Queue, int]:
    """Return each queue's first remaining offset once the log starts at `log_start` (docs/rocketmq/store.md 4.3).

    A queue that becomes empty starts at its end offset, so offsets are never reused.
    """
    followed = last_derived_append(snapshot, CONSUME_QUEUE)
    entries = followed_rows(snapshot, CONSUME_QUEUE)
    if followed < snapshot.transaction_version(COMMITLOG):
        later = snapshot.read_after(COMMITLOG, followed).where(~in_deleted_queue(snapshot))
        entries = entries.unionByName(consume_queue_entries(later, ()))
    left = entries.where(F.col("segment") >= log_start).groupBy("topic", "queue_id")
    # One row per queue.
    first = {
        (row.topic, row.queue_id): row["first"]
        for row in left.agg(F.min("queue_offset").alias("first")).collect()
    }
    return {
        queue: max(
            log_offsets.min_queue_offsets.get(queue, 0), min(first.get(queue, next_offset), next_offset)
        )
        for queue, next_offset in log_offsets.next_queue_offsets.items()
    }


def expired_segments(snapshot: Snapshot) -> list[int]:
    """Return the segments below the log start offset whose rows have not been deleted yet."""
    log_start = _log_start(snapshot)
    if not log_start:
        return []
    segment = F.col("partitionValues")["segment"].cast("long")
    before = snapshot.files(COMMITLOG).where(segment < log_start).select(segment.alias("segment")).distinct()
    return sorted(row.segment for row in before.collect())  # one row per segment


def _log_start(snapshot: Snapshot) -> int:
    """Return the first offset of the segment that contains the log start offset."""
    start = read_log_offsets(snapshot).min_offset
    return start - start % snapshot.store.settings.segment_bytes


class DeletedSegments(TypedDict):
    segments: int
    has_cancellations: bool


def plan_delete_segments(snapshot: Snapshot) -> Plan[DeletedSegments]:
    """Plan dropping the partitions of expired segments from the log.

    A cancelled message may have been retried or redriven since the log start offset advanced. The result then
    `has_cancellations`, as that of `plan_expiry` does.
    """
    segments = expired_segments(snapshot)
    if not segments:
        return Plan(result={"segments": 0, "has_cancellations": False})
    if not is_slave(snapshot) and first_needed_cancellation(snapshot, _log_start(snapshot)) is not None:
        return Plan(result={"segments": 0, "has_cancellations": True})
    expect_last_append_intact(
        snapshot
    )  # only the last commit is verified, so this one would hide a damaged append
    write = snapshot.replace(COMMITLOG, [], between("segment", last=_log_start(snapshot) - 1))
    return Plan((write,), {"segments": len(segments), "has_cancellations": False})


def plan_delete_derived(snapshot: Snapshot, table: Table) -> Plan:
    """Plan deleting the rows of expired segments from a derived table.

    Its files form sorted sets in log order, so at most one set is partly expired. That set's other rows are rewritten.
    """
    snapshot.version(table)  # pinned before the log, so that it is never ahead of it
    followed, log_start = last_derived_append(snapshot, table), _log_start(snapshot)
    parts = [part for part in file_groups(snapshot, table) if part.run.last_append <= followed]
    last_append, left = -1, None
    for run in joined_runs([part.run for part in parts]):
        mine = [part for part in parts if run.first_append <= part.run.first_append <= run.last_append]
        if all(part.first_segment >= log_start for part in mine):
            break
        if any(part.last_segment >= log_start for part in mine):
            in_run = F.col("append_seq").between(run.first_append, run.last_append)
            rows = snapshot.read(table).where(in_run & (F.col("segment") >= log_start))
            count = rows.count()
            if run.rows > LARGE_RUN_ROWS and run.rows - count < run.rows * MIN_EXPIRED_SHARE:
                break
            left = (rows, count)
        last_append = run.last_append
    if last_append < 0:
        return Plan()
    count = left[1] if left else 0
    sorted_again: Rows = arranged(table, *left) if left and count else []
    write = snapshot.replace(
        table, sorted_again, between("append_seq", last=last_append), planned=PlannedContents(count)
    )
    return Plan((write,))
