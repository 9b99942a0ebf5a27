"""Summarize a store's undelivered delayed and timed messages."""

from collections.abc import Mapping
from typing import NamedTuple

from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.store.floors import deleted_topics
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader, tables_under
from commitlake.pipelines.storage.views.waiting import SCHEDULED_MESSAGES


class ScheduledSummary(NamedTuple):
    """The number of a topic's scheduled messages, the earliest end of a delay, and the earliest due time in the topic.

    The two times differ if a message has several delay levels to wait through.
    """

    messages: int
    next_step_ms: int
    due_ms: int | None


def summarize_scheduled(snapshot: Snapshot) -> Mapping[str | None, ScheduledSummary]:
    """Summarize the messages by the topic that they are addressed to. It needs no query if the log never had any."""
    topics = {topic for topic, _ in read_unverified_log_offsets(snapshot).next_queue_offsets}
    if topics.union(deleted_topics(snapshot)).isdisjoint((SCHEDULE_TOPIC, TIMER_TOPIC)):
        return {}

    def query() -> dict[str | None, ScheduledSummary]:
        by_topic = ViewReader(snapshot).frame(SCHEDULED_MESSAGES.name).groupBy("real_topic")
        rows = by_topic.agg(F.count("*"), F.min("due_ms"), F.min(F.unix_millis("due_time"))).collect()
        return {topic: ScheduledSummary(*values) for topic, *values in rows}

    return snapshot.cached("scheduled by topic", tables_under(SCHEDULED_MESSAGES.name), query)
