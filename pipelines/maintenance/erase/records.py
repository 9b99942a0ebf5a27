"""Overwrite the content of log rows at equal length, so that offsets, message ids and broker exports stay valid."""

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, NEEDS_UNWRAPPING
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    OP_TOPIC,
    REVIVE_PREFIX,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import NAME_END, PROPERTY_END, stored_property
from commitlake.pipelines.storage.rocketmq.record import body_crc, is_ipv6
from commitlake.pipelines.storage.rocketmq.redaction import RECORD_CRC, ROCKETMQ_BITS

# A broker or this store needs these to place a record or to know that it is settled. They hold only numbers and the names
# of topics, queues and groups. Every other property is overwritten, including its name.
ROUTING_PROPERTIES = (
    "DELAY", "REAL_TOPIC", "REAL_QID", "RETRY_TOPIC", "TIMER_OUT_MS", "TIMER_ROLL_TIMES", "TRAN_MSG", "PGROUP",
    "TRANSACTION_CHECK_TIMES", "TRAN_PREPARED_QUEUE_OFFSET", "INNER_NUM", "INNER_BASE", "INNER_MULTI_DISPATCH",
    "INNER_MULTI_QUEUE_OFFSET", "DUP_INFO",
)  # fmt: skip

# Marks the rows that a scrub changes.
IS_HIT = "is_hit"


@per_application
def is_bookkeeping() -> Column:
    """Match transaction end markers, cancellations and POP receipts. They hold only offsets, and messages depend on them."""
    topic = F.col("topic")
    target = F.when(topic == TIMER_TOPIC, stored_property("REAL_TOPIC"))
    return topic.isin(OP_TOPIC, CANCELLATION_TOPIC) | F.coalesce(target, topic).startswith(REVIVE_PREFIX)


def masked_properties(properties: Column) -> Column:
    """Replace each entry but the routing properties with as many asterisks as it has bytes.

    RocketMQ ignores an entry without a name separator, so the result decodes as if the others were absent.
    """

    def masked(entry: Column) -> Column:
        name = F.substring_index(entry, NAME_END, 1)
        return (
            F.when(name.isin(*ROUTING_PROPERTIES), entry)
            # The checksum of the old record would confirm a guess of its content. An export computes the new one.
            .when(entry.rlike(rf"\A{RECORD_CRC}[0-9]{{10}}\z"), RECORD_CRC + "0" * 10)
            .otherwise(F.repeat(F.lit("*"), F.octet_length(entry)))
        )

    return F.array_join(F.transform(F.split(properties, PROPERTY_END), masked), PROPERTY_END)


def with_content_removed(rows: DataFrame, mark: int) -> DataFrame:
    """Redact the log rows whose column IS_HIT is true, and drop that column. `mark` is ERASED_MARK or EXPIRED_MARK."""
    return rows.withColumns(_redacted_columns(mark)).drop(IS_HIT)


@per_application
def _redacted_columns(mark: int) -> dict[str, Column]:
    zeros = F.repeat(F.lit("\0"), F.octet_length("body")).cast("binary")
    # A client would try to decompress the zeros, or to split them into the messages of a batch.
    kept_bits = ROCKETMQ_BITS & ~(COMPRESSED | COMPRESSION_BITS | NEEDS_UNWRAPPING)
    redacted = {
        "body": zeros,
        "body_crc": body_crc(zeros),
        "properties": masked_properties(F.col("properties")),
        "sys_flag": F.col("sys_flag").bitwiseAND(kept_bits).bitwiseOR(F.lit(mark)),
        "flag": F.lit(0),
        "born_host": F.when(is_ipv6(F.col("born_host")), "[::]:0").otherwise("0.0.0.0:0"),
    }
    return {name: F.when(F.col(IS_HIT), value).otherwise(F.col(name)) for name, value in redacted.items()}
