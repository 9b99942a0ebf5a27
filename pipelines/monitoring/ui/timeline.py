"""Describe a message's log records, failures and skips as a list of events. Runs no Spark job."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.formatting import moment
from commitlake.pipelines.monitoring.ui.history import MessageHistory
from commitlake.pipelines.monitoring.ui.records import DELAY_TOPICS, LogRecord
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.log.park import LEVEL_LIST
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    DISCARD_TOPIC,
    HALF_TOPIC,
    OP_TOPIC,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.views.retries import OVERSIZED

# Title and description by kind of record. The kinds from `deliver` on are the values of the log's `purpose` column.
_RECORD_TEXTS = {
    "put": ("Stored", "in {destination}"),
    "schedule": ("Scheduled", "for {destination}"),
    "cancel": ("Cancellation requested", "for the scheduled delivery"),
    "prepare": ("Transaction open", "for {destination}, hidden from consumers"),
    "deliver": ("Delivered", "to {destination}"),
    "revive": ("Delivered", "again to {destination}, which had not acknowledged it"),
    "hop": ("Rescheduled", "at the next delay level"),
    "roll": ("Retained", "by appending it again while it was pending"),
    "retry": ("Retry scheduled", "after attempt {attempts} failed in {destination}"),
    "dead_letter": ("Dead-lettered", "after attempt {attempts} failed and {destination} stopped retrying"),
    "redrive": ("Redriven", "to {destination}"),
    "check": ("Transaction checked", "by asking the producer, which had not ended it"),
    "commit": ("Committed", "to {destination}"),
    "rollback": ("Rolled back", "and never delivered"),
    "discard": ("Discarded", "because the transaction was never ended"),
}
# The failure outcomes that append no record to the log.
_OUTCOME_TEXTS = {
    "dropped": "; dropped without a retry",
    OVERSIZED: "; too large to retry, so it is listed as a dead letter",
}
_SKIP_TEXTS = {
    SkipReason.CANCELLED: "it was cancelled",
    SkipReason.TOO_OLD: "it was too old",
    SkipReason.REPLACED: "a newer message had replaced it",
    SkipReason.FILTERED: "the group had changed its filter",
    SkipReason.PASSED: "a reset was requested before the group had reached it",
}


@dataclass(frozen=True)
class TimelineEvent:
    """One step in a message's history.

    Attributes:
        physical_offset: The log record that this step appended, if any.
        due_ms: For a delayed record, when it is due in its topic.
        is_failure: Whether a consumer failed at this step.
        error: For a consumer failure, the listener's exception or status.
    """

    time_ms: int
    title: str
    description: str
    physical_offset: int | None = None
    due_ms: int | None = None
    is_failure: bool = False
    error: str | None = None


def timeline(
    history: MessageHistory, delay_levels_ms: Sequence[int] = (), erasure: Row | None = None
) -> list[TimelineEvent]:
    """Merge a message's records, failures, skips and row of `erasures` into events, oldest first."""
    events: list[tuple[tuple[int, int, int], TimelineEvent]] = []
    previous: dict[str | None, LogRecord] = {}  # by group
    for record in history.records:
        if record.topic == OP_TOPIC and record.purpose == "commit":
            continue  # a commit appends this marker in addition to the message
        if record.topic == CANCELLATION_TOPIC and record.claim == "settle":
            continue  # a cancellation appends this record too if the message is parked
        kind = record.purpose or _infer_kind(record, previous.get(record.group))
        event = _record_event(record, kind, delay_levels_ms)
        events.append(((event.time_ms, record.physical_offset, 0), event))
        if not record.is_control:
            previous[record.group] = record
    # Within one millisecond, a failure directly follows the record that failed.
    events += [((each.failed_ms, each.source_offset, 1), _failure_event(each)) for each in history.failures]
    events += [((each.skipped_ms, each.source_offset, 1), _skip_event(each)) for each in history.skips]
    ordered = [event for _, event in sorted(events, key=lambda pair: pair[0])]
    if erasure is not None:
        ordered.append(TimelineEvent(erasure.requested_ms, "Erased", f"for the reason “{erasure.reason}”"))
    return ordered


def _record_event(record: LogRecord, kind: str, delay_levels_ms: Sequence[int]) -> TimelineEvent:
    if record.topic == CANCELLATION_TOPIC:
        return _cancellation_event(record)
    title, template = _RECORD_TEXTS.get(kind, _RECORD_TEXTS["put"])
    destination = f"topic {record.target}" if record.group is None else f"group {record.group}"
    if kind == "deliver" and record.group is not None:  # its listener may be called much later
        destination = f"the retry topic of {destination}"
    description = template.format(destination=destination, attempts=max(record.reconsume_times, 1))
    time_ms = record.store_timestamp
    if record.upstream is not None:
        description += f" on {record.upstream.broker_name}; archived {moment(time_ms)}"
        time_ms = record.upstream.store_timestamp
    due_ms = _final_due_ms(record, delay_levels_ms) if record.topic in DELAY_TOPICS else None
    return TimelineEvent(time_ms, title, description, record.physical_offset, due_ms, kind == "dead_letter")


def _final_due_ms(record: LogRecord, delay_levels_ms: Sequence[int]) -> int | None:
    """Return when a delayed record is due in its topic. Its `due_ms` is earlier if more delay levels follow."""
    if record.due_ms is None or record.topic != SCHEDULE_TOPIC or not delay_levels_ms:
        return record.due_ms
    levels = [_integer(word) for word in record.properties.get(LEVEL_LIST, "").split(",") if word.strip()]
    valid = [min(level, len(delay_levels_ms)) for level in levels if level is not None and level > 0]
    return record.due_ms + (
        sum(delay_levels_ms[level - 1] for level in valid) if len(valid) == len(levels) else 0
    )


def _integer(text: str) -> int | None:
    return int(text) if re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", text) else None


def _infer_kind(record: LogRecord, previous: LogRecord | None) -> str:
    """Infer which event a log record represents, such as `put`, `retry` or `deliver`, mainly from its topic.

    Needed if the record's `purpose` column is not set: in producers' originals, and in records from RocketMQ.
    """
    previous_topic = None if previous is None else previous.topic
    if record.is_cancellation:
        return "cancel"
    if record.ends:
        return "rollback"
    if record.topic in DELAY_TOPICS and record.group is not None:
        return "retry"
    if record.topic in DELAY_TOPICS:
        is_rolled = record.topic == TIMER_TOPIC and "TIMER_ROLL_TIMES" in record.properties
        return "roll" if is_rolled else "schedule"
    if record.topic == HALF_TOPIC:
        return "check" if previous_topic == HALF_TOPIC else "prepare"
    if record.topic == DISCARD_TOPIC:
        return "discard"
    if record.is_dead_letter:
        return "dead_letter"
    if record.group is not None or previous_topic in DELAY_TOPICS:
        return "deliver"
    return "commit" if record.sys_flag & TRANSACTION_BITS == COMMITTED else "put"


def _cancellation_event(record: LogRecord) -> TimelineEvent:
    if record.claim is None:  # an export keeps no lineage
        scope = "for a message of another store"
    else:
        scope = "for every group" if record.claim == CANCEL else f"for group {record.claim.partition(':')[2]}"
    return TimelineEvent(record.store_timestamp, "Cancellation requested", scope, record.physical_offset)


def _skip_event(skip: Row) -> TimelineEvent:
    client = f", client {skip.client_id}" if skip.client_id else ""
    description = f"by group {skip.group}{client}, because {_SKIP_TEXTS[skip.reason]}"
    return TimelineEvent(skip.skipped_ms, "Left out", description)


def _failure_event(failure: Row) -> TimelineEvent:
    description = (
        f"in group {failure.group}, attempt {failure.attempt}{_OUTCOME_TEXTS.get(failure.outcome, '')}"
    )
    return TimelineEvent(failure.failed_ms, "Failed", description, is_failure=True, error=failure.error)
