"""Advance the log start offset and delete the expired segments.

1. Re-append the segments' pending messages.
2. Commit the new log and queue start offsets to `queue_bounds`. From here on the segments count as expired.
3. Drop their partitions from the log, without reading or writing data files. The commit takes a transaction version, so
   concurrently planned appends conflict.
4. Delete their rows from each derived table.

An interrupted run leaves rows below the log start offset. Consumers skip them, and the next run deletes them.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.admin.cut import is_append_only, set_append_only, take_out
from commitlake.pipelines.dispatch.entries import consume_queue_entries
from commitlake.pipelines.dispatch.layout import arranged
from commitlake.pipelines.dispatch.runs import joined_runs, parts_of
from commitlake.pipelines.expiry.pending import count_owed, next_owed, plan_rolls
from commitlake.pipelines.expiry.retention import ExpiryCandidates, expiring
from commitlake.pipelines.log.copies import COPIES_OF_AN_APPEND
from commitlake.pipelines.store.commit_in_parts import commit_in_parts
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.head import LogHead, Queue, bounds_write, read_head
from commitlake.pipelines.store.plan import Plan, PlannedContents
from commitlake.pipelines.store.planned import expect_whole
from commitlake.pipelines.store.progress import covered, followed_rows
from commitlake.pipelines.store.role import is_slave
from commitlake.pipelines.store.snapshot import Snapshot
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    CONSUMER_OFFSETS,
    DERIVED,
    PROGRESS,
    QUEUE_BOUNDS,
    Table,
)

# A partly expired sorted run above this size is rewritten only once SHARE_EXPIRED of it has expired. Otherwise a run that
# spans many days would be rewritten daily. Readers skip the expired rows in the meantime.
ROWS_SORTED_AGAIN = 32_000_000
SHARE_EXPIRED = 0.25
# At most 20 groups with unread messages that have expired are named.
GROUPS_NAMED = 20


@dataclass(frozen=True)
class Expired:
    """The number of segments deleted, and of pending messages re-appended beforehand."""

    segments: int
    rolled: int


def expire(context: JobContext, retention_hours: int | None) -> Expired:
    """Delete segments older than `retention_hours`, and complete any interrupted deletion.

    If `retention_hours` is None, only the latter is done.
    """
    store, rolled = context.store, 0
    if retention_hours is not None:
        parts = commit_in_parts(
            context.commit,
            lambda snapshot, _: plan_expiry(snapshot, context.now_ms, retention_hours, context.run_id),
            ("rolled",),
        )
        rolled = parts["rolled"]
        if parts["kept_by"] is not None:
            context.info(parts["kept_by"])
    snapshot = store.snapshot()
    segments = 0
    if expired_segments(snapshot):
        taken_out = take_out(store, plan_leave_log)
        segments = taken_out.result["segments"]
        context.wrote = True
        overtaken = groups_overtaken(store.snapshot())
        if overtaken:
            named = ", ".join(overtaken[:GROUPS_NAMED]) + ", …" * (len(overtaken) > GROUPS_NAMED)
            context.warn(
                f"messages have expired that {named} had not read: a group goes on at its queue's first offset"
            )
    elif not is_append_only(snapshot):
        set_append_only(store, True)  # an interrupted run left it disabled
    for table in DERIVED:
        context.commit(partial(plan_leave_derived, table=table))
    return Expired(segments, rolled)


def groups_overtaken(snapshot: Snapshot) -> list[str]:
    """The groups that had not read all messages that have expired, by the offsets recorded before the start of a queue."""
    starts = read_head(snapshot).min_queue_offsets
    offsets = snapshot.read(CONSUMER_OFFSETS).collect()  # a row a group, queue and client
    return sorted(
        {row.group for row in offsets if row.next_offset < starts.get((row.topic, row.queue_id), 0)}
    )


def would_expire(snapshot: Snapshot, now_ms: int, retention_hours: int | None) -> Expired:
    """Predict the outcome of `expire`. At most COPIES_OF_AN_APPEND scheduled messages are counted."""
    segments = set(expired_segments(snapshot))
    found = None if retention_hours is None else _expiring(snapshot, now_ms, retention_hours)
    if found is None or not found.segments:
        return Expired(len(segments), 0)
    segments |= {segment.start for segment in found.segments}
    return Expired(len(segments), count_owed(snapshot, found.log_start, COPIES_OF_AN_APPEND))


def plan_expiry(snapshot: Snapshot, now_ms: int, retention_hours: int, run_id: str) -> Plan:
    """Plan re-appending one batch of pending messages or, if none remain, advancing the log start offset.

    The result has `rolled` (messages re-appended), `more` (whether to plan again) and `kept_by` (see ExpiryCandidates).
    """
    found = _expiring(snapshot, now_ms, retention_hours)
    result: dict[str, Any] = {"rolled": 0, "more": False, "kept_by": found.kept_by}
    head = read_head(snapshot)
    if not found.segments or found.log_start <= head.min_offset:
        return Plan((), result)
    owed = next_owed(snapshot, found.log_start, COPIES_OF_AN_APPEND)
    if owed.num_rows:
        # The log start never advances while a pending message remains below it.
        rolls = plan_rolls(snapshot, owed, now_ms, run_id)
        return Plan(rolls.writes, {**result, "rolled": sum(rolls.rows_by_purpose.values()), "more": True})
    later = replace(
        head, min_offset=found.log_start, min_queue_offsets=_queue_starts(snapshot, head, found.log_start)
    )
    # Unlike the cache update after an append, this write must be retried after a conflict.
    return Plan((replace(bounds_write(snapshot, later), may_lose=False),), result)


def _expiring(snapshot: Snapshot, now_ms: int, retention_hours: int) -> ExpiryCandidates:
    # Pin these before the log, so that they are never ahead of it.
    for table in (PROGRESS, *DERIVED, QUEUE_BOUNDS):
        snapshot.version(table)
    found = expiring(snapshot, now_ms, retention_hours)
    if not is_slave(snapshot) or not found.segments:
        return found
    # A slave cannot append, so it waits until the master's re-appended records have been replicated.
    for segment in found.segments:
        following = segment.start + snapshot.store.settings.segment_bytes
        if next_owed(snapshot, following, 1).num_rows:
            kept = tuple(each for each in found.segments if each.start < segment.start)
            reason = f"segment {segment.start} is retained: this slave's master has not yet re-appended its pending messages"
            return ExpiryCandidates(kept, segment.start, reason)
    return found


def _queue_starts(snapshot: Snapshot, head: LogHead, log_start: int) -> dict[Queue, int]:
    """Return each queue's first remaining offset once the log starts at `log_start` (docs/rocketmq/store.md 4.3).

    A queue that becomes empty starts at its end offset, so offsets are never reused.
    """
    followed = covered(snapshot, CONSUME_QUEUE)
    entries = followed_rows(snapshot, CONSUME_QUEUE)
    if followed < snapshot.number(COMMITLOG):
        later = snapshot.read_after(COMMITLOG, followed)
        entries = entries.unionByName(consume_queue_entries(later, ()))
    left = entries.where(F.col("segment") >= log_start).groupBy("topic", "queue_id")
    # One row per queue.
    first = {
        (row.topic, row.queue_id): row["first"]
        for row in left.agg(F.min("queue_offset").alias("first")).collect()
    }
    return {
        queue: max(head.min_queue_offsets.get(queue, 0), min(first.get(queue, following), following))
        for queue, following in head.next_queue_offsets.items()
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
    start = read_head(snapshot).min_offset
    return start - start % snapshot.store.settings.segment_bytes


def plan_leave_log(snapshot: Snapshot) -> Plan:
    """Plan dropping the partitions of expired segments from the log."""
    segments = expired_segments(snapshot)
    if not segments:
        return Plan(result={"segments": 0})
    expect_whole(snapshot)  # only the last commit is verified, so this one would hide a damaged append
    nothing = snapshot.read(COMMITLOG).limit(0)
    write = snapshot.replace(COMMITLOG, nothing, where=f"segment < {_log_start(snapshot)}")
    return Plan((write,), {"segments": len(segments)})


def plan_leave_derived(snapshot: Snapshot, table: Table) -> Plan:
    """Plan deleting the rows of expired segments from a derived table.

    Sorted runs expire oldest first, so at most one is partly expired. Its remaining rows are rewritten.
    """
    snapshot.version(table)  # pinned before the log, so that it is never ahead of it
    followed, log_start = covered(snapshot, table), _log_start(snapshot)
    parts = [part for part in parts_of(snapshot, table) if part.run.last_append <= followed]
    last_append, left = -1, None
    for run in joined_runs([part.run for part in parts]):
        mine = [part for part in parts if run.first_append <= part.run.first_append <= run.last_append]
        if all(part.first_segment >= log_start for part in mine):
            break
        if any(part.last_segment >= log_start for part in mine):
            in_run = F.col("append_seq").between(run.first_append, run.last_append)
            rows = snapshot.read(table).where(in_run & (F.col("segment") >= log_start))
            count = rows.count()
            if run.rows > ROWS_SORTED_AGAIN and run.rows - count < run.rows * SHARE_EXPIRED:
                break
            left = (rows, count)
        last_append = run.last_append
    if last_append < 0:
        return Plan()
    rows, count = left or (snapshot.read(table).limit(0), 0)
    sorted_again = arranged(table, rows, count) if count else rows.limit(0)
    write = snapshot.replace(
        table, sorted_again, f"append_seq <= {last_append}", planned=PlannedContents(count)
    )
    return Plan((write,))
