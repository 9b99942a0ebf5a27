"""Check that a log continues from a stream's position, and still has every message that the stream has not read.

Each deletion is recorded before its rows leave the log, so the log is pinned before the tables that record them.
"""

from collections.abc import Mapping

from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.reading.streaming.branches import branch_of
from commitlake.pipelines.reading.streaming.position import StreamPosition, checkpoint_mismatch, record_before
from commitlake.pipelines.reading.streaming.selection import TopicSelection
from commitlake.pipelines.storage.log.redactions import IDENTITY, can_expire_early, last_expired
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics
from commitlake.pipelines.storage.store.holes import hole_at, holes_of_log
from commitlake.pipelines.storage.store.log_offsets import log_bounds
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUT_ROWS, QUEUE_BOUNDS


def expect_same_log(snapshot: Snapshot, position: StreamPosition) -> None:
    """Raise StoreError if the position is in another log, or the store has been restored to an earlier state."""
    if position.table_id != snapshot.table_id(COMMITLOG):
        raise checkpoint_mismatch(
            f"The checkpoint is at physical offset {position.offset} of another store than {snapshot.store.uri}, such as "
            "a replica or an earlier store at that path."
        )
    if position.append_seq > snapshot.transaction_version(COMMITLOG) or _has_other_record(snapshot, position):
        raise checkpoint_mismatch(
            f"The log of {snapshot.store.uri} no longer has the messages that the stream read before physical offset "
            f"{position.offset}, as after a restore from a backup."
        )


def _has_other_record(snapshot: Snapshot, position: StreamPosition) -> bool:
    """Return whether the last record that was read is missing, and no deletion on its branch explains that."""
    if not position.last_record:
        return _is_on_other_branch(snapshot, position)
    offset = position.last_record[0]
    if (rows := snapshot.read_few(COMMITLOG, equal_to(physical_offset=offset))) is None:
        found = record_before(snapshot, offset + 1)
    else:
        found = tuple(value for name in IDENTITY for value in rows[name].to_pylist())
    if found == position.last_record:
        return False
    if _is_on_other_branch(snapshot, position):
        return True
    if offset >= position.first_unread(snapshot) or hole_at(snapshot, offset) is not None:
        return False
    return offset >= _log_start(snapshot) or _has_shorter_queue(snapshot, position)


def _is_on_other_branch(snapshot: Snapshot, position: StreamPosition) -> bool:
    return position.branch != branch_of(snapshot.store, position.append_seq)


def _has_shorter_queue(snapshot: Snapshot, position: StreamPosition) -> bool:
    """Return whether a queue starts below the offset to which it was read, although everything read has expired."""
    if position.queues is None or position.topic in deleted_topics(snapshot):
        return False
    starts = _starts(snapshot, position.topic)
    return any(start < position.queues.get(queue_id, 0) for queue_id, start in starts.items())


def expect_nothing_lost(snapshot: Snapshot, selection: TopicSelection, position: StreamPosition) -> None:
    """Raise StoreError if a truncation, retention or a repair has removed a message after the position."""
    first = max(position.first_unread(snapshot), selection.from_offset)
    if (offset := _first_truncated(snapshot, selection, position)) is not None:
        raise StoreError(
            f"A log truncation removed the message at physical offset {offset} before this stream processed it. The "
            f"table cut_rows has the removed messages. {_remedy(first)}",
            code="STREAM_DATA_TRUNCATED",
        )
    _expect_nothing_expired(snapshot, position, first)
    for hole in holes_of_log(snapshot):
        if hole.to_offset > first and hole.from_offset not in position.holes:
            raise StoreError(
                f"Bytes {hole.from_offset} to {hole.to_offset} of the log were lost before this stream processed them: "
                f"{hole.reason}. {_remedy(first)}",
                code="STREAM_DATA_LOST",
            )


def _first_truncated(snapshot: Snapshot, selection: TopicSelection, position: StreamPosition) -> int | None:
    if not position.truncations(snapshot):
        return None
    applied = between("cut_seq", position.append_seq + 1, snapshot.transaction_version(COMMITLOG))
    unread = selection.messages(snapshot.read(CUT_ROWS, applied).where(~position.has_read()))
    offset: int | None = unread.agg(F.min("physical_offset")).collect()[0][0]
    return offset


def _expect_nothing_expired(snapshot: Snapshot, position: StreamPosition, first: int) -> None:
    """Raise StoreError if retention has deleted a message of the topic at or above `first`, or may have."""
    topic, log_start = position.topic, _log_start(snapshot)
    if log_start > first:
        # After a truncation, or after a mirrored broker has deleted the topic, new messages reuse queue offsets.
        is_reused = first < position.offset or deleted_topics(snapshot).get(topic, -1) >= position.offset
        read_to, starts = None if is_reused else position.queues, _starts(snapshot, topic)
        if read_to is None and any(starts.values()):
            raise StoreError(
                f"Retention deleted the log between the physical offsets {first} and {log_start} before this stream "
                f"processed it. No loss is proven, but the checkpoint cannot show that this range had no message of topic "
                f"{topic}. To continue after it, start the query with a new checkpoint and from_offset={first}.",
                code="STREAM_DATA_EXPIRED",
            )
        if read_to is not None and any(
            start > read_to.get(queue_id, 0) for queue_id, start in starts.items()
        ):
            raise _expired(topic, first, log_start)
    if can_expire_early(topic) and (last := last_expired(snapshot, topic, first)) is not None:
        raise _expired(topic, first, last + 1)


def _expired(topic: str, first: int, end: int) -> StoreError:
    return StoreError(
        f"Retention deleted messages of topic {topic} between the physical offsets {first} and {end} before this stream "
        f"processed them. {_remedy(first)}",
        code="STREAM_DATA_EXPIRED",
    )


def _remedy(first: int) -> str:
    return f"To accept the loss, start the query with a new checkpoint and from_offset={first}."


def _log_start(snapshot: Snapshot) -> int:
    return log_bounds(Snapshot(snapshot.store))[0]


def _starts(snapshot: Snapshot, topic: str) -> Mapping[int, int]:
    """Return the start offsets of a topic's queues. The snapshot's own may be older than its log."""
    rows = Snapshot(snapshot.store).rows(QUEUE_BOUNDS)
    return {row.queue_id: row.min_offset for row in rows if row.topic == topic}
