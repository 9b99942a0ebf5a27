"""Derive consume queue and key index entries from commit log rows, without reading message bodies."""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.log.park import level_delay_ms
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, ROLLED_BACK, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value, stored_property
from commitlake.pipelines.storage.rocketmq.record import java_hash
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.times import clamp_time
from commitlake.pipelines.storage.rocketmq.upstream import upstream_message_id
from commitlake.schemas import CONSUME_QUEUE, MESSAGE_INDEX


@per_application
def has_queue_entry() -> Column:
    """Whether a log row gets a queue entry. Prepared and rolled-back rows do not (docs/rocketmq/store.md 3.1)."""
    return _transaction().isin(PLAIN, COMMITTED)


@per_application
def is_indexed() -> Column:
    """Whether a log row's keys are indexed. Only rolled-back rows are excluded (docs/rocketmq/store.md 3.1)."""
    return _transaction() != ROLLED_BACK


def consume_queue_entries(log: DataFrame, delay_levels_ms: Sequence[int]) -> DataFrame:
    """Return the `consume_queue` rows for `log`, preserving its order."""
    # A separate column, so that Spark parses the properties only once.
    tagged = log.where(has_queue_entry()).withColumn("tags", stored_property("TAGS"))
    return tagged.select(*_queue_columns(tuple(delay_levels_ms)))


@per_application
def _queue_columns(delay_levels_ms: tuple[int, ...]) -> list[Column]:
    code = tags_code(F.col("tags"), delay_levels_ms).alias("tags_code")
    return [code if name == "tags_code" else F.col(name) for name in CONSUME_QUEUE.names]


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
    return _index_entries(log, with_upstream_id=True).select(*_index_columns())


def numbered_index_entries(log: DataFrame) -> DataFrame:
    """Return a broker's index entries with `key_number`, the order in which it indexes the keys of a message."""
    return _index_entries(log, with_upstream_id=False).select(*_index_columns(), "key_number")


def _index_entries(log: DataFrame, with_upstream_id: bool) -> DataFrame:
    keys, is_key, hashed, code = _key_columns(with_upstream_id)
    entries = log.where(is_indexed()).select("*", keys).where(is_key)
    # Separate columns, so that Spark evaluates each only once.
    return entries.withColumn("hashed", hashed).withColumn("code", code)


@per_application
def _key_columns(with_upstream_id: bool) -> tuple[Column, Column, Column, Column]:
    more_keys = [F.when(has_content(), upstream_message_id())] if with_upstream_id else []
    keys = F.concat_ws(
        " ", F.coalesce(stored_property("UNIQ_KEY"), F.lit("")), stored_property("KEYS"), *more_keys
    )
    return (
        # Plain posexplode adds a filter on empty arrays, which parses the properties a second time.
        F.posexplode_outer(F.split(keys, " ")).alias("key_number", "key"),
        F.col("key") != "",
        F.concat("topic", F.lit("#"), "key"),
        java_hash(F.col("hashed")),
    )


@per_application
def _index_columns() -> list[Column]:
    hashed = key_hash(F.col("code")).alias("key_hash")
    return [hashed if name == "key_hash" else F.col(name) for name in MESSAGE_INDEX.names]


def key_hash(code: Column) -> Column:
    """Return the index hash for the Java hash code of "topic#key": its absolute value, or 0 for Integer.MIN_VALUE."""
    return F.when(code == -(2**31), 0).otherwise(F.abs(code))


def _transaction() -> Column:
    return F.col("sys_flag").bitwiseAND(TRANSACTION_BITS)
