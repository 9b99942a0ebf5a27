"""Decide the state of a message, overall and per consumer group. Runs no Spark job.

The rules for pending messages and dead letters are those of the views `scheduled_messages`, `half_messages` and
`dead_letters`. Applying them to one message's records avoids the views' joins over the whole log.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.retry.redrive import REDRIVE
from commitlake.pipelines.messaging.retry.send_back import DROPPED
from commitlake.pipelines.monitoring.ui.history import MessageHistory
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.records import DELAY_TOPICS, HOLDING_TOPICS, LogRecord
from commitlake.pipelines.storage.log.claims import SETTLE
from commitlake.pipelines.storage.log.park import LEVEL_LIST
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.store.floors import DELETED_PREFIX
from commitlake.pipelines.storage.views.retries import OVERSIZED


class State(StrEnum):
    SCHEDULED = "Scheduled"
    CANCELLED = "Cancelled"
    OPEN_TRANSACTION = "Open transaction"
    ROLLED_BACK = "Rolled back"
    DISCARDED = "Discarded"
    STORED = "Stored"
    WAITING = "Waiting"
    FILTERED = "Filtered out"
    NOT_SUBSCRIBED = "Not subscribed"
    CONSUMED = "Consumed"
    RETRYING = "Retrying"
    DEAD_LETTERED = "Dead-lettered"
    REDRIVEN = "Redriven"
    DROPPED = "Dropped"
    ERASED = "Erased"
    EXPIRED = "Expired"


EXPLANATIONS: Mapping[State, str] = {
    State.SCHEDULED: "The producer delayed this message. Consumers see it once it is due and has been delivered.",
    State.CANCELLED: "This delayed message was withdrawn before its delivery. No consumer will see it.",
    State.OPEN_TRANSACTION: "The producer has not committed or rolled back this message, so consumers cannot see it yet.",
    State.ROLLED_BACK: "The producer rolled back this message's transaction. No consumer will see it.",
    State.DISCARDED: "The producer never ended this message's transaction, despite repeated checks. No consumer saw it.",
    State.STORED: "The message is in the log, and no consumer group is known to have processed it.",
    State.WAITING: "The message is in its topic, and a consumer group has not reached it yet.",
    State.FILTERED: "The group subscribes to this topic with a filter that does not select this message.",
    State.NOT_SUBSCRIBED: "The group has neither a subscription nor an offset for this message's topic.",
    State.CONSUMED: "Every consumer group of the topic has read past this message, and no retry is pending.",
    State.RETRYING: "A consumer failed on this message. Its group will receive it again.",
    State.DEAD_LETTERED: "A consumer failed on this message and stopped retrying. Fix the cause, then redrive it.",
    State.REDRIVEN: "The message was appended again for another attempt.",
    State.DROPPED: "A consumer failed on this message, and its group has retries disabled.",
    State.ERASED: "The body, keys and properties were overwritten on request. No reader returns this message.",
    State.EXPIRED: "The topic's retention time has passed, so the body, keys and properties were overwritten.",
}


@dataclass(frozen=True)
class Status:
    """A state, a phrase with its details, and the time of the next delivery if one is scheduled."""

    state: State
    note: str = ""
    due_ms: int | None = None


def message_status(history: MessageHistory, positions: ReadPositions) -> Status:
    """Return a message's overall state. If its consumer groups differ, the one that needs most attention decides."""
    copies = history.copies
    if any(record.is_erased for record in copies or history.records):
        return Status(State.ERASED)
    if not copies:
        return Status(State.STORED, "a cancellation or transaction marker")
    if not any(record.has_content for record in copies):
        return Status(State.EXPIRED)
    groups = group_statuses(history, positions)
    for state in (State.DEAD_LETTERED, State.RETRYING, State.DROPPED):
        if names := _in_state(groups, state):
            return _combined(groups, names, "in")
    if (undelivered := _undelivered_status(history, positions)) is not None:
        return undelivered
    for state, preposition in ((State.REDRIVEN, "for"), (State.WAITING, "for"), (State.CONSUMED, "by")):
        if names := _in_state(groups, state):
            return _combined(groups, names, preposition)
    if names := _in_state(groups, State.FILTERED):
        return Status(State.STORED, f"filtered out by {_listed(names)}")
    if names := list(groups):
        return _combined(groups, names, "for")
    return Status(State.STORED, "no group in this store reads it")


def group_statuses(history: MessageHistory, positions: ReadPositions) -> dict[str, Status]:
    """Return the message's state in each group that reads its topic or has failed on it, sorted by group."""
    copies = history.copies
    if any(record.is_erased for record in copies):
        return {}
    groups = {record.group for record in copies if record.group is not None}
    groups |= {failure.group for failure in history.failures}
    for record in copies:
        if record.group is None and _is_queued(record, positions):
            groups |= positions.readers(record.topic)
    return {group: _group_status(group, history, positions) for group in sorted(groups)}


def status_in_group(group: str, history: MessageHistory, positions: ReadPositions) -> Status:
    """Return a message's state in one group, which may have nothing to do with it."""
    if (status := group_statuses(history, positions).get(group)) is not None:
        return status
    overall = message_status(history, positions)
    topics = [record.home_topic for record in history.copies]
    if (
        overall.state == State.ERASED
        or not topics
        or any(group in positions.readers(each) for each in topics)
    ):
        return overall
    return Status(State.NOT_SUBSCRIBED, f"{group} does not read {topics[0]}")


def final_due_ms(record: LogRecord, delay_levels_ms: Sequence[int]) -> int | None:
    """Return when a delayed record is due in its topic. Its `due_ms` is earlier if more delay levels follow."""
    if record.due_ms is None or record.topic != SCHEDULE_TOPIC or not delay_levels_ms:
        return record.due_ms
    levels = [_integer(word) for word in record.properties.get(LEVEL_LIST, "").split(",") if word.strip()]
    valid = [min(level, len(delay_levels_ms)) for level in levels if level is not None and level > 0]
    return record.due_ms + (
        sum(delay_levels_ms[level - 1] for level in valid) if len(valid) == len(levels) else 0
    )


def _undelivered_status(history: MessageHistory, positions: ReadPositions) -> Status | None:
    """Return the state of a message that has not reached its topic, or None if it has."""
    own = [record for record in history.copies if record.group is None]
    has_arrived = any(record.topic not in HOLDING_TOPICS for record in own)
    for record in reversed(own):
        # A broker can go on checking a transaction that was committed through an earlier record.
        if _is_pending(record, history, positions) and not (has_arrived and record.topic == HALF_TOPIC):
            if record.topic == HALF_TOPIC:
                checks = _integer(record.properties.get("TRANSACTION_CHECK_TIMES", ""))
                return Status(State.OPEN_TRANSACTION, f"after {plural(checks, 'check')}" if checks else "")
            return Status(State.SCHEDULED, due_ms=final_due_ms(record, positions.delay_levels_ms))
    if has_arrived or len(own) < len(history.copies) or not own:
        return None
    last = own[-1]
    if last.topic == DISCARD_TOPIC:
        # A broker writes its markers late, so it can also discard a transaction that was rolled back.
        return Status(
            State.ROLLED_BACK if any(record.ends for record in history.records) else State.DISCARDED
        )
    if last.due_ms is None:
        return None
    if last.topic == HALF_TOPIC:
        return Status(State.ROLLED_BACK)
    if any(record.controls(last) for record in history.records):
        return Status(State.CANCELLED)
    return Status(State.STORED, "no longer scheduled, but no delivery is linked to it")


def _is_pending(record: LogRecord, history: MessageHistory, positions: ReadPositions) -> bool:
    """Return whether a delayed record still awaits its delivery, or a half message its outcome."""
    if record.due_ms is None or record.topic not in (*DELAY_TOPICS, HALF_TOPIC):
        return False
    for other in history.records:
        if other.controls(record) or (other.source_offset, other.claim) == (record.physical_offset, SETTLE):
            return False
    if not record.is_imported:
        return True
    is_superseded = any(
        other.is_imported and other.group == record.group and other.physical_offset > record.physical_offset
        for other in history.copies
    )
    return not is_superseded and not _is_below_watermark(record, positions.floors)


def _is_below_watermark(record: LogRecord, floors: Mapping[str, int]) -> bool:
    if record.topic == TIMER_TOPIC:
        slot_ms = _integer(record.properties.get("TIMER_OUT_MS", ""))
        is_read = slot_ms is None or slot_ms < floors.get("timer:read_time_ms", 0)
        return is_read and record.queue_offset < floors.get("timer:queue_offset", 0)
    name = "half" if record.topic == HALF_TOPIC else f"schedule:{record.queue_id + 1}"
    return record.queue_offset < floors.get(name, 0)


def _group_status(group: str, history: MessageHistory, positions: ReadPositions) -> Status:
    copies = history.copies
    own = [record for record in copies if record.group == group]
    dead_letters = _dead_letters(group, history)
    redrives = {
        record.source_offset: record
        for record in copies
        if record.purpose == REDRIVE and record.group in (None, group)
    }
    for offset, attempts in dead_letters.items():
        if offset not in redrives:
            return Status(State.DEAD_LETTERED, f"after {plural(attempts, 'attempt')}" if attempts > 0 else "")
    for record in own:
        if _is_pending(record, history, positions):
            return Status(State.RETRYING, f"attempt {record.reconsume_times + 1}", record.due_ms)

    readable = [
        record
        for record in copies
        if _is_queued(record, positions)
        and (record.group == group or (record.group is None and group in positions.readers(record.topic)))
    ]
    if dead_letters and (not readable or readable[-1].physical_offset <= max(dead_letters)):
        return Status(State.REDRIVEN, f"to {redrives[max(dead_letters)].topic}")
    dropped = {
        each.source_offset for each in history.failures if (each.group, each.outcome) == (group, DROPPED)
    }
    if dropped and (not readable or readable[-1].physical_offset in dropped):
        return Status(State.DROPPED)
    if not readable:
        return Status(State.STORED, "its retry is not in the log")
    if not own and group in history.excluding_filters:
        return Status(State.FILTERED, f"because the group selects only “{history.excluding_filters[group]}”")
    return _queue_status(group, readable[-1], positions)


def _queue_status(group: str, record: LogRecord, positions: ReadPositions) -> Status:
    """Return a group's state for the newest record of a message that it can read."""
    blocked = positions.blocked.get((group, record.topic, record.queue_id, record.queue_offset))
    if blocked is not None:
        return Status(State.RETRYING, f"attempt {blocked.tries + 1}, blocking its queue", blocked.due_ms)
    next_offset = positions.next_offset(group, record.topic, record.queue_id, record.properties)
    is_read = next_offset is not None and next_offset > record.queue_offset
    if record.purpose == REDRIVE:
        return (
            Status(State.CONSUMED, "after a redrive")
            if is_read
            else Status(State.REDRIVEN, "not consumed yet")
        )
    if record.group is None:
        return Status(State.CONSUMED if is_read else State.WAITING)
    if is_read:
        return Status(State.CONSUMED, f"on attempt {record.reconsume_times + 1}")
    if record.upstream is not None and next_offset is None:
        return Status(State.STORED, "retried on the upstream broker")
    return Status(State.RETRYING, f"attempt {record.reconsume_times + 1}")


def _dead_letters(group: str, history: MessageHistory) -> dict[int, int]:
    """Return the number of attempts of each of a group's dead letters, by physical offset."""
    appended = {
        record.physical_offset: record.reconsume_times
        for record in history.records
        if record.group == group and record.is_dead_letter
    }
    return appended | {
        failure.source_offset: failure.attempt
        for failure in history.failures
        if (failure.group, failure.outcome) == (group, OVERSIZED)
    }


def _is_queued(record: LogRecord, positions: ReadPositions) -> bool:
    """Return whether a record is in a queue that groups consume. A topic that a broker deleted restarts its offsets."""
    is_deleted = record.physical_offset < positions.floors.get(DELETED_PREFIX + record.topic, 0)
    return not (is_deleted or record.is_dead_letter or record.topic in HOLDING_TOPICS)


def _in_state(groups: Mapping[str, Status], state: State) -> list[str]:
    return [group for group, status in groups.items() if status.state == state]


def _combined(groups: Mapping[str, Status], names: Sequence[str], preposition: str) -> Status:
    """Summarize groups that are in the same state. A single group keeps its details."""
    status = groups[names[0]]
    if len(names) > 1:
        return Status(status.state, f"{preposition} {_listed(names)}")
    return replace(status, note=", ".join(filter(None, (f"{preposition} {names[0]}", status.note))))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= 3 else plural(len(names), "group")


def _integer(text: str) -> int | None:
    return int(text) if re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", text) else None
