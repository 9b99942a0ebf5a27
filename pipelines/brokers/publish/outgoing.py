"""Prepare log rows for sending: strip the properties that would make a broker act on them again, and prevent loops."""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.remoting.access import Access
from commitlake.pipelines.storage.log.park import LEVEL_LIST, TIME_OF_DAY
from commitlake.pipelines.storage.log.priority import PRIORITY, lowest_priority
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.message_ids import message_id
from commitlake.pipelines.storage.rocketmq.properties import (
    NAME_END,
    PROPERTY_END,
    optional_pair,
    property_value,
    stored_property,
    without,
)
from commitlake.pipelines.storage.rocketmq.published import (
    PUBLISHED_BY,
    digest,
    has_failed_in,
    resend_word,
    source_word,
)
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.upstream import is_archived
from commitlake.pipelines.storage.store.log_id import shared_log_id
from commitlake.pipelines.storage.store.snapshot import Snapshot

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
_STRIPPED_FROM_MEMBERS = frozenset(name.encode() for name in (*STRIPPED, LIGHT_QUEUES, PUBLISHED_BY))


def cluster_name(access: Access) -> tuple[object, ...]:
    """Return the options that identify a target cluster."""
    return sorted(access.name_servers), access.namespace, access.namespace_v2


@dataclass(frozen=True)
class PublisherMarks:
    """The words by which one replay or relay appears in PUBLISHED_BY.

    Attributes:
        of_store: Holds for this log and its replicas, even if the cluster's address changes.
        of_cluster: Holds for this address, even for another log.
    """

    log_id: str
    of_store: str
    of_cluster: str

    @classmethod
    def of(cls, snapshot: Snapshot, access: Access, *names: str | None) -> PublisherMarks:
        log_id = shared_log_id(snapshot)
        return cls(log_id, digest(log_id, *names), digest(cluster_name(access), *names))

    def is_echo(self, properties: Column) -> Column:
        """Match the archived copies of messages that this publisher has sent."""
        return is_archived() & (properties.contains(self.of_store) | properties.contains(self.of_cluster))


def member_properties(own: bytes, of_batch: bytes) -> bytes:
    """Prepare the properties of an inner batch's member. The broker that stored the batch ignored its LIGHT_QUEUES."""
    pairs = [pair for pair in _pairs(own) if pair[0] not in _STRIPPED_FROM_MEMBERS]
    if words := dict(_pairs(of_batch)).get(PUBLISHED_BY.encode()):
        check = zlib.crc32(dict(pairs).get(b"UNIQ_KEY", b""))  # as `key_check` computes it
        pairs.append((PUBLISHED_BY.encode(), b"%s.%X" % (words.rpartition(b".")[0], check)))
    return b"".join(b"%s\x01%s\x02" % pair for pair in pairs)


def _pairs(properties: bytes) -> list[tuple[bytes, bytes]]:
    entries = (
        each.partition(b"\x01") for each in properties.decode(errors="replace").encode().split(b"\x02")
    )
    return [(name, value) for name, _, value in entries if name and value]


def outgoing_rows(
    snapshot: Snapshot,
    log: DataFrame,
    target: Column,
    sequence: Column,
    marks: PublisherMarks,
    is_copy: Column,
) -> DataFrame:
    """Project log rows with a `lane` onto the columns that `send_messages` takes.

    Args:
        sequence: The number under which a topic's progress is recorded: a lane, or a lane of one queue.
        is_copy: Whether a row may have reached its LIGHT_QUEUES before. If so, it keeps them only in its own topic.
    """
    properties = F.col("properties")
    is_redirected = is_copy & (target != F.col("topic")) & properties.contains(LIGHT_QUEUES)
    log = log.withColumn(
        "properties", F.when(is_redirected, without(properties, LIGHT_QUEUES)).otherwise(properties)
    )
    log = log.withColumn("own_key", property_value(properties, "UNIQ_KEY"))
    # Consumers deduplicate by the unique key, so a repeated send must not get a new one from the broker.
    key = F.when(F.col("own_key").isNull(), property_pair("UNIQ_KEY", message_id()))
    words = F.concat_ws(
        " ",
        property_value(properties, PUBLISHED_BY),
        F.lit(f"{marks.of_store} {marks.of_cluster}"),
        F.when((target == F.col("topic")) | has_failed_in(target), resend_word(marks.log_id)),
        source_word(F.coalesce("own_key", message_id())),
    )
    published_by = F.concat(F.lit(PUBLISHED_BY + NAME_END), words, F.lit(PROPERTY_END))
    return log.select(
        "topic",
        sequence.alias("sequence"),
        "queue_id",
        "lane",
        target.alias("target"),
        *("physical_offset", "queue_offset", "store_timestamp", "flag", "sys_flag", "body"),
        F.concat_ws(
            "",
            without(properties, *STRIPPED, PUBLISHED_BY),
            key,
            *_missing_priority(snapshot, target),
            published_by,
        )
        .cast("binary")
        .alias("properties"),
    )


def _missing_priority(snapshot: Snapshot, target: Column) -> Iterator[Column]:
    """Yield the priority property for the rows that have a level without it, if any topic has priorities.

    A broker would leave such a row in the queue of its lane, which may be any level. A row has the level of its queue. If it
    only returns to a topic with priorities, as a dead letter does, it has the lowest.
    """
    lowest = {
        name: lowest_priority(max(config.write_queue_nums, 1), snapshot.store.settings)
        for name, config in read_topics(snapshot).items()
        if config.has_priorities
    }
    if lowest:
        of_target = F.try_element_at(
            F.create_map(*[F.lit(part) for pair in lowest.items() for part in pair]), target
        )
        level = F.when(F.col("topic").isin(*lowest), F.col("queue_id")).otherwise(of_target)
        yield F.when(stored_property(PRIORITY).isNull(), optional_pair(PRIORITY, level.cast("string")))
