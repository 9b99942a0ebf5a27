"""Refuse a change of a topic after which a group would miss messages, or an orderly group get them out of order."""

from collections.abc import Iterator

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topic_warnings import (
    MAX_QUEUES_LISTED,
    TopicBacklog,
    overtaken_backlog,
    pending_messages,
    read_backlogs,
)
from commitlake.pipelines.storage.metadata.topics import TopicConfig, read_topics
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SUBSCRIPTIONS


def expect_nothing_stranded(snapshot: Snapshot, name: str, new: TopicConfig | None) -> None:
    """Raise BadInput if giving a topic this configuration, or deleting it (None), would strand or reorder messages."""
    old = read_topics(snapshot).get(name)
    # A group reads every queue of its retry topic, whatever its configuration.
    if old is None or old == new or name.startswith(RETRY_PREFIX):
        return
    if losses := list(_losses(snapshot, old, new)):
        raise BadInput(
            f"{'Deleting' if new is None else 'This change of'} topic {name} would {', and '.join(losses)}. Nothing was "
            "changed. Let the groups consume those messages first, or repeat the command with --force.",
            code="TOPIC_HAS_UNREAD_MESSAGES",
        )


def expect_no_orderly_group(snapshot: Snapshot, new: TopicConfig) -> None:
    """Raise BadInput if an existing topic would get priorities, which would stop an orderly group that subscribes to it."""
    if not new.has_priorities or read_topics(snapshot)[new.topic].has_priorities:
        return
    groups, subscribers = (
        read_groups(snapshot),
        {row.group for row in snapshot.rows(SUBSCRIPTIONS, topic=new.topic)},
    )
    if orderly := sorted(
        name for name in subscribers & groups.keys() if groups[name].consume_message_orderly
    ):
        raise BadInput(
            f"Orderly groups cannot consume a topic with priorities, so this change of {new.topic} would stop "
            f"{listed(orderly)}. Nothing was changed. Unsubscribe those groups, update them with --no-orderly, or "
            "repeat the command with --force.",
            code="INVALID_TOPIC",
        )


def _losses(snapshot: Snapshot, old: TopicConfig, new: TopicConfig | None) -> Iterator[str]:
    backlog = read_backlogs(snapshot, {old.topic}).get(old.topic, TopicBacklog())
    if (stranded := stranded_backlog(old, new, backlog)).group_names:
        queues = listed(list(map(str, sorted(stranded.groups))), MAX_QUEUES_LISTED)
        yield f"strand the unread messages of queues {queues} ({stranded})"
    if new is None or new.read_queue_nums < old.read_queue_nums:
        for messages, _ in pending_messages(snapshot, old.topic, 0 if new is None else new.read_queue_nums):
            yield f"strand {messages} in queues that no group reads"
    if new is not None:
        groups, behind = read_groups(snapshot), overtaken_backlog(old, new, backlog).group_names
        if orderly := [name for name in behind if name in groups and groups[name].consume_message_orderly]:
            yield f"move keys to other queues, ahead of the messages that {listed(orderly)} must consume in order"


def stranded_backlog(old: TopicConfig, new: TopicConfig | None, backlog: TopicBacklog) -> TopicBacklog:
    """Return the backlog in the queues that a change closes to groups. A deletion (None) closes all."""
    if new is None:
        return backlog
    return (
        backlog.within(new.read_queue_nums) if new.read_queue_nums < old.read_queue_nums else TopicBacklog()
    )
