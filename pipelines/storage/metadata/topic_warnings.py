"""Warn about changes of a topic that leave messages unconsumed, or that can reorder the messages of a key."""

import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from pyspark.sql import functions as F

from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.storage.encodings.retry_positions import is_position_row
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.metadata.new_subscriptions import new_subscriptions
from commitlake.pipelines.storage.metadata.topics import TopicConfig, Topics, read_topics
from commitlake.pipelines.storage.rocketmq.names import (
    HALF_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
    is_system_topic,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import read_view
from commitlake.schemas import CONSUMER_OFFSETS

MAX_QUEUES_LISTED = 20
# For each view of pending messages: the noun for its rows, and the system topics that hold them.
PENDING_VIEWS = {
    "scheduled_messages": ("scheduled message", {SCHEDULE_TOPIC, TIMER_TOPIC}),
    "half_messages": ("half message", {HALF_TOPIC}),
}


@dataclass(frozen=True)
class TopicBacklog:
    """The unread messages of one topic, including those that await dispatch.

    Attributes:
        groups: For each queue with unread messages, the groups that have yet to read them. If no group consumes the
            topic, every stored message is unread, and the sets are empty.
    """

    groups: Mapping[int, frozenset[str]] = field(default_factory=dict)

    def within(self, first: int, end: int | None = None) -> TopicBacklog:
        """Return the backlog of the queues from `first` up to, but excluding, `end`."""
        return TopicBacklog(
            {
                queue_id: groups
                for queue_id, groups in self.groups.items()
                if first <= queue_id and (end is None or queue_id < end)
            }
        )

    @property
    def group_names(self) -> list[str]:
        return sorted(frozenset[str]().union(*self.groups.values()))

    def __bool__(self) -> bool:
        return bool(self.groups)

    def __str__(self) -> str:
        names = self.group_names
        if not names:
            return "no group has consumed its messages yet"
        return f"group {names[0]} is behind" if len(names) == 1 else f"groups {listed(names)} are behind"


def commit_topics(context: JobContext, planner: Callable[[Snapshot], Plan]) -> Mapping[str, int]:
    """Commit a plan that creates or updates topics, and warn of its effects on consumers. Returns the plan's result."""
    before: Topics = {}

    def plan(snapshot: Snapshot) -> Plan:
        nonlocal before
        before = read_topics(snapshot)
        return planner(snapshot)

    committed = context.commit(plan)
    if committed.wrote:
        for warning in change_warnings(context.store.snapshot(), before):
            context.warn(warning)
    return committed.result


def change_warnings(snapshot: Snapshot, before: Topics) -> Iterator[str]:
    """Yield warnings about the topics that were created or updated since they had the configurations `before`."""
    changed = {
        name: config
        for name, config in sorted(read_topics(snapshot).items())
        if config != before.get(name) and not is_system_topic(name, snapshot.store.settings)
    }
    backlogs = read_backlogs(snapshot, set(changed)) if changed else {}
    for name, new in changed.items():
        old = before.get(name)
        yield from topic_warnings(old, new, backlogs.get(name, TopicBacklog()))
        if old is not None and old.read_queue_nums != new.read_queue_nums:
            yield from pending_warnings(snapshot, new)


def topic_warnings(old: TopicConfig | None, new: TopicConfig, backlog: TopicBacklog) -> Iterator[str]:
    """Yield warnings about one change of a topic. `old` is None if the topic was created."""
    update = f"commitlake topics update {shlex.quote(new.topic)}"
    if not new.is_readable and (old is None or old.is_readable) and (new.is_writable or backlog):
        yield f"groups cannot consume {new.topic} without the permission R. To grant it, run `{update} --perm RW`"
    if new.topic.startswith(RETRY_PREFIX):
        return  # a group reads every queue of its retry topic, and retries have no order
    if old is not None and backlog and old.has_priorities != new.has_priorities:
        effect = (
            "now has priorities, and each unread message has the priority of its queue"
            if new.has_priorities
            else "no longer has priorities, so its unread urgent messages no longer go first"
        )
        yield f"{new.topic} {effect} ({backlog})"
    read, write = new.read_queue_nums, new.write_queue_nums
    if old is not None and (old.read_queue_nums, old.write_queue_nums, old.is_writable) == (
        read,
        write,
        new.is_writable,
    ):
        return
    hidden = sorted(backlog.within(read).groups)
    remedy = f"`{update} --read-queues {max([write, *(queue_id + 1 for queue_id in hidden)])}`"
    if hidden and (old is None or old.read_queue_nums != read):
        yield (
            f"groups now read only the first {read} queues of {new.topic}, so unread messages in queues "
            f"{listed(list(map(str, hidden)), MAX_QUEUES_LISTED)} will not be consumed. To read them, run {remedy}"
        )
    if write > read and new.is_writable:
        yield (
            f"producers write to {write} queues of {new.topic}, but groups read only the first {read}. Messages in the "
            f"other queues count as lag, and wait until you run {remedy}. To keep each key's order, first let the "
            "groups consume the messages that were sent before this change"
        )
    if not new.has_priorities:
        yield from _order_warnings(old, new, backlog)


def _order_warnings(old: TopicConfig | None, new: TopicConfig, backlog: TopicBacklog) -> Iterator[str]:
    name, read, write = new.topic, new.read_queue_nums, new.write_queue_nums
    if old is None:
        if new.queue_changes and backlog:
            yield (
                f"{name} already has messages, and {backlog}. Unless it had {plural(write, 'write queue')} before, keys "
                "move to other queues, so a key's new messages can be consumed before its older ones"
            )
        return
    if overtaken := overtaken_backlog(old, new, backlog):
        yield (
            f"{name} now has {plural(write, 'write queue')} instead of {old.write_queue_nums}, which moves keys to "
            f"other queues, and {overtaken}. A key's new messages can be consumed before its older ones. To keep their "
            "order, pause the producers until the groups have caught up"
        )
    was_read = old.read_queue_nums
    if read > was_read:
        # Keys have moved into the queues that open if producers write to them, and otherwise out of them.
        older = backlog.within(0, was_read) if old.write_queue_nums > was_read else TopicBacklog()
        if older := older or backlog.within(max(was_read, old.write_queue_nums), read):
            yield (
                f"groups now read {read} queues of {name} instead of {was_read}, and {older}. If a key has moved to "
                "another queue, its newer messages can be consumed before its older ones"
            )


def overtaken_backlog(old: TopicConfig, new: TopicConfig, backlog: TopicBacklog) -> TopicBacklog:
    """Return the backlog that new messages can overtake. A key's queue is its hash modulo the number of write queues."""
    was, write = old.write_queue_nums, new.write_queue_nums
    if was == write or min(was, write) < 1 or old.has_priorities:
        return TopicBacklog()
    if write % was == 0 and new.read_queue_nums <= was:
        return TopicBacklog()  # keys move only to the added queues, which nobody reads yet
    return backlog.within(write) if was % write == 0 else backlog


def read_backlogs(snapshot: Snapshot, topics: set[str]) -> dict[str, TopicBacklog]:
    """Return the backlog of each of the topics that has stored messages."""
    log_offsets = read_unverified_log_offsets(snapshot)
    stored: dict[str, dict[int, int]] = {}
    for (topic, queue_id), end in log_offsets.next_queue_offsets.items():
        if topic in topics and end > log_offsets.min_queue_offsets.get((topic, queue_id), 0):
            stored.setdefault(topic, {})[queue_id] = end
    if not stored:
        return {}
    # By topic, then by group and client, then by queue.
    readers: dict[str, dict[tuple[str, str], dict[int, int]]] = {topic: {} for topic in stored}
    deleted = deleted_groups(snapshot)
    for row in snapshot.rows(CONSUMER_OFFSETS):
        if row.topic in stored and row.group not in deleted and not is_position_row(row):
            readers[row.topic].setdefault((row.group, row.client_id), {})[row.queue_id] = row.next_offset
    for group, topic in new_subscriptions(snapshot):
        if topic in stored:
            readers[topic][group, ""] = {}
    return {topic: _backlog(ends, readers[topic]) for topic, ends in stored.items()}


def _backlog(ends: Mapping[int, int], readers: Mapping[tuple[str, str], Mapping[int, int]]) -> TopicBacklog:
    behind = {
        queue_id: frozenset(
            group for (group, _), offsets in readers.items() if offsets.get(queue_id, 0) < end
        )
        for queue_id, end in ends.items()
    }
    return TopicBacklog({queue_id: groups for queue_id, groups in behind.items() if groups or not readers})


def pending_warnings(snapshot: Snapshot, config: TopicConfig) -> Iterator[str]:
    """Describe the scheduled and half messages that are bound for queues that groups do not read."""
    topic = config.topic
    if topic.startswith(RETRY_PREFIX):
        return
    for messages, queues in pending_messages(snapshot, topic, config.read_queue_nums):
        yield (
            f"{messages} will arrive in queues of {topic} that groups no longer read. To consume them, run "
            f"`commitlake topics update {shlex.quote(topic)} --read-queues {queues}`"
        )


def pending_messages(snapshot: Snapshot, topic: str, first_queue: int) -> Iterator[tuple[str, int]]:
    """Count the scheduled and the uncommitted (half) messages that are bound for queue `first_queue` or higher.

    Yields a pair for each kind found: text such as "3 scheduled messages", and the number of queues that the topic needs
    for all of them to be consumed.
    """
    topics_in_log = {name for name, _ in read_unverified_log_offsets(snapshot).next_queue_offsets}
    queue_id = F.col("real_queue_id")
    for view, (noun, system_topics) in PENDING_VIEWS.items():
        if system_topics & topics_in_log:
            rows = read_view(snapshot, view).where((F.col("real_topic") == topic) & (queue_id >= first_queue))
            count, last_queue = rows.agg(F.count("*"), F.max(queue_id)).collect()[0]
            if count:
                yield plural(count, noun), last_queue + 1
