"""Derive consume queue and key index entries from commit log rows, without reading message bodies."""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.park import level_delay_ms
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, ROLLED_BACK, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.hashing import java_hash
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.times import clamp_time
from commitlake.pipelines.storage.rocketmq.upstream import upstream_message_id
from commitlake.schemas import CONSUME_QUEUE, MESSAGE_INDEX


def has_queue_entry() -> Column:
    """Whether a log row gets a queue entry. Prepared and rolled-back rows do not (docs/rocketmq/store.md 3.1)."""
    return _transaction().isin(PLAIN, COMMITTED)


def is_indexed() -> Column:
    """Whether a log row's keys are indexed. Only rolled-back rows are excluded (docs/rocketmq/store.md 3.1)."""
    return _transaction() != ROLLED_BACK


def consume_queue_entries(log: DataFrame, delay_levels_ms: Sequence[int]) -> DataFrame:
    """Return the `consume_queue` rows for `log`, preserving its order."""
    entries = (
        log.where(has_queue_entry())
        # A separate column, so that Spark parses the properties only once.
        .withColumn("tags", property_value(F.col("properties"), "TAGS"))
        .withColumn("tags_code", tags_code(F.col("tags"), delay_levels_ms))
    )
    return entries.select(*CONSUME_QUEUE.names)


def tags_code(tags: Column, delay_levels_ms: Sequence[int]) -> Column:
    """Return RocketMQ's tagsCode: the tag hash, 0 without a tag, or the due time in ms of a level-delayed row."""
    tags_hash = F.coalesce(java_hash(tags), F.lit(0)).cast("long")
    return F.coalesce(F.when(F.col("topic") == SCHEDULE_TOPIC, _delivery_time(delay_levels_ms)), tags_hash)


def _delivery_time(delay_levels_ms: Sequence[int]) -> Column:
    """Return the due time in ms of a schedule topic row, or NULL if its DELAY property is not positive.

    Rows without a stored `due_ms` are due at their store time plus the level's delay.
    """
    level = property_value(F.col("properties"), "DELAY").try_cast("int")
    delay = level_delay_ms(level, delay_levels_ms)
    # Test the level rather than the delay, because least() in level_delay_ms ignores NULL.
    return F.when(level > 0, F.coalesce("due_ms", clamp_time(F.col("store_timestamp")) + delay))


def message_index_entries(log: DataFrame) -> DataFrame:
    """Return the `message_index` rows for `log`: one for the UNIQ_KEY, per word of KEYS and for an upstream id.

    Duplicate keys are kept, as in a broker's index (docs/rocketmq/store.md 5.2).
    """
    return numbered_index_entries(log, F.when(has_content(), upstream_message_id())).select(
        *MESSAGE_INDEX.names
    )


def numbered_index_entries(log: DataFrame, *more_keys: Column) -> DataFrame:
    """Return index entries with `key_number`, the order in which a broker indexes the keys of a message."""
    properties = F.col("properties")
    unique_key = F.coalesce(property_value(properties, "UNIQ_KEY"), F.lit(""))
    keys = F.concat_ws(" ", unique_key, property_value(properties, "KEYS"), *more_keys)
    return (
        log.where(is_indexed())
        .withColumn("keys", F.split(keys, " "))
        # Plain posexplode adds a filter on empty arrays, which parses the properties a second time.
        .select("*", F.posexplode_outer("keys").alias("key_number", "key"))
        .where(F.col("key") != "")
        .withColumn("hashed", F.concat("topic", F.lit("#"), "key"))
        .withColumn("code", java_hash(F.col("hashed")))
        .withColumn("key_hash", key_hash(F.col("code")))
        .select(*MESSAGE_INDEX.names, "key_number")
    )


def key_hash(code: Column) -> Column:
    """Return the index hash for the Java hash code of "topic#key": its absolute value, or 0 for Integer.MIN_VALUE."""
    return F.when(code == -(2**31), 0).otherwise(F.abs(code))


def _transaction() -> Column:
    return F.col("sys_flag").bitwiseAND(TRANSACTION_BITS)
