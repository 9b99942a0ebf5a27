"""Validate input rows. Each check is a column that holds an error message, or null if the row passes.

The rules follow RocketMQ (docs/rocketmq/store.md 1.8–1.12, 7.3, 7.4; consume-filter-ha.md 1.2–1.4).
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_of
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.produce.divert import may_divert, raw_property
from commitlake.pipelines.messaging.produce.message_row import (
    BLANK_PROPERTY,
    SEPARATOR_IN_PROPERTY,
    SEPARATOR_IN_VALUE,
    SYSTEM_TOPIC,
)
from commitlake.pipelines.messaging.produce.priorities import PriorityRules
from commitlake.pipelines.messaging.produce.schedule_violations import (
    diversion_violations,
    time_range_violation,
)
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory
from commitlake.pipelines.storage.rocketmq.compression import Codec
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSION_BITS, INNER_BATCH, TRANSACTION_BITS, ZLIB
from commitlake.pipelines.storage.rocketmq.limits import DELIVERY_HEADROOM_BYTES, LONGEST
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    NAME_CHARS,
    RETRY_PREFIX,
    RETRY_TOPIC_CHARS,
    SEND_FORBIDDEN,
    TOPIC_CHARS,
)
from commitlake.pipelines.storage.rocketmq.properties import RESERVED_PROPERTIES
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.rocketmq.redaction import is_redacted
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.times import EPOCH_SECONDS

TOPIC_PATTERN = rf"[{NAME_CHARS}]+"

_IPV4 = r"(?:(?:25[0-5]|2[0-4]\d|1?\d?\d)\.){3}(?:25[0-5]|2[0-4]\d|1?\d?\d)"
_GROUP = "[0-9a-fA-F]{1,4}"


def _ipv6() -> str:
    """Build a regex for IPv6 addresses, including `::` compression and a trailing IPv4 address."""

    def last(at_most: int) -> str:
        """Build a regex for the part of an IPv6 address after `::`, with up to `at_most` 16-bit groups."""
        groups = rf"(?:{_GROUP}:){{0,{at_most - 1}}}{_GROUP}"
        quad = rf"|(?:{_GROUP}:){{0,{at_most - 2}}}{_IPV4}" if at_most >= 2 else ""
        return rf"(?:{groups}{quad})?" if at_most else ""

    whole = rf"(?:{_GROUP}:){{7}}{_GROUP}|(?:{_GROUP}:){{6}}{_IPV4}"
    shortened = [
        (rf"{_GROUP}(?::{_GROUP}){{{before - 1}}}" if before else "") + "::" + last(7 - before)
        for before in range(8)
    ]
    return "|".join([whole, *shortened])


_PORT = r"(?:6553[0-5]|655[0-2]\d|65[0-4]\d\d|6[0-4]\d{3}|[0-5]?\d{1,4})"
# A RocketMQ client cannot decode a message whose port is out of range (docs/rocketmq/store.md 1.2).
_HOST = rf"\A(?:{_IPV4}|\[(?:{_ipv6()})\]):{_PORT}\z"


@dataclass(frozen=True)
class AcceptRules:
    """The store state and put options that validating a row depends on.

    Attributes:
        now_ms: When the messages are accepted.
        topics: Existing topics, whose names need no per-row check.
        compress_over: Compress bodies of at least this many bytes with `codec`. None disables compression.
        needs_sharding_key: Whether each row needs a sharding key or a queue id.
        queues_are_selected: Whether a Python selector has chosen the queues. Its errors are in `selector_problem`.
        topic_violations: The error for each topic that accepts no messages.
        queues_by_topic: The larger of the read and write queue counts, for each topic with a queue_id out of range.
        multi_tag_topics: Existing topics whose filter type is MULTI_TAG.
        new_are_multi_tag: Whether auto-created topics get that filter type.
        has_begun: Whether an earlier run appended part of this input. Requests to cancel a timed message then stay valid,
            even if that message has become due.
        is_whole: Whether an earlier run appended all of this input, so that repeating the put writes nothing.
        body_schemas: The schemas that bodies must fit, by topic. None disables the check.
        delays_from_birth: Whether delays count from each row's `born_timestamp` instead of from the put.
    """

    settings: Settings
    now_ms: int
    topics: Collection[str] = ()
    compress_over: int | None = None
    codec: Codec = Codec.zlib
    needs_sharding_key: bool = False
    queues_are_selected: bool = False
    topic_violations: Mapping[str, str] | None = None
    queues_by_topic: Mapping[str, int] | None = None
    multi_tag_topics: Collection[str] = ()
    new_are_multi_tag: bool = False
    has_begun: bool = False
    is_whole: bool = False
    body_schemas: Mapping[str, SchemaHistory] | None = None
    delays_from_birth: bool = False
    priorities: PriorityRules = field(default_factory=PriorityRules)


def violations_of(source: MessageInput, rules: AcceptRules, properties_bytes: Column) -> list[Column]:
    """Return one error-message column per validation rule that applies to the input, in reporting order."""
    has = source.columns.__contains__
    violations = [F.col("problem")] if source.has_problems else []
    if rules.queues_are_selected:
        violations.append(F.col("selector_problem"))
    violations.append(F.col("value_problem"))
    violations += _topic_violations(rules)
    # A topic may have gained or lost its priorities since a put was completed.
    if rules.priorities.concern(source.columns) and not rules.is_whole:
        violations.append(F.col("priority_problem"))
    violations += _body_violations(source, rules)
    violations += _property_violations(source)
    if source.given_format in ("parquet", "delta"):
        violations += _text_violations(source)
    if has("born_timestamp"):
        violations.append(time_range_violation("born_timestamp"))
    # Earlier releases accepted seconds, and repeating a completed put must still succeed.
    if not rules.is_whole:
        violations += _seconds_violations(source)
    if may_divert(source):
        violations += diversion_violations(source, rules.settings, rules.has_begun, rules.is_whole)
    if has("batch"):
        violations.append(
            F.when(
                F.col("batch").isNotNull() & F.col("topic").startswith(RETRY_PREFIX),
                F.format_string(
                    "a batch cannot be sent to the retry topic %s; put its messages individually", "topic"
                ),
            )
        )
    if has("queue_id"):
        violations += _queue_violations(rules)
    if rules.needs_sharding_key:
        missing = F.col("shard").isNull() if has("sharding_key") else F.lit(True)
        if has("queue_id"):
            missing = missing & F.col("queue_id").isNull()
        violations.append(F.when(missing, F.lit("sharding_key is missing; the selector hash needs one")))
    if has("born_host"):
        is_wrong = F.col("born_host").isNotNull() & ~F.col("born_host").rlike(_HOST)
        violations.append(
            F.when(
                is_wrong,
                F.format_string(
                    "born_host is %s; expected ip:port or [ipv6]:port", quoted(F.col("born_host"))
                ),
            )
        )
    if has("sys_flag"):
        violations += _sys_flag_violations()
    violations.append(
        F.when(
            properties_bytes > LONGEST,
            F.format_string(f"properties are %d bytes; the limit is {LONGEST}", properties_bytes),
        )
    )
    violations += _size_violations(source, rules.settings)
    return violations


def _seconds_violations(source: MessageInput) -> list[Column]:
    """Reject epoch seconds. Read as milliseconds they fall in 1970, so a scheduled message would be due at once."""
    times: dict[str, Column] = {
        name: F.col(name) for name in ("born_timestamp", "deliver_at_ms") if name in source.columns
    }
    if "properties_raw" in source.columns and may_divert(source):
        times["TIMER_DELIVER_MS"] = raw_property("TIMER_DELIVER_MS").try_cast("long")
    return [
        F.when(
            time.between(EPOCH_SECONDS[0], EPOCH_SECONDS[-1]),
            F.format_string(
                f"{name} is %d, which looks like epoch seconds; expected milliseconds or an ISO time", time
            ),
        )
        for name, time in times.items()
    ]


def _size_violations(source: MessageInput, settings: Settings) -> list[Column]:
    size, fits = F.col("size_bytes"), settings.segment_bytes - BLANK_BYTES
    limits = [(settings.max_record_bytes, "maxMessageSize plus 65,536", F.lit(True))]
    limits.append((fits, "mappedFileSizeCommitLog minus 8", F.lit(True)))
    if may_divert(source):
        is_parked = F.col("parked_topic").isNotNull()
        with_headroom = (
            f"mappedFileSizeCommitLog minus 8, and minus {DELIVERY_HEADROOM_BYTES} reserved for delivery"
        )
        limits.append((fits - DELIVERY_HEADROOM_BYTES, with_headroom, is_parked))
    return [
        F.when(
            holds & (size > most),
            F.format_string(f"record is %d bytes; the limit is {most} ({limit})", size),
        )
        for most, limit, holds in sorted(limits, key=lambda limit: limit[0])
    ]


def _topic_violations(rules: AcceptRules) -> list[Column]:
    topic = F.col("topic")
    is_long_kind = topic.startswith(RETRY_PREFIX) | topic.startswith(DEAD_LETTER_PREFIX)
    # A valid name is ASCII, so its length in bytes equals its length in characters.
    at_most = F.when(is_long_kind, RETRY_TOPIC_CHARS).otherwise(TOPIC_CHARS)
    violation = F.coalesce(
        F.when(
            F.coalesce(F.trim(topic), F.lit("")) == "", F.lit("topic is missing; add it, or pass --topic")
        ),
        F.when(
            ~topic.rlike(rf"\A{TOPIC_PATTERN}\z"),
            F.format_string(
                "topic %s has a character other than letters, digits and %%|-_ (U+%04X); rename it with --map-topic",
                quoted(topic),
                F.ascii(F.regexp_extract(topic, f"[^{NAME_CHARS}]", 0)),
            ),
        ),
        F.when(
            F.octet_length(topic) > at_most,
            F.format_string(
                'topic "%s…" has %d bytes; the limit is %d',
                F.left(topic, F.lit(40)),
                F.octet_length(topic),
                at_most,
            ),
        ),
        F.when(
            topic.isin(*sorted(SEND_FORBIDDEN)),
            F.format_string(SYSTEM_TOPIC, topic),
        ),
    )
    valid_names = [name for name in rules.topics if _is_valid_name(name)]
    violations = [F.when(number_of(valid_names, topic) < 0, violation)]
    for name, message in (rules.topic_violations or {}).items():
        violations.append(F.when(topic == name, F.lit(message)))
    return violations


def _is_valid_name(topic: str) -> bool:
    """Return whether a topic name certainly passes the name checks, so that its rows can skip them."""
    return (
        re.fullmatch(TOPIC_PATTERN, topic, re.ASCII) is not None
        and len(topic) <= TOPIC_CHARS
        and topic not in SEND_FORBIDDEN
    )


def _body_violations(source: MessageInput, rules: AcceptRules) -> list[Column]:
    has = source.columns.__contains__
    violations = []
    if has("body_base64"):
        encoded = F.col("body_base64").isNotNull()
        if has("body"):
            both = encoded & F.col("body").isNotNull()
            violations.append(F.when(both, F.lit("body and body_base64 are both given; use only one")))
        undecoded = F.try_to_binary(F.col("body_base64").cast("string"), F.lit("base64")).isNull()
        violations.append(F.when(encoded & undecoded, F.lit("body_base64 is not base64")))
    at_most = rules.settings.max_message_bytes
    advice = 'write "" for an empty body' if source.given_format == "csv" else "it may be empty, but not null"
    if source.is_kafka:
        advice = "the record is a tombstone, so pass --tombstones skip or --tombstones empty"
    violations.append(F.when(F.col("plain_body").isNull(), F.lit(f"body is missing; {advice}")))
    violations.append(
        F.when(
            F.octet_length("plain_body") > at_most,
            F.format_string(
                f"body is %d bytes; the limit is {at_most} (maxMessageSize)", F.octet_length("plain_body")
            ),
        )
    )
    return violations


def _property_violations(source: MessageInput) -> list[Column]:
    has = source.columns.__contains__
    violations = []
    if has("properties"):
        violations += _map_violations()
        if has("unique_key"):
            inside = F.col("properties")["UNIQ_KEY"]
            differs = F.coalesce(inside != F.col("unique_key"), F.lit(False))
            violations.append(F.when(differs, F.lit("unique_key and the property UNIQ_KEY differ; give one")))
    for name in ("tags", "keys", "unique_key", "cancel_unique_key"):
        if has(name):
            violations.append(
                F.when(
                    F.col(name).contains("\x02"),
                    F.lit(SEPARATOR_IN_VALUE % name),
                )
            )
    if has("properties_raw"):
        others = [
            F.col(name).isNotNull() for name in ("tags", "keys", "properties", "unique_key") if has(name)
        ]
        if others:
            any_other = others[0]
            for other in others[1:]:
                any_other = any_other | other
            violations.append(
                F.when(
                    F.col("properties_raw").isNotNull() & any_other,
                    F.lit(
                        "properties_raw cannot be combined with tags, keys, properties or unique_key; include them in it"
                    ),
                )
            )
    return violations


def _map_violations() -> list[Column]:
    """Check the map `properties` as joined text, because Spark interprets a lambda for each entry."""
    names, delimited = F.map_keys("properties"), _delimited_properties()
    reserved = F.array(*[F.lit(name) for name in RESERVED_PROPERTIES])
    has_separator = F.array_join(names, "").rlike("[\x01\x02]") | F.array_join(
        F.map_values("properties"), ""
    ).contains("\x02")
    return [
        F.when(
            F.arrays_overlap(names, reserved),
            F.format_string(
                "property %s is reserved; use its own column, such as tags or keys, or use properties_raw",
                F.array_join(F.array_intersect(names, reserved), ", "),
            ),
        ),
        F.when(has_separator, F.lit(SEPARATOR_IN_PROPERTY)),
        F.when((F.size(names) > 0) & delimited.rlike("\x02 *+\x02"), F.lit(BLANK_PROPERTY)),
    ]


def _delimited_properties() -> Column:
    """Join the names and values of `properties`, with 0x02 around each. A null value counts as empty."""
    names, values = (F.array_join(each("properties"), "\x02", "") for each in (F.map_keys, F.map_values))
    end = F.lit("\x02")
    return F.concat(end, names, end, values, end)


def _text_violations(source: MessageInput) -> list[Column]:
    """Check that strings stored as properties are valid UTF-8, which Parquet and Delta readers do not verify."""
    names = ("tags", "keys", "unique_key", "properties_raw", "cancel_unique_key", "producer_group")
    violations = [
        F.when(~F.is_valid_utf8(name), F.lit(f"{name} has bytes that are not UTF-8"))
        for name in names
        if name in source.columns
    ]
    if "properties" in source.columns:
        is_wrong = ~F.is_valid_utf8(_delimited_properties())
        violations.append(F.when(is_wrong, F.lit("properties has bytes that are not UTF-8")))
    return violations


def _queue_violations(rules: AcceptRules) -> list[Column]:
    queue_id, topic = F.col("queue_id"), F.col("topic")
    violations = [F.when(queue_id < 0, F.format_string("queue_id is %d; expected 0 or more", queue_id))]
    for name, queues in (rules.queues_by_topic or {}).items():
        too_large = (topic == name) & (queue_id >= queues)
        violations.append(
            F.when(
                too_large,
                F.format_string(f"queue_id is %d; topic %s has queues 0 to {queues - 1}", queue_id, topic),
            )
        )
    return violations


def _sys_flag_violations() -> list[Column]:
    flag = F.col("sys_flag")
    return [
        F.when(
            flag.bitwiseAND(TRANSACTION_BITS) != 0,
            F.lit(
                "sys_flag has transaction bits (0xC), which only the store sets; use the transaction column"
            ),
        ),
        F.when(
            flag.bitwiseAND(INNER_BATCH) != 0,
            F.lit("sys_flag has the inner batch bit (0x80); use the batch column instead"),
        ),
        F.when(is_redacted(), F.lit("sys_flag marks the message as erased or expired; leave such rows out")),
        F.when(
            (flag < 0) | (flag.bitwiseAND(COMPRESSION_BITS) > ZLIB),
            F.format_string("sys_flag is %d; its compression type (0x700) must be 0 to 3", flag),
        ),
    ]
