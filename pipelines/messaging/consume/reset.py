"""The reset_offsets operation: move a consumer group to a time, an offset, the end, or another group's position."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.assignment import queues_of
from commitlake.pipelines.messaging.consume.offset_files import read_broker_offsets, write_broker_offsets
from commitlake.pipelines.messaging.consume.offsets import Queue, clients_of, plan_reset, read_offsets
from commitlake.pipelines.messaging.consume.options import conflict, expect_number
from commitlake.pipelines.reading.query.offset_by_time import offset_by_time
from commitlake.pipelines.reading.query.queues import QueueState, expect_topic, read_queues
from commitlake.pipelines.storage.rocketmq.names import group_name_violation
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.storage.store.snapshot import Snapshot

QUEUES_LISTED = 50


@dataclass(frozen=True)
class ResetOffsetsResult(OperationResult):
    """The outcome of an offset reset.

    Attributes:
        queues: Queues whose offset was set, or would be set in a dry run.
    """

    queues: int


def reset_offsets(
    context: JobContext,
    *,
    group: str,
    topic: str | None = None,
    queue_id: int | None = None,
    to_timestamp: int | str | datetime | None = None,
    to_offset: int | None = None,
    skip_accumulation: bool = False,
    clone_from: str | None = None,
    offsets_file: str | os.PathLike[str] | None = None,
    dry_run: bool = False,
) -> ResetOffsetsResult:
    """Move the offsets of a consumer group, including those of its broadcasting clients.

    Safe while the group is consuming: a running consumer cannot overwrite the reset. Pass exactly one of `to_timestamp`,
    `to_offset`, `skip_accumulation` and `clone_from`.

    Args:
        group: The consumer group.
        topic: The topic. Optional with `clone_from`, which defaults to all of the other group's topics.
        queue_id: Reset only this queue.
        to_timestamp: Move to the first message stored at or after this time. A negative number means the end.
        to_offset: Move to this queue offset.
        skip_accumulation: Move to the end, skipping the backlog.
        clone_from: Copy the offsets of this group.
        offsets_file: Reset this file of a broadcasting client instead of the store's offsets. Stop that client first.
        dry_run: Report the new offsets without setting them.

    Raises:
        BadInput: If the topic or queue does not exist, or the target is missing or out of range.
    """
    if sum([to_timestamp is not None, to_offset is not None, skip_accumulation, clone_from is not None]) != 1:
        raise conflict(
            "Pass exactly one of --to-timestamp, --to-offset, --skip-accumulation and --clone-from."
        )
    expect_number("--queue-id", queue_id, 0)
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    if (violation := group_name_violation(group)) is not None:
        raise BadInput(f"--group: {violation}.", code="INVALID_OPTION")
    if clone_from is not None:
        targets = _cloned(snapshot, clone_from, topic, queue_id)
    elif topic is None:
        raise conflict("--topic is required unless --clone-from is used.")
    else:
        timestamp_ms = resolve_time(context, "--to-timestamp", to_timestamp)
        bounds = read_queues(snapshot, _queues(snapshot, topic, queue_id))
        targets = {queue: _target(snapshot, each, timestamp_ms, to_offset) for queue, each in bounds.items()}
    if offsets_file is None:
        committed = _committed(snapshot, group, {name for name, _ in targets})
        _report(context, targets, committed)
        if not skip_accumulation:
            _warn_of_skipped(context, targets, committed.values(), dry_run)
        if not dry_run:
            context.commit(lambda snapshot: plan_reset(snapshot, group, targets, context.now_ms))
    else:
        path, broker = os.fspath(offsets_file), context.store.settings["brokerName"]
        if not (before := read_broker_offsets(path, broker)):
            raise BadInput(
                f"{path} has no offsets of broker {broker!r} to reset. Check the --offsets-file path. If the client has "
                "never consumed, choose its start position with `consume --from` instead.",
                code="OFFSETS_NOT_FOUND",
            )
        _report(context, targets, {"": before})
        if not skip_accumulation:
            _warn_of_skipped(context, targets, [before], dry_run)
        if not dry_run:
            write_broker_offsets(path, broker, targets)
    return ResetOffsetsResult(len(targets))


def _queues(snapshot: Snapshot, topic: str, queue_id: int | None) -> list[Queue]:
    expect_topic(snapshot, topic)
    queues = queues_of(snapshot, topic)
    if queue_id is not None and queue_id >= len(queues):
        raise BadInput(
            f"--queue-id is {queue_id}; topic {topic} has queues 0 to {len(queues) - 1}.",
            code="QUEUE_NOT_FOUND",
        )
    return queues if queue_id is None else [(topic, queue_id)]


def _target(snapshot: Snapshot, queue: QueueState, timestamp_ms: int | None, offset: int | None) -> int:
    """Return the offset to reset a queue to: `offset`, else the offset at `timestamp_ms`, else the queue's end.

    Like a broker, this accepts the end offset plus 1 (docs/rocketmq/consume-filter-ha.md 3.3). It is treated as the end.
    """
    if offset is None:
        if timestamp_ms is None or timestamp_ms < 0:
            return queue.max_offset
        return offset_by_time(snapshot, queue, timestamp_ms, "lower")
    if not queue.min_offset <= offset <= queue.max_offset + 1:
        raise BadInput(
            f"--to-offset is {offset}, but queue {queue.queue_id} of {queue.topic} has offsets {queue.min_offset} to "
            f"{queue.max_offset}. Nothing was reset.",
            code="OFFSET_OUT_OF_RANGE",
        )
    return min(offset, queue.max_offset)


def _cloned(snapshot: Snapshot, source: str, topic: str | None, queue_id: int | None) -> dict[Queue, int]:
    offsets = {
        queue: offset.next_offset
        for queue, offset in read_offsets(snapshot, source).items()
        if topic in (None, queue[0]) and queue_id in (None, queue[1])
    }
    if not offsets:
        for_topic = "" if topic is None else f" for topic {topic}"
        raise BadInput(
            f"--clone-from {source!r}: that group has no offsets{for_topic}.", code="OFFSETS_NOT_FOUND"
        )
    return offsets


def _committed(snapshot: Snapshot, group: str, topics: set[str]) -> dict[str, dict[Queue, int]]:
    """Read the group's offsets by client id, which is empty in clustering mode."""
    clients = sorted({client for topic in topics for client in clients_of(snapshot, group, topic)})
    return {
        client: {queue: offset.next_offset for queue, offset in read_offsets(snapshot, group, client).items()}
        for client in clients
    }


def _report(
    context: JobContext, targets: Mapping[Queue, int], before: Mapping[str, Mapping[Queue, int]]
) -> None:
    for queue in sorted(targets)[:QUEUES_LISTED]:
        described = ", ".join(
            f"{offsets[queue]}{f' (client {client})' if client else ''}"
            for client, offsets in before.items()
            if queue in offsets
        )
        context.info(f"{queue[0]} queue {queue[1]}: {described or 'none'} -> {targets[queue]}")
    if len(targets) > QUEUES_LISTED:
        context.info(f"… and {len(targets) - QUEUES_LISTED:,} more queues")


def _warn_of_skipped(
    context: JobContext, targets: Mapping[Queue, int], clients: Iterable[Mapping[Queue, int]], dry_run: bool
) -> None:
    """Warn if the reset moves a client forward, as a replay from a time does for a group that lags further behind."""
    skipped = [
        sum(max(target - offsets.get(queue, target), 0) for queue, target in targets.items())
        for offsets in clients
    ]
    if most := max(skipped, default=0):
        context.warn(
            f"The reset {'would move' if dry_run else 'moves'} the group forward, past {plural(most, 'unread message')}."
        )
