"""Delete the rows of `failures`, `skips` and `offset_history` that describe only expired messages.

A slave deletes none itself, because replication would restore them.
"""

from collections.abc import Iterable
from operator import attrgetter

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, FAILURES, OFFSET_HISTORY, SKIPS

# A failure is recorded at about the store time of its retry or dead letter. This margin covers clock differences.
FAILURE_MARGIN_MS = 24 * HOUR_MS

# The key that a row of `offset_history` shares with its row of `consumer_offsets`.
cursor_of = attrgetter(*CONSUMER_OFFSETS.key)


def plan_expire_consumption(snapshot: Snapshot, log_start: int) -> Plan:
    """Plan the deletions, once the segments below `log_start` have left the log."""
    if is_slave(snapshot):
        return Plan()
    writes = _failure_writes(snapshot, log_start)
    if snapshot.may_have(SKIPS, is_expired := between("source_offset", last=log_start - 1)):
        writes.append(snapshot.replace(SKIPS, [], is_expired))
    history = snapshot.rows(OFFSET_HISTORY)
    if len(kept := retained_history(history, read_log_offsets(snapshot))) < len(history):
        writes.append(snapshot.replace(OFFSET_HISTORY, kept))
    return Plan(tuple(writes))


def retained_history(history: Iterable[Row], log_offsets: LogOffsets) -> list[Row]:
    """Sort rows of `offset_history`, and drop those whose offsets are all below their queue's start.

    A cursor's last two rows stay, because the next row continues the last one that is not void.
    """
    rows = sorted(history, key=attrgetter(*OFFSET_HISTORY.key))
    last = {cursor_of(row): row.sequence for row in rows}
    return [
        row
        for row in rows
        if row.sequence >= last[cursor_of(row)] - 1
        or max(row.read_to, row.next_offset) > log_offsets.min_queue_offsets.get((row.topic, row.queue_id), 0)
    ]


def _failure_writes(snapshot: Snapshot, log_start: int) -> list[Write]:
    """A consumer's error stays until retention has deleted both the message and its retry or dead letter."""
    if snapshot.is_empty(FAILURES):
        return []
    first_segment = snapshot.read(COMMITLOG).where(F.col("segment") == log_start)
    oldest_ms = first_segment.agg(F.min("store_timestamp")).collect()[0][0] or 0
    is_expired = between("source_offset", last=log_start - 1) & between(
        "failed_ms", last=oldest_ms - FAILURE_MARGIN_MS - 1
    )
    return (
        [] if snapshot.read(FAILURES, is_expired).isEmpty() else [snapshot.replace(FAILURES, [], is_expired)]
    )
