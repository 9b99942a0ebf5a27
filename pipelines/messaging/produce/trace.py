r"""Encode RocketMQ trace messages for sends and consumption (docs/rocketmq/consume-filter-ha.md 1.6).

The body of a trace message is a sequence of records, and its KEYS are the traced message's id and keys. A record is a type
followed by fields, separated by U+0001 and terminated by U+0002, in the order of RocketMQ 5.3's TraceDataEncoder. Missing
fields are written as `null`, as in Java, because RocketMQ's decoder fails on an empty last field.

A record identifies the message by its UNIQ_KEY, falling back to its offset message id.
"""

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.ascii_case import upper_md5
from commitlake.pipelines.storage.rocketmq.names import DEFAULT_PRODUCER, TRACE_TOPIC

# The default region of RocketMQ clients.
REGION = "DefaultRegion"

# Ordinals of RocketMQ's MessageType.
NORMAL_MSG, TRANS_MSG_HALF, DELAY_MSG = 0, 1, 3
# RocketMQ's ConsumeReturnType. The ordinal is the contextCode of a SubAfter record.
RETURN_TYPES = ("SUCCESS", "TIME_OUT", "EXCEPTION", "RETURNNULL", "FAILED")


def traces_of_sends(messages: DataFrame) -> DataFrame:
    """Build a RocketMQ send trace (record type Pub) for each row of the `messages` view, as `topic`, `body`, `keys`."""
    named = F.col("properties")
    message_type = (
        F.when(named["DELAY"].isNotNull(), DELAY_MSG)
        .when(F.coalesce(named["TRAN_MSG"], F.lit("")) == "true", TRANS_MSG_HALF)
        .otherwise(NORMAL_MSG)
    )
    record = _record(
        F.lit("Pub"),
        F.col("store_timestamp"),  # deterministic if the put is repeated
        F.lit(REGION),
        F.coalesce(named["PGROUP"], F.lit(DEFAULT_PRODUCER)),
        F.coalesce(named["REAL_TOPIC"], "topic"),
        _msg_id(),
        F.col("tags"),
        named["KEYS"],
        F.col("store_host"),
        F.length("body"),
        F.lit(0),  # costTime is unknown, because messages are appended in bulk
        message_type,
        F.col("message_id"),
        F.lit(True),
    )
    return _trace_messages(messages, record)


def traces_of_consumption(messages: DataFrame, group: str, call: str) -> DataFrame:
    """Build a RocketMQ trace message per consumed message, recording the start and the outcome of its listener call.

    Args:
        messages: Rows of the `messages` view plus their call's `start_ms`, `cost_ms` and `return_type`, which is one of
            RETURN_TYPES or null for SUCCESS.
        call: Identifies the listener invocation. It is hashed with the message id to form the request id.
    """
    request_id = upper_md5(F.concat(F.lit(call), F.col("message_id")))
    return_type = F.coalesce("return_type", F.lit("SUCCESS"))
    code = F.array_position(F.array(*[F.lit(name) for name in RETURN_TYPES]), return_type) - 1
    before = _record(
        F.lit("SubBefore"),
        F.col("start_ms"),
        F.lit(REGION),
        F.lit(group),
        request_id,
        _msg_id(),
        F.col("reconsume_times"),
        F.col("properties")["KEYS"],
    )
    after = _record(
        F.lit("SubAfter"),
        request_id,
        _msg_id(),
        F.col("cost_ms"),
        return_type == "SUCCESS",
        F.col("properties")["KEYS"],
        code,
        F.col("start_ms") + F.col("cost_ms"),
        F.lit(group),
    )
    return _trace_messages(messages, F.concat(before, after))


def _trace_messages(messages: DataFrame, body: Column) -> DataFrame:
    words = F.array_distinct(F.concat(F.array(_msg_id()), F.col("keys")))
    return messages.select(
        F.lit(TRACE_TOPIC).alias("topic"), body.alias("body"), F.array_join(words, " ").alias("keys")
    )


def _msg_id() -> Column:
    return F.coalesce("unique_key", "message_id")


def _record(*fields: Column) -> Column:
    texts = [F.coalesce(field.cast("string"), F.lit("null")) for field in fields]
    return F.concat(F.concat_ws("\x01", *texts), F.lit("\x02"))
