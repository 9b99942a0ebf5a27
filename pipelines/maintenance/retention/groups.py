"""Find the consumer groups that retention waits for, and the first segment that they have not read."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.maintenance.retention.losses import unread_by_segment
from commitlake.pipelines.storage.encodings.retry_positions import IS_POSITION_SQL
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.metadata.new_subscriptions import new_subscriptions
from commitlake.pipelines.storage.rocketmq.names import RESERVED_GROUP_PREFIX, RETRY_PREFIX
from commitlake.pipelines.storage.store.role import is_mirror, master_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.schemas import CONSUMER_OFFSETS, KEY_POSITIONS, SUBSCRIPTIONS

_GROUPS_NAMED = 5


@dataclass(frozen=True)
class UnreadSegment:
    """A segment with messages that a group has not read, and the first such topic by name."""

    segment: int
    group: str
    topic: str


def awaited_groups(snapshot: Snapshot) -> set[str]:
    """Return the groups that retention waits for: those with shared offsets or a subscription without offsets.

    Deleted groups and a broker's own are left out. A broadcasting client can leave without a trace, and the groups of a
    mirror consume from its broker.
    """
    if snapshot.store.settings["unreadReservedTime"] == 0 or is_mirror(snapshot):
        return set()
    groups = {row.group for row in snapshot.rows(CONSUMER_OFFSETS) if not row.client_id}
    groups |= {group for group, _ in new_subscriptions(snapshot)}
    groups = {group for group in groups if not group.startswith(RESERVED_GROUP_PREFIX)}
    return groups - deleted_groups(snapshot) if groups else groups


def first_unread_segments(snapshot: Snapshot, first: int, last: int) -> list[UnreadSegment]:
    """Find each awaited group's first segment from `first` to `last` that has an unread message or retry, oldest first.

    A message that the group's filter would skip counts until the group has passed it, because the filter may change.
    """
    if not (groups := awaited_groups(snapshot)):
        return []
    shared = snapshot.read(CONSUMER_OFFSETS).where(f"client_id = '' OR {IS_POSITION_SQL}")
    # Without their offsets, the subscriptions of broadcasting clients would look new.
    new = frame_of(
        snapshot.store.spark,
        [{"group": group, "topic": topic} for group, topic in sorted(new_subscriptions(snapshot))],
        SUBSCRIPTIONS.columns,
    )
    reader = ViewReader(snapshot, {CONSUMER_OFFSETS.name: shared, SUBSCRIPTIONS.name: new})
    unread = unread_by_segment(snapshot, reader, F.col("segment").between(first, last))
    if unread is None:
        return []
    firsts = unread.groupBy("group").agg(F.min(F.struct("segment", "topic")).alias("at"))
    found = sorted((row.at.segment, row.group, row.at.topic) for row in firsts.collect())  # one row per group
    return [UnreadSegment(*each) for each in found if each[1] in groups]


def describe_unread(snapshot: Snapshot, unread: Sequence[UnreadSegment]) -> str:
    """Name the groups that retention waits for, with the remedies for the first."""
    first, others = unread[0], [each.group for each in unread[1:]]
    uri = master_of(snapshot) or snapshot.store.uri
    remedies = f"run {Command.of('topics', uri, 'delete-group', first.group)}"
    if not first.topic.startswith(RETRY_PREFIX):
        leave = Command.of("unsubscribe", uri, "--group", first.group, "--topic", first.topic)
        remedies += f", or to give up only this topic, {leave}"
    text = (
        f"group {first.group} has not read its messages of {first.topic}. Run the group. If it is abandoned, {remedies}. "
        "To limit the wait for all groups, set unreadReservedTime"
    )
    if snapshot.rows(KEY_POSITIONS, group=first.group, topic=first.topic):
        status = Command.of("query", uri, "consumer-status", "--group", first.group)
        text += f". A single key can keep this group behind; {status} lists the keys"
    if not others:
        return text
    more = f" and {plural(len(others) - _GROUPS_NAMED, 'other')}" if len(others) > _GROUPS_NAMED else ""
    return f"{text}. Retention also waits for {', '.join(others[:_GROUPS_NAMED])}{more}"
