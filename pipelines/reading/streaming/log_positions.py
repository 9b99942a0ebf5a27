"""Find the positions at which a stream starts, and at which its micro-batches end."""

from dataclasses import replace

from commitlake.pipelines.reading.streaming.branches import branch_of
from commitlake.pipelines.reading.streaming.position import StreamPosition, of_topic, record_before
from commitlake.pipelines.reading.streaming.selection import TopicSelection
from commitlake.pipelines.storage.log.redactions import IDENTITY, can_expire_early, last_expired
from commitlake.pipelines.storage.rocketmq.flags import INNER_BATCH, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics, in_deleted_queue
from commitlake.pipelines.storage.rocketmq.queue_slots import HAVE_A_SLOT, LAST_OFFSET
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import bounds_of, read_log_offsets
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def oldest_position(snapshot: Snapshot, topic: str) -> StreamPosition:
    """Return the position before a topic's oldest retained message."""
    offsets = read_log_offsets(snapshot)
    expired = last_expired(snapshot, topic, offsets.min_offset) if can_expire_early(topic) else None
    return StreamPosition(
        snapshot.table_id(COMMITLOG),
        topic,
        offsets.append_seq,
        offsets.min_offset if expired is None else expired + 1,
        queues=of_topic(offsets.min_queue_offsets, topic),
        holes=tuple(hole.from_offset for hole in holes_of_log(snapshot)),
        branch=branch_of(snapshot.store, offsets.append_seq),
    )


def newest_position(snapshot: Snapshot, topic: str, earlier: StreamPosition | None) -> StreamPosition:
    """Return the position at the log's end. An `earlier` result for this same log can save the Spark jobs."""
    branch = branch_of(snapshot.store, snapshot.transaction_version(COMMITLOG))
    if earlier is not None and (position := _after_few_rows(snapshot, earlier)) is not None:
        return replace(position, branch=branch)
    offsets = read_log_offsets(snapshot)
    return StreamPosition(
        snapshot.table_id(COMMITLOG),
        topic,
        offsets.append_seq,
        offsets.next_offset,
        record_before(snapshot, offsets.next_offset),
        of_topic(offsets.next_queue_offsets, topic),
        branch=branch,
    )


def _after_few_rows(snapshot: Snapshot, earlier: StreamPosition) -> StreamPosition | None:
    """Advance a position on the driver. None unless the later rows are few, and each takes one queue offset."""
    if earlier.queues is None or earlier.truncations(snapshot) or earlier.topic in deleted_topics(snapshot):
        return None
    rows = snapshot.read_few(COMMITLOG, between("physical_offset", earlier.offset))
    if rows is None or not rows.num_rows:
        return None
    rows, queues = rows.sort_by("physical_offset"), dict(earlier.queues)
    for row in (
        equal_to(topic=earlier.topic)
        .select(rows)
        .select(["queue_id", "queue_offset", "sys_flag"])
        .to_pylist()
    ):
        if (
            row["sys_flag"] & (INNER_BATCH | TRANSACTION_BITS) not in HAVE_A_SLOT
            or row["queue_offset"] > LAST_OFFSET
        ):
            return None
        queues[row["queue_id"]] = row["queue_offset"] + 1
    (last,) = rows.slice(rows.num_rows - 1).to_pylist()
    return replace(
        earlier,
        append_seq=snapshot.transaction_version(COMMITLOG),
        offset=last["physical_offset"] + last["size_bytes"],
        last_record=tuple(last[name] for name in IDENTITY),
        queues=queues,
    )


def limited_position(
    snapshot: Snapshot,
    selection: TopicSelection,
    start: StreamPosition,
    target: StreamPosition,
    max_files: int | None,
) -> StreamPosition:
    """Return the end of a micro-batch from `start` towards `target` that reads at most `max_files` files."""
    # A truncation lowers the queue offsets, which are then known only at the log end.
    if max_files is None or start.truncations(snapshot):
        return target
    if (offset := selection.batch_end(snapshot, start.offset, target.offset, max_files)) is None:
        return target
    rows = snapshot.read_to_summarize(COMMITLOG, selection.within(start.offset, offset))
    bounds = bounds_of(rows, in_deleted_queue(snapshot)).collect()  # one row per queue
    read_to = of_topic({(row.topic, row.queue_id): row.next_offset for row in bounds}, start.topic)
    return replace(
        start,
        append_seq=target.append_seq,
        offset=offset,
        last_record=record_before(snapshot, offset),
        queues=None if start.queues is None else {**start.queues, **read_to},
        read_ahead=tuple(each for each in start.read_ahead if each[1] > offset),
        branch=target.branch,
    )
