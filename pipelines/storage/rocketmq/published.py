"""The property by which a store recognizes a published message when it comes back from a broker.

Its value is a list of words, to which each `publish` adds:

- Two marks of the replay or relay, so that it does not send the archived copy again.
- A resend word, if the message goes to its own topic again, so that upsert targets do not take the copy for news.
- `#OFFSET.HASH.ORIGIN.HASH.BORN.UPSTREAM_ID.CHECK`, so that an erasure covers the copy. The first two fields name the
  log record that was sent. The next four lead to the message's other records, because the sent one may have expired or
  been lost in a restore or failover by then.

Consumers may copy the property to new messages. The last two words therefore hold only with the same body or unique key.
"""

import hashlib

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.imported import is_from_broker
from commitlake.pipelines.storage.rocketmq.message_ids import message_id
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import (
    NAME_END,
    PROPERTY_END,
    property_value,
    stored_property,
)
from commitlake.pipelines.storage.rocketmq.upstream import upstream_message_id

PUBLISHED_BY = "COMMITLAKE_PUBLISHED_BY"
RECORD_PREFIX = "#"
# The unique keys that this store and RocketMQ's clients generate. Their hashes reveal nothing about a person.
GENERATED_KEY = r"\A[0-9A-F]{32,56}\z"


def digest(*parts: object) -> str:
    """Return a short, stable name for a combination of values."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


def resend_word(log_id: str) -> Column:
    """Return the word with which the log with this `shared_log_id` sends a row to its own topic."""
    return F.concat(F.lit(f"{digest(log_id)}."), F.hex("body_crc"))


def record_name() -> Column:
    """Name a log row. The name is the same on every replica, and reveals nothing of the content."""
    identity = F.hex(F.xxhash64("store_timestamp", "append_id"))
    return F.concat(F.lit(RECORD_PREFIX), F.hex("physical_offset"), F.lit("."), identity)


def origin_name() -> Column:
    """Name a log row and the store's re-appends of it alike, in the form of a `record_name`."""
    return F.concat(F.lit(RECORD_PREFIX), _origin())


@per_application
def _origin() -> Column:
    """Return the offset of a row's origin, and a hash that tells it from another log's message at that offset."""
    # A batch member's first key is its own. The last is the batch's.
    entries = F.concat(F.lit(PROPERTY_END), "properties")
    key = F.regexp_extract(entries, f"{PROPERTY_END}UNIQ_KEY{NAME_END}([^{PROPERTY_END}]*)", 1)
    # Erasures keep the name. A key that a user chose may identify a person, so it contributes only eight bits.
    kept = F.when(key.rlike(GENERATED_KEY), key).otherwise(F.hex(F.xxhash64(key).bitwiseAND(0xFF)))
    offset = F.coalesce("origin_offset", "physical_offset")
    return F.concat(F.hex(offset), F.lit("."), F.hex(F.xxhash64("born_timestamp", kept)))


def source_word(unique_key: Column) -> Column:
    """Return the word that describes a log row which is sent with this unique key."""
    failed = F.coalesce(stored_property("ORIGIN_MESSAGE_ID"), stored_property("DLQ_ORIGIN_MESSAGE_ID"))
    first_id = F.coalesce(
        F.when(_is_failed(), F.regexp_substr(failed, F.lit(GENERATED_KEY))),
        upstream_message_id(),
        message_id(),
    )
    upstream_id = F.when(is_from_broker(), first_id).otherwise("")
    fields = F.concat_ws(".", record_name(), _origin(), F.col("born_timestamp").cast("string"), upstream_id)
    return F.concat(fields, key_check(unique_key))


def offset_in_name(name: Column) -> Column:
    """Return the physical offset in a `record_name` or `origin_name`, or null for other text."""
    return F.conv(F.regexp_extract(name, rf"\A{RECORD_PREFIX}(\w{{1,15}})\.", 1), 16, 10).try_cast("long")


def key_check(unique_key: Column) -> Column:
    """Return the end of the word that names the sent record."""
    return F.concat(F.lit("."), F.hex(F.crc32(F.coalesce(unique_key, F.lit("")).cast("binary"))))


def published_words() -> Column:
    """Return the words of a log row's PUBLISHED_BY, or null if it has none."""
    return F.split(property_value(F.col("properties"), PUBLISHED_BY), " ")


def source_records() -> Column:
    """Describe each record from which a log row was published, or return null if it was not.

    Each is a struct of `record_name`, `origin_name`, `born_timestamp` and `upstream_id`, the id under which a broker
    first stored the message.
    """

    def parsed(word: Column) -> Column:
        fields = F.split(word, r"\.")
        origin = F.concat(F.lit(RECORD_PREFIX), F.get(fields, 2), F.lit("."), F.get(fields, 3))
        return F.struct(
            F.substring_index(word, ".", 2).alias("record_name"),
            origin.alias("origin_name"),
            F.get(fields, 4).alias("born_timestamp"),
            F.when(F.get(fields, 5) != "", F.get(fields, 5)).alias("upstream_id"),
        )

    check = key_check(property_value(F.col("properties"), "UNIQ_KEY"))
    words = F.filter(published_words(), lambda word: word.startswith(RECORD_PREFIX) & word.endswith(check))
    return F.transform(words, parsed)


def has_failed_in(topic: Column) -> Column:
    """Match the log rows that are retries or dead letters of a message of `topic`, in any namespace. Never null."""
    properties = F.col("properties")
    name = F.coalesce(
        property_value(properties, "RETRY_TOPIC"), property_value(properties, "DLQ_ORIGIN_TOPIC")
    )
    is_named = (
        (name == topic)
        | name.endswith(F.concat(F.lit("%"), topic))
        | (name.startswith(RETRY_PREFIX) & name.endswith(topic))  # a POP consumer's retry topic
    )
    return F.coalesce(F.when(_is_failed(), is_named), F.lit(False))


def _is_failed() -> Column:
    return F.col("topic").startswith(DEAD_LETTER_PREFIX) | F.col("topic").startswith(RETRY_PREFIX)
