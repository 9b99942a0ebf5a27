"""Read everything that a message's page shows: its fields, its body and its history."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Column, Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import size
from commitlake.pipelines.monitoring.ui.timeline import TimelineEvent, timeline
from commitlake.pipelines.reading.query.lineage import imported_with_unique_key
from commitlake.pipelines.reading.query.lookup import messages_at_offset
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.floors import IMPORT_PREFIX
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import decompressor
from commitlake.schemas import COMMITLOG, FAILURES

MAX_EVENTS = 500
MAX_TEXT_CHARS, MAX_HEX_BYTES = 200_000, 4_096


@dataclass(frozen=True)
class BodyDisplay:
    """A message body as text or hex, with a caption that states its size and how it is shown."""

    text: str
    caption: str


@dataclass(frozen=True)
class MessageDetails:
    """The content of a message's page.

    Attributes:
        message: Its row of the `messages` view.
        events: The latest MAX_EVENTS events of its history, oldest first.
        has_full_history: False if earlier events have expired or exceed that limit.
    """

    message: Row
    body: BodyDisplay
    events: Sequence[TimelineEvent]
    has_full_history: bool


def message_details(snapshot: Snapshot, physical_offset: int) -> MessageDetails:
    """Read the message at a physical offset with its history. Raises BadInput if there is none."""
    message = _message_at(snapshot, physical_offset)
    if message is None:
        raise BadInput(
            f"No message starts at physical offset {physical_offset}; it may have expired.",
            code="MESSAGE_NOT_FOUND",
        )
    origin = physical_offset if message.origin_offset is None else message.origin_offset
    original = message if origin == physical_offset else _message_at(snapshot, origin)
    origins = [origin]
    if original is not None and original.append_id.startswith(IMPORT_PREFIX) and original.unique_key:
        imported = imported_with_unique_key(snapshot, original.unique_key).select("physical_offset")
        origins += [
            row[0] for row in imported.orderBy(F.desc("physical_offset")).limit(MAX_EVENTS + 1).collect()
        ]
    events = timeline(_records(snapshot, origins, original or message), _failures(snapshot, origins))
    body = display_body(bytes(message.body), message.sys_flag, snapshot.store.settings["maxUnpackedBytes"])
    return MessageDetails(
        message, body, events[-MAX_EVENTS:], original is not None and len(events) <= MAX_EVENTS
    )


def display_body(body: bytes, sys_flag: int, max_unpacked_bytes: int) -> BodyDisplay:
    """Show a body as text if it is UTF-8 after any decompression, and otherwise show its stored bytes in hex."""
    if sys_flag & COMPRESSED:
        content, caption = decompressor(max_unpacked_bytes)(body, sys_flag), f"{size(len(body))} compressed"
    else:
        content, caption = body, size(len(body))
    text = None if content is None else _utf8(content)
    # Browsers drop NUL characters, which would make binary data look like shorter text.
    if text is None or "\0" in text:
        shown = f"first {MAX_HEX_BYTES:,} stored bytes" if len(body) > MAX_HEX_BYTES else "stored bytes"
        return BodyDisplay(body[:MAX_HEX_BYTES].hex(" "), f"{caption}, {shown} in hex")
    if len(text) > MAX_TEXT_CHARS:
        caption += f", first {MAX_TEXT_CHARS:,} characters"
    return BodyDisplay(text[:MAX_TEXT_CHARS], caption)


def _utf8(body: bytes) -> str | None:
    try:
        return body.decode()
    except UnicodeDecodeError:
        return None


def _message_at(snapshot: Snapshot, physical_offset: int) -> Row | None:
    columns = (*COMMITLOG.names, "message_id", "unique_key", "keys")
    return next(iter(messages_at_offset(snapshot, physical_offset).select(*columns).collect()), None)


def _records(snapshot: Snapshot, origins: list[int], original: Row) -> list[Row]:
    """Collect the newest log records of one message's history, at most MAX_EVENTS + 1.

    These are the records at the physical offsets `origins`, the deliveries and retries derived from them, and any request
    to cancel the timed message `original`.
    """
    offset, properties = F.col("physical_offset"), F.col("properties")
    is_related = offset.isin(origins) | F.col("origin_offset").isin(origins) | _cancels(original)
    records = (
        snapshot.read(COMMITLOG)
        .where(is_related)
        .select(
            *("physical_offset", "store_timestamp", "topic", "sys_flag", "due_ms", "purpose"),
            property_value(properties, "REAL_TOPIC").alias("real_topic"),
            property_value(properties, "TIMER_DEL_UNIQKEY").alias("cancels"),
        )
    )
    return records.orderBy(offset.desc()).limit(MAX_EVENTS + 1).collect()


def _cancels(message: Row) -> Column:
    """Match the log records that ask to cancel a timed message. They have its due time and name its unique key."""
    if message.topic != TIMER_TOPIC:
        return F.lit(False)
    target = property_value(F.col("properties"), "TIMER_DEL_UNIQKEY")
    names_message = target == f"{message.properties.get('REAL_TOPIC')}+{message.unique_key}"
    # Brokers before RocketMQ 5.3.2 omit the topic.
    names_message |= F.col("append_id").startswith(IMPORT_PREFIX) & (target == message.unique_key)
    return (F.col("topic") == TIMER_TOPIC) & (F.col("due_ms") == message.due_ms) & names_message


def _failures(snapshot: Snapshot, origins: list[int]) -> list[Row]:
    if snapshot.is_empty(FAILURES):
        return []
    failures = snapshot.read(FAILURES).where(F.col("origin_offset").isin(origins))
    return failures.orderBy(F.desc("failed_ms")).limit(MAX_EVENTS).collect()
