"""The reset_offsets operation: move a consumer group to a time, an offset, the end, or another group's position."""

import os
import shlex
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.offsets.committed import clients_of, plan_reset, read_offsets
from commitlake.pipelines.messaging.consume.offsets.files import read_broker_offsets, write_broker_offsets
from commitlake.pipelines.messaging.consume.offsets.keys import fronts_in
from commitlake.pipelines.messaging.consume.offsets.passed import count_finished_around
from commitlake.pipelines.messaging.consume.options import conflict, expect_number
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import all_queues_of, retry_topics_of
from commitlake.pipelines.messaging.consume.retries.waiting import (
    count_waiting,
    dead_letter_waiting,
    waiting_predicate,
)
from commitlake.pipelines.messaging.consume.skipping.max_age import count_too_old
from commitlake.pipelines.messaging.retry.send_back import expect_sending_back
from commitlake.pipelines.reading.query.offset_by_time import offset_by_time
from commitlake.pipelines.reading.query.queues import QueueState, expect_topic, is_up_to_date, read_queues
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.names import (
    group_name_violation,
    group_of_retry_topic,
    retry_topic,
)
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.leases import read_locks
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror
from commitlake.pipelines.storage.store.snapshot import Snapshot

QUEUES_LISTED = 50


@dataclass(frozen=True)
class ResetOffsetsResult(OperationResult):
    """The outcome of an offset reset.

    Attributes:
        queues: Queues whose offset was set, or would be set in a dry run.
        retries: Waiting retries of the topics that the group will still receive.
        dead_lettered: Waiting retries that became dead letters, or would in a dry run.
        too_old: If the group last ran with `max_age`, the messages from the new offsets on that it will skip.
    """

    queues: int
    retries: int = 0
    dead_lettered: int = 0
    too_old: int | None = field(default=None, metadata=OMIT_IF_NONE)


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
    dead_letter_retries: bool = False,
) -> ResetOffsetsResult:
    """Move the offsets of a consumer group, including those of its broadcasting clients.

    Safe while the group is consuming: a running consumer cannot overwrite the reset. Pass exactly one of `to_timestamp`,
    `to_offset`, `skip_accumulation` and `clone_from`, or only `dead_letter_retries`. A past time that is ahead of the
    group would skip unread messages, so it also needs `skip_accumulation`.

    Messages that have failed and await a retry are not affected by the offsets. The reset warns of them.

    In a group with `fair_by`, all keys continue at the new offsets, and their holds end. The keys that were further ahead
    get their messages again.

    Args:
        group: The consumer group.
        topic: The topic. Optional with `clone_from`, which defaults to all of the other group's topics.
        queue_id: Reset only this queue.
        to_timestamp: Move to the first message stored at or after this time. -1 means the end.
        to_offset: Move to this queue offset.
        skip_accumulation: Skip the backlog, up to the end or to `to_timestamp`.
        clone_from: Copy the offsets of this group.
        offsets_file: Reset this file of a broadcasting client instead of the store's offsets. Stop that client first.
        dry_run: Report the new offsets without setting them.
        dead_letter_retries: Turn the group's waiting retries of the topic into dead letters, which can be redriven.

    Raises:
        BadInput: If the topic or queue does not exist, or the target is missing, out of range or would skip
            messages.
    """
    moves = sum(
        [to_timestamp is not None or skip_accumulation, to_offset is not None, clone_from is not None]
    )
    if moves > 1 or not (moves or dead_letter_retries):
        raise conflict(
            "Pass exactly one of --to-timestamp, --to-offset, --skip-accumulation and --clone-from."
        )
    if dead_letter_retries and (queue_id is not None or offsets_file is not None):
        raise conflict(
            "--dead-letter-retries applies to a group's retries of a whole topic. Omit --queue-id and --offsets-file."
        )
    expect_number("--queue-id", queue_id, 0)
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    if (violation := group_name_violation(group)) is not None:
        raise BadInput(f"--group: {violation}.", code="INVALID_OPTION")
    if dead_letter_retries:
        expect_not_mirror(snapshot)
        expect_sending_back(snapshot, SubscriptionGroupConfig(group))
    is_replay = False
    if clone_from is not None:
        targets = _cloned(snapshot, clone_from, topic, queue_id)
    elif topic is None:
        raise conflict("--topic is required unless --clone-from is used.")
    elif not moves:
        expect_topic(snapshot, topic)
        return ResetOffsetsResult(0, dead_lettered=_dead_letter(context, group, [topic], dry_run))
    else:
        now_ms = context.now_ms
        timestamp_ms = resolve_time(context, "--to-timestamp", to_timestamp)
        is_replay = timestamp_ms is not None and 0 <= timestamp_ms < now_ms
        if not dry_run and _may_be_ahead(snapshot, group, topic):
            dispatch(context)
            snapshot = context.store.snapshot()
        bounds = read_queues(snapshot, _queues(snapshot, topic, queue_id))
        targets = {queue: _target(snapshot, each, timestamp_ms, to_offset) for queue, each in bounds.items()}
    if too_old := count_too_old(snapshot, group, targets, context.now_ms):
        context.warn(
            f"From the new offsets on, group {group} will skip {plural(too_old, 'message')} as older than its max_age. "
            "To deliver them, raise or remove that option before the reset."
        )
    result = ResetOffsetsResult(len(targets), too_old=too_old)
    if offsets_file is None:
        committed = _committed(snapshot, group, {name for name, _ in targets})
        _report(context, targets, committed)
        finished = count_finished_around(snapshot, group, targets)
        if not skip_accumulation:
            _check_skipped(context, targets, committed, finished.before, is_replay, dry_run)
        if repeated := max(finished.after.values(), default=0):
            context.warn(
                f"Only some keys of group {group} lag. The reset moves the others back, so the group will read "
                f"{plural(repeated, 'finished message')} again."
            )
        if not dry_run:
            context.commit(lambda snapshot: plan_reset(snapshot, group, targets, context.now_ms))
        topics = sorted({name for name, _ in targets}) if topic is None else [topic]
        if clone_from is not None and clone_from != group:
            _warn_of_uncopied(context, snapshot, clone_from, group, topics)
            if extra := count_finished_around(snapshot, clone_from, targets).after[""]:
                context.warn(
                    f"A clone starts at the oldest unfinished messages of group {clone_from}, some of whose keys lag. "
                    f"Group {group} will also read {plural(extra, 'message')} that {clone_from} has finished."
                )
        if dead_letter_retries:
            return replace(result, dead_lettered=_dead_letter(context, group, topics, dry_run))
        return replace(result, retries=_warn_of_retries(context, group, topics))
    path, broker = os.fspath(offsets_file), context.store.settings["brokerName"]
    if not (before := read_broker_offsets(path, broker)):
        raise BadInput(
            f"{path} has no offsets of broker {broker!r} to reset. Check the --offsets-file path. If the client has "
            "never consumed, choose its start position with `consume --from` instead.",
            code="OFFSETS_NOT_FOUND",
        )
    _report(context, targets, {"": before})
    if not skip_accumulation:
        _check_skipped(context, targets, {"": before}, Counter(), is_replay, dry_run)
    if not dry_run:
        write_broker_offsets(path, broker, targets)
    return result  # a broadcasting client has no retries


def _may_be_ahead(snapshot: Snapshot, group: str, topic: str) -> bool:
    """Return whether a group may have read undispatched messages, which a reset to the queues' ends would repeat."""
    if is_up_to_date(snapshot):
        return False
    offsets = {
        queue: max([each.next_offset, *fronts_in(snapshot, group, queue).values()])
        for queue, each in read_offsets(snapshot, group).items()
        if queue[0] == topic
    }
    bounds = read_queues(snapshot, offsets)
    # A running consumer holds locks, and has read beyond its committed offsets.
    return bool(read_locks(snapshot, group)) or any(
        bounds[queue].max_offset < at for queue, at in offsets.items()
    )


def _dead_letter(context: JobContext, group: str, topics: Collection[str], dry_run: bool) -> int:
    if dry_run:
        return sum(each.total for each in count_waiting(context.store.snapshot(), group, topics).values())
    return sum(
        dead_letter_waiting(context, group, topic, "its retry was ended by a reset") for topic in topics
    )


def _warn_of_retries(context: JobContext, group: str, topics: Collection[str]) -> int:
    """Warn of the waiting retries that the group keeps, and return their number."""
    waiting = count_waiting(context.store.snapshot(), group, topics, with_cancelled=False)
    for topic, retries in waiting.items():
        command = _command(
            context, "reset_offsets", "--group", group, "--topic", topic, "--dead-letter-retries"
        )
        context.warn(
            f"Group {group} has {retries} of {topic}, which it will receive regardless of the reset. To make them dead "
            f"letters instead, run `{command}`"
        )
    return sum(retries.total for retries in waiting.values())


def _warn_of_uncopied(
    context: JobContext, snapshot: Snapshot, source: str, group: str, topics: Collection[str]
) -> None:
    """Warn of the messages that a clone never receives, because its source has passed them but still retries them."""
    for topic, retries in count_waiting(snapshot, source, topics, with_cancelled=False).items():
        where = waiting_predicate(snapshot, source, topic, retries.origins)
        redrive = _command(context, "redrive", "--to-topic", retry_topic(group))
        context.warn(
            f"Group {source} has {retries} of {topic}, which a clone does not inherit. To give them to group {group}, "
            f'run this once `deliver` has delivered the delayed ones: `{redrive} --where "{where}"`'
        )


def _command(context: JobContext, name: str, *arguments: str) -> str:
    return shlex.join(["commitlake", name, "--store", context.store.uri, *arguments])


def _queues(snapshot: Snapshot, topic: str, queue_id: int | None) -> list[Queue]:
    expect_topic(snapshot, topic)
    queues = all_queues_of(snapshot, topic)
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
    committed = read_offsets(snapshot, source)
    read = {name for name, _ in committed if group_of_retry_topic(name) is None}
    # No other group reads the source's retry topics, so offsets in them would be permanent lag.
    own = {retry_topic(source), *(name for each in read for name in retry_topics_of(snapshot, source, each))}
    offsets = {
        queue: offset.next_offset
        for queue, offset in committed.items()
        if (queue[0] not in own if topic is None else queue[0] == topic) and queue_id in (None, queue[1])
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


def _check_skipped(
    context: JobContext,
    targets: Mapping[Queue, int],
    clients: Mapping[str, Mapping[Queue, int]],
    finished: Counter[str],
    is_replay: bool,
    dry_run: bool,
) -> None:
    """Report that the reset moves a client forward. Refuse that for a replay from a time, if the group lags further."""
    skipped = [
        sum(max(target - offsets.get(queue, target), 0) for queue, target in targets.items())
        - finished[client_id]
        for client_id, offsets in clients.items()
    ]
    if not (most := max(skipped, default=0)):
        return
    unread = plural(most, "unread message")
    if not is_replay:
        context.warn(f"The reset {'would move' if dry_run else 'moves'} the group forward, past {unread}.")
        return
    text = f"The group is behind that time, so the reset would skip {unread}. To skip that backlog, add --skip-accumulation."
    if not dry_run:
        raise BadInput(f"{text} Nothing was reset.", code="RESET_SKIPS_MESSAGES")
    context.warn(text)
