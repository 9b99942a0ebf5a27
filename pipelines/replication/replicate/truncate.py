"""Truncate a slave's log at the offset where it diverges from the master, preserving the records in `cut_rows`.

The steps are ordered so that the next run can complete an interrupted truncation:

1. Copy the records to `cut_rows`, and record the truncation in `cuts` with the log's next transaction version.
2. Rewind `queue_bounds` as of that version, which blocks appends and dispatch.
3. Invalidate the derived tables, and rewind consumer offsets, acknowledgements and epochs.
4. Delete the records from the log, in a commit with that version.

A concurrent commit, such as a fence, may take the version first. A truncation therefore counts as complete only when its
records have left the log; otherwise it is recorded again with the next version.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.recovery.rewind import rewind_groups
from commitlake.pipelines.maintenance.recovery.truncation import commit_log_deletion, plan_record_truncation
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.log.one_row import diverging_record, last_row
from commitlake.pipelines.storage.log.pending_truncation import pending_truncation
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.queue_slots import has_queue_slot
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.epochs import epochs_before, read_epochs
from commitlake.pipelines.storage.store.holes import ends_in_holes, holes_before
from commitlake.pipelines.storage.store.log_offsets import (
    LogOffsets,
    Queue,
    bounds_write,
    read_unverified_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.progress import plan_invalidate_progress
from commitlake.pipelines.storage.store.replicas import MASTERS_ID, acks_up_to, read_replicas
from commitlake.pipelines.storage.store.role import expect_role
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUTS, DERIVED, EPOCHS, HOLES, REPLICAS

# Stored as the time of the last replication to mark a truncation that the user has not been told about. The next
# successful run overwrites it.
NOT_REPORTED = -1


def truncate(
    store: StoreTables, point: Callable[[Snapshot], int], master_uri: str, master: Master | None = None
) -> int | None:
    """Truncate the log and return the offset, or None if a concurrent run has already done so.

    A truncation recorded by another run is completed first, at its recorded offset.

    Args:
        point: Computes the offset from a snapshot, so that records copied concurrently are kept.
        master_uri: The master that the store is expected to follow.
        master: See finish_truncation.

    Raises:
        BadInput: If the store now follows another master.
    """

    def record(snapshot: Snapshot) -> Plan:
        if pending_truncation(snapshot) is not None:
            return Plan(result={"is_other": True})
        plan = _plan_record(snapshot, point(snapshot))
        marks = _not_reported(snapshot) if plan.writes else ()
        return replace(plan, writes=(*plan.writes, *marks), follows_master=master_uri)

    while (recorded := commit(store, record).result).get("is_other"):
        finish_truncation(store, master)
    # Check the role again after recording, because a promotion changes the role first and then reads `cuts`.
    expect_role(store.snapshot(), Plan(follows_master=master_uri))
    finish_truncation(store, master)
    return recorded.get("offset")


def finish_truncation(store: StoreTables, master: Master | None = None) -> int | None:
    """Finish a log truncation that was started but not completed, and return its offset, or None if there is none.

    Args:
        master: Supplies the queue end offsets at the truncation point; None if the master is unavailable.
    """
    made = None
    while (offset := pending_truncation(store.snapshot())) is not None:
        _truncate_at(store, offset, master)
        made = offset if made is None else min(made, offset)
    return made


def _not_reported(snapshot: Snapshot) -> tuple[Write, ...]:
    """Return the write that flags a truncation as unreported, so that the user is warned even after a crash."""
    known = read_replicas(snapshot)
    if MASTERS_ID not in known:
        return ()
    marked = replace(known[MASTERS_ID], updated_timestamp=NOT_REPORTED)
    writes = write_if_changed(snapshot, REPLICAS, known, {**known, MASTERS_ID: marked})
    return tuple(replace(write, may_lose=True) for write in writes)


def unreported_truncation(snapshot: Snapshot) -> int | None:
    """Return the offset of the last truncation if its run was interrupted before reporting it."""
    itself = read_replicas(snapshot).get(MASTERS_ID)
    if itself is None or itself.updated_timestamp != NOT_REPORTED:
        return None
    last = snapshot.transaction_version(COMMITLOG)
    truncations = [
        (row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS) if row.append_seq <= last
    ]
    return max(truncations)[1] if truncations else None


def _truncate_at(store: StoreTables, offset: int, master: Master | None) -> None:
    """Rewind the state that depends on the log to `offset`, then delete the log records from there on.

    A concurrent commit to the log can prevent the deletion; the caller then tries again.
    """
    commit(store, lambda snapshot: _plan_record_again(snapshot, offset))
    commit(store, lambda snapshot: _plan_bounds(snapshot, offset, master))
    # The records may have been dispatched. This also makes a running dispatch conflict on its progress write.
    commit(store, partial(plan_invalidate_progress, tables=DERIVED))
    rewind_groups(store)
    commit(
        store,
        lambda snapshot: Plan(acks_up_to(snapshot, offset) if pending_truncation(snapshot) == offset else ()),
    )
    commit(store, lambda snapshot: _plan_epochs(snapshot, offset))
    commit(store, lambda snapshot: _plan_holes(snapshot, offset))
    commit_log_deletion(store, lambda snapshot: _plan_truncation(snapshot, offset))
    # If another commit took the version, the bounds stopped blocking and a dispatch may have run in between.
    commit(store, partial(plan_invalidate_progress, tables=DERIVED))


def _plan_record(snapshot: Snapshot, offset: int) -> Plan:
    """Plan the first step of a truncation: save the records from `offset` on, and record the intent to delete them.

    The plan is empty if the log ends at `offset`. If it ends later, the truncation is recorded even if file damage has
    left no records to save.
    """
    log_end, rows = read_unverified_log_offsets(snapshot).next_offset, _rows_from(snapshot, offset)
    if log_end <= offset and rows.isEmpty():
        return Plan()
    return _recorded(snapshot, offset)


def _recorded(snapshot: Snapshot, offset: int) -> Plan:
    return replace(
        plan_record_truncation(snapshot, _rows_from(snapshot, offset), offset), result={"offset": offset}
    )


def _plan_record_again(snapshot: Snapshot, offset: int) -> Plan:
    """Plan reserving a new transaction version for a pending log truncation, if another commit took the reserved one."""
    return (
        Plan()
        if _is_next(snapshot) or pending_truncation(snapshot) != offset
        else _recorded(snapshot, offset)
    )


def _is_next(snapshot: Snapshot) -> bool:
    """Whether a pending truncation, listed in the `cuts` table, is due to be the log's next commit."""
    return any(row.append_seq == snapshot.transaction_version(COMMITLOG) + 1 for row in snapshot.rows(CUTS))


def _rows_from(snapshot: Snapshot, offset: int) -> DataFrame:
    return snapshot.read(COMMITLOG).where(F.col("physical_offset") >= offset)


def _plan_bounds(snapshot: Snapshot, offset: int, master: Master | None = None) -> Plan:
    """Plan rewinding the log's and each queue's end offset to the values they had when the log ended at `offset`."""
    cut_seq = snapshot.transaction_version(COMMITLOG) + 1
    if not _is_next(snapshot) or pending_truncation(snapshot) != offset:
        return Plan()
    log_offsets = read_unverified_log_offsets(snapshot)
    if log_offsets.bounds_append_seq >= cut_seq:
        return Plan()
    new_ends = (
        _rows_from(snapshot, offset)
        .where(has_queue_slot() & ~in_deleted_queue(snapshot))
        .groupBy("topic", "queue_id")
        .agg(F.min("queue_offset").alias("next_offset"))
        .collect()  # one row per queue
    )
    of_rows = [((row.topic, row.queue_id), row.next_offset) for row in new_ends]
    # Only ever lower the ends: an earlier attempt may have lowered them and then removed the holes that justified it.
    ends = dict(log_offsets.next_queue_offsets)
    for queue, end in [*of_rows, *_ends_without_rows(snapshot, offset, master).items()]:
        ends[queue] = min(end, ends.get(queue, end))
    before = last_row(snapshot, offset)
    after = LogOffsets(
        append_seq=cut_seq,
        min_offset=min(log_offsets.min_offset, offset),
        next_offset=min(log_offsets.next_offset, offset),
        last_store_timestamp=0 if before is None else before.store_timestamp,
        next_queue_offsets=ends,
        min_queue_offsets={
            queue: min(least, ends.get(queue, least))
            for queue, least in log_offsets.min_queue_offsets.items()
        },
    )
    return Plan((_mandatory(bounds_write(snapshot, after)),))


def _ends_without_rows(snapshot: Snapshot, offset: int, master: Master | None) -> Mapping[Queue, int]:
    """Return the queue end offsets at the truncation point without relying on local records, which may be lost.

    The master knows them for all queues. Without it, they come from the `holes` table, which lists lost offset ranges.
    """
    if (
        master is None
        or offset > master.end
        or diverging_record(snapshot, offset, master.snapshot) is not None
    ):
        return ends_in_holes(snapshot, offset)
    ends = master.queues_from(offset)
    return {
        queue: ends.get(queue, least)
        for queue, least in read_unverified_log_offsets(snapshot).min_queue_offsets.items()
    }


def _mandatory(write: Write) -> Write:
    """Turn a best-effort write into one that is retried after a commit conflict instead of skipped."""
    return replace(write, may_lose=False)


def _plan_epochs(snapshot: Snapshot, offset: int) -> Plan:
    """Plan removing the epochs that have no records left after the truncation."""
    epochs = epochs_before(read_epochs(snapshot), offset)
    if pending_truncation(snapshot) != offset:
        return Plan()
    if list(epochs) == list(read_epochs(snapshot)):
        return Plan()
    return Plan((snapshot.replace(EPOCHS, [(each.epoch, each.start_offset) for each in epochs]),))


def _is_bounded(snapshot: Snapshot) -> bool:
    """Whether the end offsets in `queue_bounds` are already rewound for the pending log truncation.

    A concurrent repair can move them forward again before the records are deleted.
    """
    return read_unverified_log_offsets(snapshot).bounds_append_seq > snapshot.transaction_version(COMMITLOG)


def _plan_holes(snapshot: Snapshot, offset: int) -> Plan:
    """Plan forgetting the lost log ranges (`holes`) from `offset` on, because new records will take those offsets."""
    if not _is_bounded(snapshot) or pending_truncation(snapshot) != offset:
        return Plan()
    kept = holes_before(snapshot, offset)
    return Plan() if kept is None else Plan((snapshot.replace(HOLES, kept),))


def _plan_truncation(snapshot: Snapshot, offset: int) -> Plan:
    if not _is_bounded(snapshot) or not _is_next(snapshot) or pending_truncation(snapshot) != offset:
        return Plan()
    return Plan((snapshot.replace(COMMITLOG, [], between("physical_offset", offset)),))
