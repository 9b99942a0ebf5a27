"""Prepare log rows for sending: strip the properties that would make a broker act on them again, and prevent loops."""

import hashlib

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.park import LEVEL_LIST, TIME_OF_DAY
from commitlake.pipelines.storage.rocketmq.message_ids import message_id
from commitlake.pipelines.storage.rocketmq.properties import property_value, without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.upstream import is_archived
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# Lists the replays and relays that a message has passed through, so that none of them sends its archived copy again.
PUBLISHED_BY = "COMMITLAKE_PUBLISHED_BY"

STRIPPED = (
    # Describe one broker's record. The receiving broker sets its own.
    *("CLUSTER", "WAIT", "MIN_OFFSET", "MAX_OFFSET", "__CRC32#", "DUP_INFO", "INNER_NUM", "INNER_BASE"),
    "INNER_MULTI_QUEUE_OFFSET",
    # Delays and timers.
    *("DELAY", "REAL_TOPIC", "REAL_QID", LEVEL_LIST, TIME_OF_DAY, "__STARTDELIVERTIME"),
    *("TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TIMER_DELAY_LEVEL", "TIMER_OUT_MS"),
    *("TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS", "TIMER_ROLL_TIMES", "TIMER_DEL_UNIQKEY"),
    # Transactions.
    *("TRAN_MSG", "PGROUP", "__transactionId__", "TRANSACTION_CHECK_TIMES", "TRAN_PREPARED_QUEUE_OFFSET"),
    "CHECK_IMMUNITY_TIME_IN_SECONDS",
    # Retries.
    *("RETRY_TOPIC", "ORIGIN_MESSAGE_ID", "RECONSUME_TIME", "MAX_RECONSUME_TIMES", "CONSUME_START_TIME"),
    *("POP_CK", "POP_CK_OFFSET", "1ST_POP_TIME", "DLQ_ORIGIN_TOPIC", "DLQ_ORIGIN_MESSAGE_ID"),
)
# Names the light (MQTT) queues to which a broker also dispatches a message.
LIGHT_QUEUES = "INNER_MULTI_DISPATCH"
_STRIPPED_FROM_MEMBERS = frozenset(name.encode() for name in (*STRIPPED, LIGHT_QUEUES))


def digest(*parts: object) -> str:
    """Return a short, stable name for a combination of options."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


def publisher_mark(snapshot: Snapshot, *names: str | None) -> str:
    """Return the word by which one replay or relay of this store appears in PUBLISHED_BY."""
    return digest(snapshot.table_id(COMMITLOG), *names)


def is_echo(published_by: Column, mark: str) -> Column:
    """Match the archived copies of messages that this publisher has sent."""
    return is_archived() & F.coalesce(published_by.contains(mark), F.lit(False))


def stripped(properties: bytes) -> bytes:
    """Strip the properties of an inner batch's member. The broker that stored the batch ignored its LIGHT_QUEUES."""
    pairs = filter(None, properties.decode(errors="replace").encode().split(b"\x02"))
    return b"".join(
        pair + b"\x02" for pair in pairs if pair.partition(b"\x01")[0] not in _STRIPPED_FROM_MEMBERS
    )


def outgoing_rows(log: DataFrame, target: Column, sequence: Column, mark: str, is_copy: Column) -> DataFrame:
    """Project log rows with a `lane` onto the columns that `send_messages` takes.

    Args:
        sequence: The number under which a topic's progress is recorded: the queue id or the lane.
        is_copy: Whether a row may have reached its LIGHT_QUEUES before. If so, it keeps them only in its own topic.
    """
    properties = F.col("properties")
    is_redirected = is_copy & (target != F.col("topic")) & properties.contains(LIGHT_QUEUES)
    log = log.withColumn(
        "properties", F.when(is_redirected, without(properties, LIGHT_QUEUES)).otherwise(properties)
    )
    # Consumers deduplicate by the unique key, so a repeated send must not get a new one from the broker.
    key = F.when(property_value(properties, "UNIQ_KEY").isNull(), property_pair("UNIQ_KEY", message_id()))
    marks = property_pair(
        PUBLISHED_BY, F.concat_ws(" ", property_value(properties, PUBLISHED_BY), F.lit(mark))
    )
    return log.select(
        "topic",
        sequence.alias("sequence"),
        "queue_id",
        "lane",
        target.alias("target"),
        *("physical_offset", "queue_offset", "store_timestamp", "flag", "sys_flag", "body"),
        F.concat_ws("", without(properties, *STRIPPED, PUBLISHED_BY), key, marks)
        .cast("binary")
        .alias("properties"),
    )
