"""The unsubscribe operation: make a consumer group stop reading one topic."""

from dataclasses import dataclass
from typing import TypedDict

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import nearest, plural
from commitlake.pipelines.messaging.consume.offsets.committed import (
    cursors_of,
    filter_replacements,
    keyed_write,
)
from commitlake.pipelines.messaging.consume.offsets.history import with_history
from commitlake.pipelines.messaging.consume.offsets.passed import with_passed
from commitlake.pipelines.messaging.consume.retries.waiting import count_waiting, dead_letter_waiting
from commitlake.pipelines.messaging.consume.subscriptions.stored import read_subscriptions
from commitlake.pipelines.messaging.retry.send_back import expect_sending_back
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.encodings.offset_changes import Cause, OffsetChange
from commitlake.pipelines.storage.metadata.groups import (
    SubscriptionGroupConfig,
    plan_first_generation,
    read_groups,
)
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, IN_FLIGHT, KEY_POSITIONS, SUBSCRIPTIONS


@dataclass(frozen=True)
class UnsubscribeResult(OperationResult):
    """The outcome of removing a subscription, or what it would be in a dry run.

    Attributes:
        subscriptions: The number of topics that the group still subscribes to.
        queues: Queues whose offsets were deleted.
        dead_lettered: Waiting retries of the topic that became dead letters.
    """

    subscriptions: int
    queues: int
    dead_lettered: int


class Removal(TypedDict):
    subscriptions: int
    queues: int


def unsubscribe(context: JobContext, *, group: str, topic: str, dry_run: bool = False) -> UnsubscribeResult:
    """Remove a consumer group's subscription to a topic, and its offsets there. Idempotent.

    The group's waiting retries of the topic become dead letters. If it subscribes again, `consume --from` applies again.

    Args:
        group: The consumer group.
        topic: The topic.
        dry_run: Report the outcome without changing anything.

    Raises:
        BadInput: If the group or topic does not exist, or the store is a slave or a mirror.
    """
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_not_mirror(snapshot)
    if topic == retry_topic(group):
        raise BadInput(
            f"A group always reads its retry topic. To end its retries, run `reset_offsets --topic {topic} "
            "--dead-letter-retries`.",
            code="INVALID_OPTION",
        )
    planned = plan_unsubscribe(snapshot, group, topic, context.now_ms)
    if not planned.writes:
        groups = read_groups(snapshot)
        if group not in groups:
            raise BadInput(
                f"There is no group {group!r}{nearest(group, groups) or '; list the groups with `topics list-groups`.'}",
                code="GROUP_NOT_FOUND",
            )
        expect_topic(snapshot, topic)
        context.info(f"Group {group} does not subscribe to {topic}.")
    if waiting := count_waiting(snapshot, group, [topic]).get(topic):
        expect_sending_back(snapshot, SubscriptionGroupConfig(group))
    if dry_run:
        return UnsubscribeResult(**planned.result, dead_lettered=waiting.total if waiting else 0)
    removed = context.commit(lambda snapshot: plan_unsubscribe(snapshot, group, topic, context.now_ms)).result
    if dead := dead_letter_waiting(context, group, topic, f"the group unsubscribed from {topic}"):
        context.warn(
            f"{plural(dead, 'waiting retry', 'waiting retries')} of {topic} became dead letters of group {group}. "
            "They are in the view dead_letters, and can be redriven."
        )
    return UnsubscribeResult(**removed, dead_lettered=dead)


def plan_unsubscribe(snapshot: Snapshot, group: str, topic: str, now_ms: int) -> Plan[Removal]:
    """Plan to delete a subscription, and then the group's offsets, keys' positions and blocking messages in that topic."""
    offsets = snapshot.rows(CONSUMER_OFFSETS, group=group, topic=topic)
    known = {(each.group, each.topic): each for each in read_subscriptions(snapshot)}
    after = {key: each for key, each in known.items() if key != (group, topic)}
    writes = list(write_if_changed(snapshot, SUBSCRIPTIONS, known, after))
    # Written even if there are no offsets, so that a consumer's first commit conflicts and sees the change.
    if writes or offsets:
        writes.append(keyed_write(snapshot, CONSUMER_OFFSETS, [], group, [topic], is_first=False))
        # The filter gets a row of its own, which stays valid if only the subscription is deleted.
        changes = filter_replacements(snapshot, group, topic)
        ended = OffsetChange(Cause.UNSUBSCRIBE, 0)
        # A queue without an offset can have skips and failures too, and only these rows outlast a deletion of the group.
        changes += [(*each, ended) for each in cursors_of(snapshot, group, topic)]
        writes = list(with_history(snapshot, group, changes, writes, now_ms))
    positions = snapshot.rows(KEY_POSITIONS, group=group, topic=topic)
    queues = {(topic, row.queue_id) for row in (*offsets, *positions)}
    writes = list(with_passed(snapshot, group, queues, writes, now_ms))
    if snapshot.rows(IN_FLIGHT, group=group, topic=topic):
        writes.append(keyed_write(snapshot, IN_FLIGHT, [], group, [topic], is_first=False))
    if writes:
        # The log records each failure under its generation, so a later subscription would skip those messages.
        used = max((row.generation or 0 for row in offsets), default=0)
        writes[:0] = plan_first_generation(snapshot, group, topic, used).writes
    result: Removal = {
        "subscriptions": sum(name == group for name, _ in after),
        "queues": len({row.queue_id for row in offsets}),
    }
    return Plan(tuple(writes), result)
