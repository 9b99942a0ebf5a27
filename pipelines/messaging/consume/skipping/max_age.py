"""Store a group's `max_age` with the group, so that a reset can say how many of its messages are too old."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, subscriptions_of
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.first_due import AGE_START_MS_SQL
from commitlake.pipelines.storage.metadata.groups import MAX_AGE_MS, read_groups
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, SUBSCRIPTION_GROUPS


def plan_max_age(snapshot: Snapshot, name: str, topics: Collection[str], max_age_ms: int | None) -> Plan:
    """Plan to note the age limit with which a group reads some topics, unless that is noted already."""
    groups, names = read_groups(snapshot), {MAX_AGE_MS + topic for topic in topics}
    if (group := groups.get(name)) is None:
        return Plan()
    attributes = {key: value for key, value in group.attributes.items() if key not in names}
    if max_age_ms is not None:
        attributes |= dict.fromkeys(names, str(max_age_ms))
    after = {**groups, name: replace(group, attributes=attributes)}
    return Plan(write_if_changed(snapshot, SUBSCRIPTION_GROUPS, groups, after))


def count_too_old(snapshot: Snapshot, name: str, starts: Mapping[Queue, int], now_ms: int) -> int | None:
    """Count the messages from these offsets on that a group would skip now. None if its last run had no `max_age`."""
    group, counts = read_groups(snapshot).get(name), []
    for subscription in subscriptions_of(snapshot, name):
        topic = subscription.topic
        own = {queue_id: offset for (each, queue_id), offset in starts.items() if each == topic}
        if not own or group is None or (max_age_ms := group.attributes.get(MAX_AGE_MS + topic)) is None:
            continue
        start = F.get(F.lit([own.get(each) for each in range(max(own) + 1)]).cast("array<long>"), "queue_id")
        rows = snapshot.read(COMMITLOG, equal_to(topic=topic) & between("queue_offset", min(own.values())))
        is_read = (F.col("queue_offset") >= start) & has_content() & has_queue_entry()
        is_too_old = F.expr(AGE_START_MS_SQL) <= now_ms - int(max_age_ms)
        counts.append(rows.where(is_read & is_too_old & Selection(subscription).of_row()).count())
    return sum(counts) if counts else None
