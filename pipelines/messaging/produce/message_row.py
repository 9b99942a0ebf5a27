"""Validate the arguments of a send, and turn them into an input row. `Store.send` and `Producer` share this module.

It must not import Spark. violations.py has the same rules as Spark expressions, for the rows of a put.
"""

import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.storage.log.priority import INVALID_PRIORITY, PRIORITY, TWO_PRIORITIES, priority_of
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of
from commitlake.pipelines.storage.rocketmq.limits import (
    FARTHEST_MS,
    FIRST_MS,
    LAST_MS,
    LONGEST,
    RESERVED_PROPERTIES,
    join_properties,
)
from commitlake.pipelines.storage.rocketmq.names import (
    SEND_FORBIDDEN,
    group_name_violation,
    topic_name_violation,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.times import EPOCH_SECONDS, parse_duration_ms, parse_time

SYSTEM_TOPIC = "topic %s is a system topic, which producers cannot send to"
BLANK_PROPERTY = "a property has a blank name or value, which RocketMQ does not allow"
SEPARATOR_IN_PROPERTY = "a property contains a separator byte: 0x01 in its name, or 0x02 anywhere"
SEPARATOR_IN_VALUE = "%s has a byte 0x02, which is the property separator"

_PROPERTY_OF_COLUMN = {
    "tags": "TAGS",
    "keys": "KEYS",
    "unique_key": "UNIQ_KEY",
    "delay_ms": "TIMER_DELAY_MS",
    "deliver_at_ms": "TIMER_DELIVER_MS",
}


def message_row(
    topic: str,
    body: str | bytes,
    *,
    tags: str | None = None,
    keys: str | Sequence[str] = (),
    properties: Mapping[str, str] | None = None,
    sharding_key: str | None = None,
    delay: str | timedelta | None = None,
    deliver_at: int | str | datetime | None = None,
    unique_key: str | None = None,
    queue_id: int | None = None,
    priority: int | None = None,
    now_ms: int,
    resolve: Callable[[int | str | datetime], int | None],
) -> dict[str, Any]:
    """Return the message columns that the arguments of `send` set. The `unique_key` is new by default.

    Args:
        resolve: Converts `deliver_at` to epoch milliseconds.

    Raises:
        BadInput: If no store would accept the message, whatever its settings and topics.
    """
    if delay is not None and deliver_at is not None:
        raise BadInput("Pass either --delay or --deliver-at, not both.", code="INVALID_OPTION")
    words = list(keys) if isinstance(keys, Iterable) and not isinstance(keys, str) else [keys]
    optional = {"topic": topic, "tags": tags, "sharding_key": sharding_key, "unique_key": unique_key}
    _expect_text(body, optional, words, properties or {})
    _expect_queue(queue_id, sharding_key)
    if priority is not None:
        properties = _with_priority(properties or {}, priority, queue_id, sharding_key)
    if unique_key is not None and not unique_key.strip():
        raise invalid_message("unique_key is blank")
    if violation := topic_name_violation(topic):
        raise invalid_message(violation)
    if topic in SEND_FORBIDDEN:
        raise invalid_message(SYSTEM_TOPIC % topic)
    delay_ms, deliver_at_ms = _delay_ms(delay), None if deliver_at is None else resolve(deliver_at)
    if (offset_ms := _relative_ms(deliver_at)) is not None:
        # As an absolute time, it would differ on each resend, which a unique topic refuses.
        delay_ms, deliver_at_ms = offset_ms, None
    values = {
        "topic": topic,
        "body": body,
        "tags": tags,
        "keys": " ".join(words) or None,
        "properties": dict(properties) if properties else None,
        "unique_key": unique_key or uuid.uuid4().hex.upper(),
        "queue_id": queue_id,
        "sharding_key": sharding_key,
        "delay_ms": delay_ms or None,
        "deliver_at_ms": deliver_at_ms,
    }
    row = {column: value for column, value in values.items() if value is not None}
    if violation := _property_violation(row) or _time_violation(row, now_ms) or _size_violation(row, now_ms):
        raise invalid_message(violation)
    return row


def half_row(row: Mapping[str, Any], producer_group: str, now_ms: int) -> dict[str, Any]:
    """Add the producer group to the row of a transaction. Raises BadInput if no store would accept its half message."""
    if not isinstance(producer_group, str):
        raise _wrong_type("producer_group", producer_group, "str")
    half = {**row, "producer_group": producer_group}
    if violation := group_name_violation(producer_group) or _size_violation(half, now_ms):
        raise invalid_message(violation)
    return half


def cancellation_row(topic: str, unique_key: str, now_ms: int) -> dict[str, Any]:
    """Return the row that cancels a timed message. Raises BadInput if no message can have this topic and key."""
    if unique_key is None:
        raise _wrong_type("unique_key", unique_key, "str")
    message_row(topic, "", unique_key=unique_key, now_ms=now_ms, resolve=lambda _: None)
    return {"topic": topic, "cancel_unique_key": unique_key, "born_timestamp": now_ms}


def properties_of(row: Mapping[str, Any]) -> dict[str, str]:
    """Return the properties with which a RocketMQ producer would send a row."""
    named = {
        name: str(row[column]) for column, name in _PROPERTY_OF_COLUMN.items() if row.get(column, "") != ""
    }
    leading = {name: named[name] for name in ("TAGS", "KEYS") if name in named}
    return leading | row.get("properties", {}) | named


def sharded_queue(sharding_key: str, queues: int) -> int:
    """Return the queue that a put chooses for a key, by Java's `String.hashCode`.

    >>> sharded_queue("Aa", 5), sharded_queue("polygenelubricants", 5)
    (2, 3)
    """
    return abs(java_hash_of(sharding_key)) % queues


def expect_body_fits(body: str | bytes, limit_bytes: int, setting: str) -> None:
    """Raise BadInput if a body exceeds the limit, which the error attributes to `setting`."""
    size_bytes = len(body.encode() if isinstance(body, str) else body)
    if size_bytes > limit_bytes:
        raise invalid_message(f"body is {size_bytes} bytes; the limit is {limit_bytes} ({setting})")


def invalid_message(reason: str) -> BadInput:
    """Build the error for a message that cannot be sent."""
    return BadInput(f"The message is invalid: {with_period(reason)}", code="INVALID_ROWS")


def _wrong_type(argument: str, value: object, expected: str) -> BadInput:
    return BadInput(
        f"Found a value of type {type(value).__name__} in {argument}; expected {expected}.",
        code="INVALID_OPTION",
    )


def _expect_text(
    body: object, optional: Mapping[str, object], keys: Sequence[object], properties: object
) -> None:
    if not isinstance(body, str | bytes):
        raise _wrong_type("body", body, "str or bytes. For JSON, call json.dumps")
    if not isinstance(properties, Mapping):
        raise _wrong_type("properties", properties, "a mapping of strings")
    named = [(name, text) for name, text in optional.items() if text is not None]
    named += [("keys", key) for key in keys]
    named += [("properties", text) for pair in properties.items() for text in pair]
    for name, text in named:
        if not isinstance(text, str):
            raise _wrong_type(name, text, "str")
    try:
        "".join(text for _, text in (("body", body), *named) if isinstance(text, str)).encode()
    except UnicodeEncodeError as failure:
        character = ord(failure.object[failure.start])
        raise invalid_message(f"U+{character:04X} is half of a surrogate pair, not a character") from None


def _expect_queue(queue_id: object, sharding_key: str | None) -> None:
    if queue_id is None:
        return
    if not isinstance(queue_id, int) or isinstance(queue_id, bool):
        raise _wrong_type("queue_id", queue_id, "int")
    if sharding_key is not None:
        raise BadInput("Pass either `queue_id` or `sharding_key`, not both.", code="INVALID_OPTION")
    if not 0 <= queue_id <= INT_MAX:
        raise invalid_message(f"queue_id is {queue_id}; expected 0 to {INT_MAX}")


def _with_priority(
    properties: Mapping[str, str], priority: object, queue_id: int | None, sharding_key: str | None
) -> dict[str, str]:
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise _wrong_type("priority", priority, "int")
    if queue_id is not None or sharding_key is not None:
        other = "--sharding-key" if queue_id is None else "`queue_id`"
        raise BadInput(
            f"Pass either --priority or {other}, because each chooses the queue.", code="INVALID_OPTION"
        )
    if not 0 <= priority <= INT_MAX:
        raise invalid_message(INVALID_PRIORITY % priority)
    if PRIORITY in properties and priority_of(properties) != priority:
        raise invalid_message(TWO_PRIORITIES)
    return {**properties, PRIORITY: str(int(priority))}


def _property_violation(row: Mapping[str, Any]) -> str | None:
    properties = row.get("properties", {})
    if reserved := [name for name in properties if name in RESERVED_PROPERTIES]:
        return f"property {', '.join(reserved)} is reserved; use its own argument, such as tags or keys"
    if "UNIQ_KEY" in properties:
        return "the property UNIQ_KEY is the unique key, which a send sets; put your own id in keys"
    if any("\x01" in name or "\x02" in name + value for name, value in properties.items()):
        return SEPARATOR_IN_PROPERTY
    if not all(text.strip(" ") for pair in properties.items() for text in pair):
        return BLANK_PROPERTY
    names = ("tags", "keys", "unique_key")
    return next((SEPARATOR_IN_VALUE % name for name in names if "\x02" in row.get(name, "")), None)


def _requested_ms(row: Mapping[str, Any], now_ms: int) -> int:
    return now_ms + row["delay_ms"] if "delay_ms" in row else row.get("deliver_at_ms", now_ms)


def _time_violation(row: Mapping[str, Any], now_ms: int) -> str | None:
    time_ms = _requested_ms(row, now_ms)
    if not FIRST_MS <= time_ms <= LAST_MS:
        return f"delivery time is {time_ms}; expected milliseconds since 1970, up to the year 9999"
    if "deliver_at_ms" in row and time_ms in EPOCH_SECONDS:
        return f"deliver_at_ms is {time_ms}, which looks like epoch seconds; expected milliseconds or an ISO time"
    return None


def _size_violation(row: Mapping[str, Any], now_ms: int) -> str | None:
    added, time_ms = dict[str, object](), _requested_ms(row, now_ms)
    if time_ms > now_ms:
        added["TIMER_OUT_MS"] = time_ms
    if "producer_group" in row:
        added |= {"TRAN_MSG": "true", "PGROUP": row["producer_group"], "__transactionId__": row["unique_key"]}
    if added:
        added |= {"REAL_TOPIC": row["topic"], "REAL_QID": row.get("queue_id", 0)}
    size_bytes = len(join_properties({**properties_of(row), **added}).encode())
    return f"properties are {size_bytes} bytes; the limit is {LONGEST}" if size_bytes > LONGEST else None


def _relative_ms(time: object) -> int | None:
    """Return the offset of a valid time that depends on the clock, or None for an absolute time.

    >>> _relative_ms("+1m"), _relative_ms("now"), _relative_ms("2027-01-04")
    (60000, 0, None)
    """
    if not isinstance(time, str):
        return None
    offset_ms, later_ms = (parse_time(time, name="--deliver-at", now_ms=now_ms) for now_ms in (0, 1))
    return None if offset_ms == later_ms else offset_ms


def _delay_ms(delay: str | timedelta | None) -> int:
    if delay is None:
        return 0
    text = f"{delay.total_seconds():.3f}s" if isinstance(delay, timedelta) else str(delay)
    delay_ms = parse_duration_ms(text, name="--delay")
    if delay_ms > FARTHEST_MS:
        raise BadInput(f"--delay is {delay}; expected at most {FARTHEST_MS}ms.", code="INVALID_DURATION")
    return delay_ms
