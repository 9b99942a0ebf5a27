"""Decide whether the store would accept a send or a recall, and turn it into inbox lines. It has no side effects.

`messaging/produce/violations.py` has the store's own rules. Each request is checked and encoded by itself, so that an
invalid one cannot fail the file that it would share with others.
"""

import random
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from commitlake.pipelines.brokers.gateway.limits import MAX_BODY_BYTES, MAX_GROUP_BYTES, MAX_LINES_BYTES
from commitlake.pipelines.brokers.gateway.protocol import (
    DENIED,
    ILLEGAL,
    NO_TOPIC,
    SEND,
    SEND_BATCH,
    TOO_LATE,
    UNKNOWN_MESSAGE_ID,
    UNSUPPORTED,
    Refusal,
    parse_properties,
    parse_recall_handle,
    recall_handle,
)
from commitlake.pipelines.brokers.gateway.requests import integer, is_true, malformed, required
from commitlake.pipelines.brokers.remoting.batches import batch_messages
from commitlake.pipelines.brokers.remoting.frames import Frame
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_NUMBER
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules, TopicRule
from commitlake.pipelines.messaging.inbox.writing import content_of
from commitlake.pipelines.messaging.produce.message_row import SYSTEM_TOPIC, cancellation_row
from commitlake.pipelines.patterns import matches
from commitlake.pipelines.storage.log.priority import (
    INVALID_PRIORITY,
    PRIORITY,
    QUEUE_CHOSEN_BY,
    QUEUE_FOLLOWS_PRIORITY,
    priority_of,
)
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, INNER_BATCH, ZLIB
from commitlake.pipelines.storage.rocketmq.limits import (
    DELIVERY_HEADROOM_BYTES,
    DISCARDED_BY,
    FIRST_MS,
    LAST_MS,
    LONGEST,
    RECALLED_DUE_MS,
    RESERVED_PROPERTIES,
    join_properties,
)
from commitlake.pipelines.storage.rocketmq.names import (
    LIGHT_PREFIX,
    belongs_to_group,
    by_lowercase,
    case_violation,
    is_system_topic,
    topic_name_violation,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.times import EPOCH_SECONDS

# As in RocketMQ, the first of these that a message has decides its time.
_TIMERS = ("TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS")
_SCHEDULING = frozenset(("DELAY", *_TIMERS))
_SET_BY_PRODUCERS = _SCHEDULING | {
    "KEYS", "TAGS", "WAIT", "TRAN_MSG", "PGROUP", "BUYER_ID", "INSTANCE_ID", "CORRELATION_ID", "REPLY_TO_CLIENT", "TTL",
    "MSG_TYPE", "EXTEND_UNIQ_INFO",
}  # fmt: skip
# The store trusts these. They are removed rather than refused, because a consumed message that is forwarded has some.
STORE_PROPERTIES = frozenset(RESERVED_PROPERTIES) - _SET_BY_PRODUCERS | {
    "__transactionId__", "TRANSACTION_CHECK_TIMES", "ORIGIN_GROUP", "INNER_NUM", "INNER_BASE", "INNER_MULTI_DISPATCH",
    "COMMITLAKE_PUBLISHED_BY", DISCARDED_BY, GATEWAY_NUMBER,
}  # fmt: skip
_LONG_NAMES = {
    "a": "producerGroup", "b": "topic", "e": "queueId", "f": "sysFlag", "g": "bornTimestamp", "h": "flag",
    "i": "properties", "m": "batch",
}  # fmt: skip
# Upper bounds of a record's fixed fields with the blank record after it, and of the properties that a put adds to a
# delayed or half message, apart from its topic and key.
_RECORD_BYTES, _PARKING_BYTES = 128, 160


class Send(NamedTuple):
    """An accepted request.

    Attributes:
        content: Its lines for the inbox. A half message already has its committed form.
        reply: The fields of its acknowledgement.
        half: The properties of a half message.
        removed: The store's own properties that the producer had set.
        topic: The topic of a single message.
    """

    content: bytes | bytearray
    messages: int
    reply: dict[str, object]
    half: Mapping[str, str] | None = None
    removed: frozenset[str] = frozenset()
    topic: str = ""


@dataclass(frozen=True)
class _Message:
    row: dict[str, Any]
    properties: dict[str, str]
    removed: frozenset[str]
    is_half: bool
    due_ms: int | None


class Admission:
    """Applies one version of the store's rules, and the patterns of `--topic`."""

    def __init__(self, rules: StoreRules, patterns: Sequence[str] = ()) -> None:
        self.rules, self._patterns = rules, patterns
        self.max_body_bytes = min(rules.settings.max_message_bytes, MAX_BODY_BYTES)
        self._segment_bytes = rules.settings.segment_bytes
        self._by_lowercase = by_lowercase(rules.topics, rules.settings)
        self.topic_rule = lru_cache(maxsize=4096)(self._topic_rule)

    def _topic_rule(self, topic: str) -> TopicRule:
        """Raise Refusal if a topic has no route. A read-only one keeps its route, and so its number of queues."""
        rules = self.rules
        if violation := topic_name_violation(topic):
            raise Refusal(ILLEGAL, violation)
        if (
            is_system_topic(topic, rules.settings)
            or belongs_to_group(topic)
            or topic.startswith(LIGHT_PREFIX)
        ):
            raise Refusal(DENIED, SYSTEM_TOPIC % topic)
        if not matches(topic, self._patterns):
            raise Refusal(DENIED, f"topic {topic} is not among the gateway's --topic patterns")
        if topic in rules.topics:
            return rules.topics[topic]
        if violation := case_violation(topic, self._by_lowercase):
            raise Refusal(NO_TOPIC, violation)
        if not rules.settings["autoCreateTopicEnable"]:
            raise Refusal(
                NO_TOPIC, f"topic {topic} does not exist and autoCreateTopicEnable is false; create it first"
            )
        return rules.new_topic

    def _writable_rule(self, topic: str) -> TopicRule:
        rule = self.topic_rule(topic)
        if violation := self.rules.violation or rule.violation:
            raise Refusal(DENIED, violation)
        return rule

    def expect_body_fits(self, size_bytes: int) -> None:
        """Raise Refusal if a body or batch is too large."""
        if size_bytes > self.max_body_bytes:
            name = "the gateway's" if self.max_body_bytes == MAX_BODY_BYTES else "maxMessageSize"
            raise Refusal(
                ILLEGAL, f"the body is {size_bytes} bytes; the limit is {self.max_body_bytes} ({name})"
            )

    def send(self, request: Frame, born_host: str, now_ms: int) -> Send:
        """Accept a single message or a batch. Raises Refusal."""
        fields = request.fields
        if request.code != SEND:
            fields = {name: fields[short] for short, name in _LONG_NAMES.items() if short in fields}
        self.expect_body_fits(len(request.body))
        shared = self._shared_columns(fields, born_host)
        if shared["topic"] in self.rules.lowest_priorities and (
            choice := request.fields.get(QUEUE_CHOSEN_BY)
        ):
            raise Refusal(ILLEGAL, QUEUE_FOLLOWS_PRIORITY % (shared["topic"], choice[:40]))
        reply = {"msgId": UNKNOWN_MESSAGE_ID, "queueOffset": -1, "TRACE_ON": "false"}
        if request.code == SEND_BATCH or is_true(fields.get("batch")):
            return self._batch(shared, request.body, reply, now_ms)
        flag = integer(required(fields, "flag"), "flag", -INT_MAX - 1, INT_MAX)
        group, text = required(fields, "producerGroup"), fields.get("properties", "")
        message = self._message(shared, flag, request.body, text, group, now_ms)
        reply["queueId"] = message.row["queue_id"]
        if message.due_ms is not None and message.due_ms > now_ms:
            reply["recallHandle"] = recall_handle(
                shared["topic"], message.properties["UNIQ_KEY"], message.due_ms
            )
        half = message.properties if message.is_half else None
        return Send(content_of([message.row]), 1, reply, half, message.removed, shared["topic"])

    def recall(self, request: Frame, now_ms: int) -> Send:
        """Accept a request to cancel a timed message. Raises Refusal."""
        try:
            topic, unique_key, due_ms = parse_recall_handle(required(request.fields, "recallHandle"))
        except ValueError:
            raise malformed("its recall handle is not one of this gateway") from None
        self._writable_rule(topic)
        if topic != required(request.fields, "topic"):
            raise Refusal(ILLEGAL, f"the recall handle belongs to topic {topic}")
        if due_ms <= now_ms:
            raise Refusal(TOO_LATE, "the message is due already, so it cannot be recalled")
        # The producer's next send must count as later, whether its born time comes from that clock or from this one.
        born_ms = min(now_ms, _time_ms(request.fields.get("bornTimestamp", str(now_ms)), "bornTimestamp"))
        try:
            row = cancellation_row(topic, unique_key, born_ms)
        except BadInput as failure:
            raise malformed(failure) from None
        if due_ms < LAST_MS:  # Java keeps the key of a reused message, so the key alone can name several
            row["properties"] = {RECALLED_DUE_MS: str(due_ms)}
        return Send(content_of([row]), 1, {"msgId": unique_key})

    def _shared_columns(self, fields: Mapping[str, str], born_host: str) -> dict[str, Any]:
        topic = required(fields, "topic")
        rule = self._writable_rule(topic)
        queue_id, sys_flag = (integer(required(fields, name), name) for name in ("queueId", "sysFlag"))
        if queue_id >= rule.valid_queues and topic not in self.rules.lowest_priorities:
            raise Refusal(
                ILLEGAL, f"the queue id is {queue_id}; topic {topic} has queues 0 to {rule.valid_queues - 1}"
            )
        if sys_flag & INNER_BATCH or sys_flag & COMPRESSION_BITS > ZLIB:
            raise Refusal(
                ILLEGAL, f"sysFlag is {sys_flag}, which marks an inner batch or an unknown compression"
            )
        return {
            "topic": topic,
            # A negative id leaves the choice to the broker.
            "queue_id": queue_id if queue_id >= 0 else random.randrange(rule.write_queues),
            "sys_flag": sys_flag & (COMPRESSED | COMPRESSION_BITS),
            "born_timestamp": _time_ms(required(fields, "bornTimestamp"), "bornTimestamp"),
            "born_host": born_host,
        }

    def _batch(self, shared: dict[str, Any], body: bytes, reply: dict[str, Any], now_ms: int) -> Send:
        """A batch is atomic because its lines are in one file, and nothing but its topic and queue can fail later."""
        if shared["sys_flag"] & COMPRESSED or not body:
            raise Refusal(ILLEGAL, "a batch cannot be empty or compressed")
        content, count, removed, queues = bytearray(), 0, frozenset[str](), set[int]()
        for flag, own_body, text in _entries(body):
            message = self._message(shared, flag, own_body, text.decode(errors="replace"), None, now_ms)
            content += content_of([message.row])
            count += 1
            removed |= message.removed
            queues.add(message.row["queue_id"])
            if len(content) > MAX_LINES_BYTES:
                raise Refusal(
                    ILLEGAL, f"the batch has too many messages; its first {count} already fill an inbox file"
                )
        # The reply has room for only one queue, and priorities can spread a batch over several.
        reply["queueId"] = queues.pop() if len(queues) == 1 else -1
        return Send(content, count, reply | {"msgId": ",".join([UNKNOWN_MESSAGE_ID] * count)}, None, removed)

    def _message(
        self, shared: dict[str, Any], flag: int, body: bytes, text: str, group: str | None, now_ms: int
    ) -> _Message:
        """Build one row. `group` is None for a message of a batch."""
        properties, removed = _producer_properties(text)
        is_half = properties.pop("TRAN_MSG", "").lower() == "true"
        row = {**shared, "flag": flag, "body": body}
        if row["topic"] in self.rules.lowest_priorities:
            row["queue_id"] = self._priority_queue(row["topic"], properties)
        is_delayed, due_ms = False, None
        if not _SCHEDULING.isdisjoint(properties):
            is_delayed, due_ms = self._schedule(properties, now_ms)
        if due_ms is not None and due_ms <= now_ms and (group is None or is_half or due_ms < FIRST_MS):
            # A broker ignores a timer that is due already, but the store would reject these messages for it.
            properties = {name: value for name, value in properties.items() if name not in _TIMERS}
            is_delayed, due_ms = False, None
        if is_delayed:
            # A drain counts delays from the born time, and the producer's clock may be wrong.
            row["born_timestamp"] = now_ms
        if group is None and (is_half or is_delayed):
            raise Refusal(ILLEGAL, "a message of a batch cannot be delayed, timed or transactional")
        if is_half:
            if is_delayed:
                raise Refusal(ILLEGAL, "a transactional message cannot be delayed or timed")
            properties["PGROUP"] = _producer_group(group)
        row["properties_raw"] = join_properties(properties)
        self._expect_record_fits(row, properties["UNIQ_KEY"] if is_half else "", is_half or is_delayed)
        return _Message(row, properties, removed, is_half, due_ms)

    def _priority_queue(self, topic: str, properties: Mapping[str, str]) -> int:
        """Return the queue that a drain will choose in a topic with priorities, whichever one the client has named."""
        if "__SHARDINGKEY" in properties:
            raise Refusal(ILLEGAL, QUEUE_FOLLOWS_PRIORITY % (topic, "the property __SHARDINGKEY"))
        if PRIORITY not in properties:
            return self.rules.lowest_priorities[topic]
        if (priority := priority_of(properties)) is None:
            raise Refusal(ILLEGAL, INVALID_PRIORITY % repr(properties[PRIORITY][:40]))
        return min(priority, self.rules.topics[topic].write_queues - 1)

    def _schedule(self, properties: Mapping[str, str], now_ms: int) -> tuple[bool, int | None]:
        """Return whether a message asks to wait, and when its timer is due. A delay level overrides a timer."""
        level = integer(properties.get("DELAY", "0"), "DELAY", -INT_MAX - 1, INT_MAX)
        times = [
            _time_ms(properties[name], name, least=-(2**63))
            if name == "TIMER_DELIVER_MS"
            else now_ms
            + integer(properties[name], name, -LAST_MS, LAST_MS) * (1000 if name.endswith("SEC") else 1)
            for name in _TIMERS
            if name in properties
        ]
        if level > 0 or not times:
            return level > 0, None
        horizon_ms = self.rules.settings["timerMaxDelaySec"] * 1000
        if times[0] > LAST_MS:
            raise Refusal(ILLEGAL, f"the delivery time is {times[0]}, which is after the year 9999")
        if 0 < horizon_ms < times[0] - now_ms:
            raise Refusal(
                ILLEGAL, f"the delay is {times[0] - now_ms} ms; the limit is {horizon_ms} (timerMaxDelaySec)"
            )
        return True, times[0]

    def _expect_record_fits(self, row: Mapping[str, Any], transaction_id: str, is_parked: bool) -> None:
        topic_bytes, properties_bytes = len(row["topic"]), len(row["properties_raw"].encode())
        most = self._segment_bytes
        if is_parked:
            properties_bytes += _PARKING_BYTES + topic_bytes + len(transaction_id.encode())
            most -= DELIVERY_HEADROOM_BYTES
        if properties_bytes > LONGEST:
            raise Refusal(ILLEGAL, f"the properties need {properties_bytes} bytes; the limit is {LONGEST}")
        if (size_bytes := _RECORD_BYTES + topic_bytes + properties_bytes + len(row["body"])) > most:
            raise Refusal(
                ILLEGAL, f"the record needs {size_bytes} bytes; the limit is {most} (mappedFileSizeCommitLog)"
            )


def _producer_properties(text: str) -> tuple[dict[str, str], frozenset[str]]:
    """Return the properties to store, with a unique key, and the names of the store's own that were removed."""
    properties = parse_properties(text)
    if "TIMER_DEL_UNIQKEY" in properties:
        # Without the property, consumers would get the cancellation as a message.
        raise Refusal(
            ILLEGAL, "the property TIMER_DEL_UNIQKEY is reserved; cancel a message with recallMessage"
        )
    if "REPLY_TO_CLIENT" in properties and "CORRELATION_ID" in properties:
        raise Refusal(UNSUPPORTED, "request() is not supported, because no listener can reply; use send()")
    properties.pop("WAIT", None)
    removed = STORE_PROPERTIES.intersection(properties)
    # As on a broker, a forwarded message whose timer has fired is not held back again.
    for name in (*removed, *_TIMERS) if "TIMER_OUT_MS" in removed else removed:
        properties.pop(name, None)
    if "UNIQ_KEY" not in properties:  # as in the Go client's batches
        properties["UNIQ_KEY"] = uuid.uuid4().hex.upper()
    return properties, removed


def _producer_group(name: str | None) -> str:
    """Like a broker, accept any name that fits into a property. Only Java's client restricts its characters."""
    if not name or "\x01" in name or "\x02" in name or len(name.encode()) > MAX_GROUP_BYTES:
        raise Refusal(
            ILLEGAL,
            f"the producer group is {(name or '')[:40]!r}; expected 1 to {MAX_GROUP_BYTES} bytes, without 0x01 and 0x02",
        )
    return name


def _entries(batch: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    try:
        yield from batch_messages(batch)
    except ValueError as failure:
        raise malformed(failure) from None


def _time_ms(text: str, name: str, least: int = FIRST_MS) -> int:
    if (time_ms := integer(text, name, least, LAST_MS)) in EPOCH_SECONDS:
        raise Refusal(ILLEGAL, f"{name} is {time_ms}, which looks like epoch seconds; expected milliseconds")
    return time_ms
