"""Turn each input row into the message to store, or into the reason why it is invalid.

The rules follow RocketMQ (docs/rocketmq/store.md 1.8–1.12, 7.3, 7.4; consume-filter-ha.md 1.2–1.4).
"""

from collections.abc import Collection, Hashable
from dataclasses import replace
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method, with_first_of
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.messaging.inputs.message_values import with_typed_columns
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce.divert import may_divert, with_diversion
from commitlake.pipelines.messaging.produce.notices import with_notices
from commitlake.pipelines.messaging.produce.priorities import with_priority_columns, with_priority_queues
from commitlake.pipelines.messaging.produce.violations import AcceptRules, violations_of
from commitlake.pipelines.storage.body_schemas.decoding import with_body_error
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR
from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.rocketmq.compression import SYS_FLAG_BITS, compressed
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, MULTI_TAGS
from commitlake.pipelines.storage.rocketmq.limits import DISCARDED_BY
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, DISCARD_TOPIC, RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.record import (
    UNIQUE_KEY_HEX_DIGITS,
    UNIQUE_KEY_PROPERTY_BYTES,
    property_pair,
    property_pair_bytes,
    property_pairs,
    size_bytes,
    with_host_bits,
)
from commitlake.pipelines.storage.views.bodies import decompressed_body

TRANSACTION_ID = "__transactionId__"


def accepted(
    rows: DataFrame, source: MessageInput, rules: AcceptRules, clock: Column | None = None
) -> DataFrame:
    """Validate input rows, and compute the body, properties and size with which each message will be stored.

    Adds `stored_body`, `stored_properties` (without a generated UNIQ_KEY), `makes_key` (whether one will be generated),
    `stored_sys_flag`, `stored_born_host`, `size_bytes`, `wire_bytes`, `notices` and `reason` (null if the row is valid).
    Depending on the input's columns, it also adds `shard` and the columns of `with_diversion`. `size_bytes` assumes a
    one-digit REAL_QID. A row for a topic with priorities gets its `queue_id`. `clock` replaces the `now_ms` of the rules.
    """
    messages = rows if source.is_staged else rows.transform(with_typed_columns, source)
    messages = with_priority_columns(messages, source.columns, rules.priorities)
    plain_body, stored, sizes = _stored_columns(source, rules)
    messages = split_method(messages).withColumn("plain_body", plain_body).withColumns(stored)
    if may_divert(source):
        now_ms = rules.now_ms if clock is None else clock
        messages = messages.transform(
            with_diversion, source, rules.settings, now_ms, rules.has_begun, rules.delays_from_birth
        )
        messages = messages.withColumns(_after_diversion(source))
    messages, violations = messages.withColumns(sizes), _violations(source, rules)
    messages = split_method(with_first_of(messages, "reason", violations))
    messages = with_priority_queues(messages, source.columns, rules.priorities, rules.settings)
    return _with_schema_violations(with_notices(messages, source, rules.priorities), source.columns, rules)


def without_clock(source: MessageInput, rules: AcceptRules) -> Hashable:
    """Identify the kind of input and the rules, which rarely change between the puts of a session."""
    lasting = replace(rules, now_ms=0, topics=sorted(rules.topics), body_schemas=None)
    return (
        source.columns,
        may_divert(source),
        source.given_format,
        source.is_kafka,
        source.is_staged,
        repr(lasting),
    )


@per_application_by(without_clock)
def _violations(source: MessageInput, rules: AcceptRules) -> list[Column]:
    return violations_of(source, rules, _properties_bytes(source))


@per_application_by(without_clock)
def _stored_columns(
    source: MessageInput, rules: AcceptRules
) -> tuple[Column, dict[str, Column], dict[str, Column]]:
    """Build the uncompressed body, the columns to store and the sizes. Each refers to those before it."""
    has = source.columns.__contains__
    settings = rules.settings
    sys_flag = F.coalesce(F.col("sys_flag"), F.lit(0)) if has("sys_flag") else F.lit(0)
    born_host = F.coalesce(F.col("born_host"), F.lit(settings.store_host)) if has("born_host") else None
    stored_body, flag_bits = F.col("plain_body"), F.lit(0)
    if rules.compress_over is not None:
        compresses = (F.length("plain_body") >= rules.compress_over) & (sys_flag.bitwiseAND(COMPRESSED) == 0)
        if has("batch"):
            compresses = compresses & F.col("batch").isNull()  # a batch is never compressed
        stored_body = F.when(compresses, compressed(F.col("plain_body"), rules.codec)).otherwise(
            F.col("plain_body")
        )
        flag_bits = F.when(compresses, F.lit(COMPRESSED | SYS_FLAG_BITS[rules.codec])).otherwise(0)
    flag_bits = flag_bits.bitwiseOR(_multi_tag_bit(rules))
    store_ipv6 = settings.store_host.startswith("[")
    stored_born_host = born_host if born_host is not None else F.lit(settings.store_host)
    stored = {
        "stored_body": stored_body,
        "stored_properties": _stored_properties(source),
        "makes_key": _makes_key(source),
        "stored_sys_flag": with_host_bits(sys_flag.bitwiseOR(flag_bits), stored_born_host, store_ipv6),
        "stored_born_host": stored_born_host,
    }
    topic = F.coalesce(*["parked_topic"] * may_divert(source), "topic", F.lit(""))
    body_bytes, properties_bytes = (
        F.coalesce(F.octet_length("stored_body"), F.lit(0)),
        _properties_bytes(source),
    )
    sizes = {
        "size_bytes": size_bytes(topic, body_bytes, properties_bytes, born_host, store_ipv6),
        "wire_bytes": (body_bytes + properties_bytes).cast("int"),
    }
    return given_body(source.columns), stored, sizes


@per_application_by(lambda source: (source.columns, may_divert(source)))
def _properties_bytes(source: MessageInput) -> Column:
    added_bytes = F.when(F.col("makes_key"), F.lit(UNIQUE_KEY_PROPERTY_BYTES)).otherwise(0)
    if may_divert(source):
        added_bytes = added_bytes + _diverting_bytes()
    return _stored_properties_bytes(source) + added_bytes


def _with_schema_violations(messages: DataFrame, columns: Collection[str], rules: AcceptRules) -> DataFrame:
    """Set `reason` for otherwise valid rows whose body does not fit their topic's schema, if the put checks bodies."""
    if not rules.body_schemas or rules.is_whole:
        return messages
    payload = F.col("plain_body")
    if "sys_flag" in columns:  # the producer may have compressed the body already
        payload = decompressed_body(payload, rules.settings["maxUnpackedBytes"])
    checked = with_body_error(messages.withColumn("payload", payload), rules.body_schemas, rules.now_ms)
    violation = F.concat(F.lit("body does not fit the schema of topic "), "topic", F.lit(": "), BODY_ERROR)
    if "cancel_unique_key" in columns:  # a request to cancel a timed message never reaches its topic
        violation = F.when(F.col("cancel_unique_key").isNull(), violation)
    return checked.withColumn("reason", F.coalesce("reason", violation)).drop("payload", BODY_ERROR)


def _multi_tag_bit(rules: AcceptRules) -> Column:
    """Return the flag bit that RocketMQ sets if the topic's filter type is MULTI_TAG (docs/rocketmq/store.md 1.6)."""
    topic, bit = F.col("topic"), F.lit(0)
    if rules.multi_tag_topics:
        bit = F.when(topic.isin(*rules.multi_tag_topics), F.lit(MULTI_TAGS)).otherwise(bit)
    if rules.new_are_multi_tag:
        # Retry and dead-letter topics do not inherit from the template topic TBW102.
        is_new = (
            ~topic.isin(*rules.topics)
            & ~topic.startswith(RETRY_PREFIX)
            & ~topic.startswith(DEAD_LETTER_PREFIX)
        )
        bit = F.when(is_new, F.lit(MULTI_TAGS)).otherwise(bit)
    return bit


def given_body(columns: Collection[str]) -> Column:
    """Return the body as bytes, from whichever of `body` and `body_base64` are among the input's `columns`."""
    texts = []
    if "body" in columns:
        texts.append(F.col("body").cast("binary"))
    if "body_base64" in columns:
        texts.append(F.try_to_binary(F.col("body_base64").cast("string"), F.lit("base64")))
    if "cancel_unique_key" in columns:  # a cancellation needs no body
        texts.append(F.when(F.col("cancel_unique_key").isNotNull(), F.lit(b"")))
    return F.coalesce(*texts)


def _given_key(source: MessageInput) -> Column | None:
    keys = []
    if "unique_key" in source.columns:
        keys.append(F.when(F.col("unique_key") != "", F.col("unique_key")))
    if "properties" in source.columns:
        keys.append(F.col("properties")["UNIQ_KEY"])
    return F.coalesce(*keys) if keys else None


def _makes_key(source: MessageInput) -> Column:
    """Test whether the put generates the unique key, which it does if the row has neither a key nor `properties_raw`."""
    given = _given_key(source)
    makes = F.lit(True) if given is None else given.isNull()
    if "properties_raw" in source.columns:
        makes = makes & F.col("properties_raw").isNull()
    return makes


@per_application_by(lambda source: source.columns)
def _after_diversion(source: MessageInput) -> dict[str, Column]:
    """Build `transaction_key`, and redirect a half message that the gateway has discarded, so that no checker gets it."""
    columns = {"transaction_key": own_unique_key(source)}
    if {"properties_raw", "transaction"} <= set(source.columns):
        is_discarded = F.col("is_half") & property_value(F.col("properties_raw"), DISCARDED_BY).isNotNull()
        columns["parked_topic"] = F.when(is_discarded, DISCARD_TOPIC).otherwise(F.col("parked_topic"))
        columns["due_at_ms"] = F.when(~is_discarded, F.col("due_at_ms"))
    return columns


def own_unique_key(source: MessageInput) -> Column:
    """Return the producer's own unique key, which is also a transactional message's transaction id; null if none."""
    keys = []
    given = _given_key(source)
    if given is not None:
        keys.append(given)
    if "properties_raw" in source.columns:
        keys.append(property_value(F.col("properties_raw"), "UNIQ_KEY"))
    return F.coalesce(*keys) if keys else F.lit(None).cast("string")


def _diverting_bytes() -> Column:
    """Compute the size in bytes of the properties that a put adds to a scheduled or transactional message.

    One of them is the target queue id as text. It is not known yet, so it is counted as one digit.
    """
    key_bytes = F.when(F.col("makes_key"), F.lit(UNIQUE_KEY_HEX_DIGITS)).otherwise(
        F.octet_length("transaction_key")
    )
    transaction = F.when(
        F.col("is_half") & (key_bytes > 0), key_bytes + len(f"{TRANSACTION_ID}\x01\x02")
    ).otherwise(0)
    queue = F.when(F.col("parked_topic").isNotNull(), F.lit(len("REAL_QID\x010\x02"))).otherwise(0)
    return F.octet_length("diverting_pairs") + transaction + queue


def final_properties(source: MessageInput, unique_key: Column) -> Column:
    """Build the properties string that the log stores.

    Requires the columns of `accepted`, and `chosen_queue_id`, the queue in the message's real topic.

    Args:
        unique_key: The generated key, used if the row has none.
    """
    makes_key = F.col("makes_key")
    made = F.when(makes_key, property_pair("UNIQ_KEY", unique_key)).otherwise(F.lit(""))
    stored = F.concat("stored_properties", made)
    if not may_divert(source):
        return F.when(makes_key, stored).otherwise(F.col("stored_properties"))
    queue = F.when(
        F.col("parked_topic").isNotNull(), property_pair("REAL_QID", F.col("chosen_queue_id").cast("string"))
    ).otherwise(F.lit(""))
    key = F.when(makes_key, unique_key).otherwise(F.col("transaction_key"))
    transaction = F.when(
        F.col("is_half"), property_pair(TRANSACTION_ID, F.coalesce(key, F.lit("")))
    ).otherwise(F.lit(""))
    return F.concat(stored, "diverting_pairs", queue, transaction)


def _stored_properties(source: MessageInput) -> Column:
    parts = [
        _own_properties() if text is None else property_pair(name, text)
        for name, text in _given_properties(source).items()
    ]
    built = F.concat(*parts) if parts else F.lit("")
    if "properties_raw" not in source.columns:
        return built
    raw = F.col("properties_raw")
    if "priority" in source.columns:  # in front, because the last pair may lack its separator
        raw = F.concat(property_pair(PRIORITY, F.col("added_priority")), raw)
    return F.coalesce(raw, built)


def _stored_properties_bytes(source: MessageInput) -> Column:
    """Return the size of a message's serialized properties, if possible without the cost of building the string."""
    if may_divert(source) or "properties_raw" in source.columns:
        return F.octet_length("stored_properties")
    lengths = [
        F.octet_length(_own_properties()) if text is None else property_pair_bytes(name, text)
        for name, text in _given_properties(source).items()
    ]
    return reduce(Column.__add__, lengths, F.lit(0))


def _given_properties(source: MessageInput) -> dict[str, Column | None]:
    """Map the names of the message properties that the input supplies, such as TAGS, to their columns, in stored order.

    The entry `properties` has the value None. It only marks where the user-defined properties go in that order.
    """
    given: dict[str, Column | None] = {}
    if "tags" in source.columns:
        given["TAGS"] = F.col("tags")
    if "keys" in source.columns:
        given["KEYS"] = F.col("keys")
    if "properties" in source.columns:
        given["properties"] = None
    if "priority" in source.columns:
        given[PRIORITY] = F.col("added_priority")
    if (key := _given_key(source)) is not None:
        given["UNIQ_KEY"] = key
    return given


def _own_properties() -> Column:
    return property_pairs(F.col("properties"), lambda name, value: (name != "UNIQ_KEY") & (value != ""))
