"""Summarize a store's undelivered delayed and timed messages."""

from collections.abc import Mapping
from typing import NamedTuple

from pyspark.sql import functions as F

from commitlake.pipelines.reading.query.waiting import parking_topics
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, TIMER_TOPIC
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
    if {SCHEDULE_TOPIC, TIMER_TOPIC}.isdisjoint(parking_topics(snapshot)):
        return {}

    def query() -> dict[str | None, ScheduledSummary]:
        by_topic = ViewReader(snapshot).frame(SCHEDULED_MESSAGES.name).groupBy("real_topic")
        rows = by_topic.agg(F.count("*"), F.min("due_ms"), F.min(F.unix_millis("due_time"))).collect()
        return {topic: ScheduledSummary(*values) for topic, *values in rows}

    return snapshot.cached("scheduled by topic", tables_under(SCHEDULED_MESSAGES.name), query)
