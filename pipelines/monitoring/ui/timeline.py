"""Describe a message's log records and consumer failures as a list of events. Runs no Spark job."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    DISCARD_TOPIC,
    HALF_TOPIC,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.views.retries import OVERSIZED
from commitlake.pipelines.times import format_time

_DELAY_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC)

# Title and description by kind of record. The kinds from `deliver` on are the values of the log's `purpose` column.
_RECORD_TEXTS = {
    "put": ("Stored", "in {topic}"),
    "schedule": ("Scheduled", "for {real_topic}, due {due}"),
    "cancel": ("Cancellation requested", "for the delivery due {due}"),
    "prepare": ("Transaction open", "for {real_topic}"),
    "deliver": ("Delivered", "to {topic}"),
    "hop": ("Rescheduled", "at the next delay level, due {due}"),
    "roll": ("Retained", "by appending it again before its segment expired"),
    "retry": ("Retry scheduled", "for {real_topic}, due {due}"),
    "dead_letter": ("Dead-lettered", "to {topic}"),
    "redrive": ("Redriven", "to {topic}"),
    "check": ("Transaction checked", "because the producer had not ended it"),
    "commit": ("Committed", "to {topic}"),
    "rollback": ("Rolled back", "and never delivered"),
    "discard": ("Discarded", "to {topic}"),
}
# The failure outcomes that append no record to the log.
_OUTCOME_TEXTS = {
    "dropped": "; dropped without a retry",
    OVERSIZED: "; too large to retry, so it is listed as a dead letter",
}


@dataclass(frozen=True)
class TimelineEvent:
    """One step in a message's history.

    Attributes:
        physical_offset: The log record that this step appended. None for a consumer failure.
        error: For a consumer failure, the listener's exception or status.
    """

    time_ms: int
    title: str
    description: str
    physical_offset: int | None = None
    error: str | None = None


def timeline(records: Sequence[Row], failures: Sequence[Row]) -> list[TimelineEvent]:
    """Merge one message's commit log records and `failures` rows into events, oldest first."""
    events: list[tuple[tuple[int, int, int], TimelineEvent]] = []
    previous = None
    for record in sorted(records, key=lambda record: record.physical_offset):
        if record.topic == OP_TOPIC and record.purpose == "commit":
            continue  # a commit appends this marker in addition to the message
        events.append(((record.store_timestamp, record.physical_offset, 0), _record_event(record, previous)))
        previous = record
    # Within one millisecond, a failure directly follows the record that failed.
    events += [
        ((failure.failed_ms, failure.source_offset, 1), _failure_event(failure)) for failure in failures
    ]
    return [event for _, event in sorted(events, key=lambda pair: pair[0])]


def _record_event(record: Row, previous: Row | None) -> TimelineEvent:
    title, template = _RECORD_TEXTS.get(record.purpose or _infer_kind(record, previous), _RECORD_TEXTS["put"])
    description = template.format(
        topic=record.topic,
        real_topic=record.real_topic or record.topic,
        due="immediately" if record.due_ms is None else format_time(record.due_ms),
    )
    return TimelineEvent(record.store_timestamp, title, description, record.physical_offset)


def _infer_kind(record: Row, previous: Row | None) -> str:
    """Infer which event a log record represents, such as `put`, `retry` or `deliver`, mainly from its topic.

    Needed if the record's `purpose` column is not set: in producers' originals, and in records imported from RocketMQ.
    """
    if record.topic == TIMER_TOPIC and record.cancels:
        return "cancel"
    if record.topic in _DELAY_TOPICS:
        return "retry" if (record.real_topic or "").startswith(RETRY_PREFIX) else "schedule"
    if record.topic == HALF_TOPIC:
        return "check" if previous is not None and previous.topic == HALF_TOPIC else "prepare"
    if record.topic == DISCARD_TOPIC:
        return "discard"
    if record.topic.startswith(DEAD_LETTER_PREFIX):
        return "dead_letter"
    if record.topic.startswith(RETRY_PREFIX) or (previous is not None and previous.topic in _DELAY_TOPICS):
        return "deliver"
    return "commit" if record.sys_flag & TRANSACTION_BITS == COMMITTED else "put"


def _failure_event(failure: Row) -> TimelineEvent:
    description = (
        f"in group {failure.group}, attempt {failure.attempt}{_OUTCOME_TEXTS.get(failure.outcome, '')}"
    )
    return TimelineEvent(failure.failed_ms, "Failed", description, error=failure.error)
