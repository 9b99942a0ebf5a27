"""The send operation: put and dispatch a single message."""

import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.messaging.produce.put_input import InvalidRowsError, expect_accepts_puts
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.log.park import target_queue
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.message_ids import message_id
from commitlake.pipelines.storage.rocketmq.names import SEND_FORBIDDEN, topic_name_violation
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.rocketmq.times import FARTHEST_MS
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.times import format_time, parse_duration_ms
from commitlake.schemas import COMMITLOG


@dataclass(frozen=True)
class SendResult(OperationResult):
    """The outcome of sending one message.

    Attributes:
        appended: Number of messages appended, as in the result of `put_messages`.
        message_id: The offset message id, for `query by-id`.
        unique_key: The generated UNIQ_KEY, which stays the same across delivery and retries.
        topic: The target topic.
        queue_id: The queue in the target topic.
        queue_offset: The offset in that queue; None for a scheduled message, which gets one on delivery.
        physical_offset: The offset in the commit log.
        due_ms: When a scheduled message is due; otherwise None.
        send_status: As in the result of `put_messages`.
    """

    appended: int
    message_id: str
    unique_key: str
    topic: str
    queue_id: int
    queue_offset: int | None
    physical_offset: int
    due_ms: int | None
    send_status: str


def send(
    context: JobContext,
    topic: str,
    body: str | bytes,
    *,
    tags: str | None = None,
    keys: str | Sequence[str] = (),
    properties: Mapping[str, str] | None = None,
    sharding_key: str | None = None,
    delay: str | timedelta | None = None,
    deliver_at: int | str | datetime | None = None,
    force_clock: bool = False,
) -> SendResult:
    """Put one message and dispatch it.

    Not idempotent: every call appends a new message. Each call also makes several Delta commits, so use `put_messages`
    for more than a few messages.

    Args:
        topic: The target topic, which is created if `autoCreateTopicEnable` allows it.
        body: The payload. Text is encoded as UTF-8.
        tags: The tag that consumers filter by.
        keys: Keys to index the message by, as a list or separated by spaces.
        properties: User properties.
        sharding_key: Messages with the same sharding key go to the same queue.
        delay: Schedule the message after this duration, such as "10m".
        deliver_at: Schedule the message for this time. A naive datetime is local time, as in PySpark; an ISO string
            without an offset is UTC.
        force_clock: Allow a fixed clock that is more than `clockAheadMaxSec` ahead of the log.

    Raises:
        BadInput: If the message is invalid or the store does not accept puts.
    """
    if delay is not None and deliver_at is not None:
        raise BadInput("Pass either --delay or --deliver-at, not both.", code="INVALID_OPTION")
    words = [keys] if isinstance(keys, str) else list(keys)
    texts = [
        topic,
        tags,
        sharding_key,
        *words,
        *(text for pair in (properties or {}).items() for text in pair),
    ]
    if not isinstance(body, str | bytes) or not all(isinstance(text, str | None) for text in texts):
        raise BadInput(
            "The body must be str or bytes, and the topic, tags, keys, sharding key and properties must be strings.",
            code="INVALID_OPTION",
        )
    _expect_sendable(context, topic, body)
    unique_key = uuid.uuid4().hex.upper()
    values = {
        "topic string": topic,
        "body string" if isinstance(body, str) else "body binary": body,
        "tags string": tags,
        "keys string": " ".join(words) or None,
        "properties map<string,string>": dict(properties) if properties else None,
        "unique_key string": unique_key,
        "sharding_key string": sharding_key,
        "delay_ms long": _delay_ms(delay) or None,
        "deliver_at_ms long": resolve_time(context, "--deliver-at", deliver_at),
    }
    row = {column: value for column, value in values.items() if value is not None}
    message = frame_of(context.spark, [tuple(row.values())], ", ".join(row))
    try:
        put = put_messages(context, message, dispatch=True, force_clock=force_clock)
    except InvalidRowsError as failure:
        raise _invalid(failure.reasons[0]) from None
    record = (
        context.store.snapshot().read(COMMITLOG).where(F.col("physical_offset") == F.lit(put.first_offset))
    )
    (stored,) = record.select(
        message_id().alias("message_id"),
        F.coalesce(target_queue(F.col("properties"))[1], "queue_id").alias("queue_id"),
        F.when(F.col("due_ms").isNull(), F.col("queue_offset")).alias("queue_offset"),
        "physical_offset",
        "due_ms",
    ).collect()
    if stored.due_ms is not None:
        context.info(
            f"scheduled: the first `deliver` or `run_cycle` after {format_time(stored.due_ms)} delivers it"
        )
    return SendResult(
        put.appended, unique_key=unique_key, topic=topic, send_status=put.send_status, **stored.asDict()
    )


def _expect_sendable(context: JobContext, topic: str, body: str | bytes) -> None:
    """Reject an invalid topic or oversized body on the driver. The put checks them too, but only with Spark jobs."""
    if violation := topic_name_violation(topic):
        raise _invalid(violation)
    if topic in SEND_FORBIDDEN:
        raise _invalid(f"topic {topic} is a system topic, which producers cannot send to")
    # The remaining checks read the store, which starts the session.
    snapshot, settings = context.store.snapshot(), context.store.settings
    expect_accepts_puts(snapshot)
    size_bytes = len(body.encode(errors="replace") if isinstance(body, str) else body)
    limit_bytes, setting = min(
        (settings.max_message_bytes, "maxMessageSize"),
        (settings.segment_bytes - BLANK_BYTES, "mappedFileSizeCommitLog minus 8"),
    )
    if size_bytes > limit_bytes:
        raise _invalid(f"body is {size_bytes} bytes; the limit is {limit_bytes} ({setting})")
    topics = PutTopics(read_topics(snapshot), settings, read_groups(snapshot).keys())
    if violation := topics.violations([topic]).get(topic):
        raise _invalid(violation)


def _invalid(reason: str) -> BadInput:
    return BadInput(f"The message is invalid: {with_period(reason)}", code="INVALID_ROWS")


def _delay_ms(delay: str | timedelta | None) -> int:
    if delay is None:
        return 0
    text = f"{delay.total_seconds():.3f}s" if isinstance(delay, timedelta) else str(delay)
    delay_ms = parse_duration_ms(text, name="--delay")
    if delay_ms > FARTHEST_MS:
        raise BadInput(f"--delay is {delay}; expected at most {FARTHEST_MS}ms.", code="INVALID_DURATION")
    return delay_ms
