"""Redeliver the messages that an imported broker's POP consumers received but never acknowledged.

For POP, a broker advances the group's offset on delivery and logs a checkpoint (`ck`), then each acknowledgement (`ack`,
`bAck`). These reach the revive topic through the timer. Once a checkpoint's invisible time has passed, its unacknowledged
messages are appended to the group's POP retry topic (docs/rocketmq/delay-retry-transaction.md 6).
"""

from collections.abc import Mapping
from functools import partial, reduce
from operator import or_
from typing import TypedDict

import pyarrow as pa
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.claims import unclaimed
from commitlake.pipelines.storage.log.copies import MAX_COPIES_PER_APPEND, copies_of, plan_copies
from commitlake.pipelines.storage.log.park import parked_rows
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_make_topics
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue, is_imported
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, REVIVE_GROUP, REVIVE_PREFIX, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import LONGEST, property_value, without
from commitlake.pipelines.storage.rocketmq.queue_slots import has_queue_slot
from commitlake.pipelines.storage.rocketmq.record import property_pair, with_host_bits
from commitlake.pipelines.storage.store.log_offsets import Queue, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS

REVIVE = "revive"
# The JSON body of checkpoints and acknowledgements.
_BODY = (
    "t string, q int, c string, pt long, "  # topic, queue id, consumer group, pop time
    "it long, so long, n byte, d array<int>, "  # checkpoint: invisible time, start offset, message count, offset deltas
    "bm int, sp boolean, "  # checkpoint: bitmap of acknowledged messages, whether the attempt is not counted
    "ao long, aol array<long>"  # acknowledgement: one offset, or several
)
_MESSAGE = ["topic", "queue_id", "queue_offset"]


class ReviveStep(TypedDict):
    revived: int
    missing: int
    too_large: tuple[tuple[int, int], ...]
    next_due_ms: int | None
    has_more: bool
    processed: dict[tuple[str, str, int], int]


def plan_revive(
    snapshot: Snapshot, now_ms: int, run_id: str, limit: int = MAX_COPIES_PER_APPEND
) -> Plan[ReviveStep]:
    """Plan to redeliver up to `limit` messages that POP consumers did not acknowledge within the visibility timeout.

    The result has `revived`, `missing` (messages that are no longer in the log, and unreadable checkpoints), `too_large`
    (oversized messages), `next_due_ms` (when the next visibility timeout ends) and `has_more`. In the last plan, `processed`
    has the offsets up to which the POP checkpoints have been handled; the caller commits them afterwards.
    """
    result: ReviveStep = {
        "revived": 0, "missing": 0, "too_large": (), "next_due_ms": None, "has_more": False, "processed": {}
    }  # fmt: skip
    unread = unread_revive_ranges(snapshot)
    if not unread:
        return Plan((), result)
    checkpoints = _checkpoints(snapshot, unread)
    is_pending = F.col("revive_ms") > now_ms
    queues = (
        checkpoints.groupBy("topic", "queue_id")
        .agg(
            F.min(F.when(is_pending, F.col("queue_offset"))).alias("pending_offset"),
            F.min(F.when(is_pending, F.col("revive_ms"))).alias("revive_ms"),
            F.count_if(F.col("revive_ms").isNull()).alias("unreadable"),
        )
        .collect()
    )
    writes: tuple[Write, ...] = ()
    if queues:
        held = _with_sources(snapshot, _unacknowledged(snapshot, checkpoints.where(~is_pending)))
        chunk = held.orderBy(F.col("source_offset").isNull(), "order", "source_offset").limit(limit).toArrow()
        chosen = chunk.filter(chunk.column("source_offset").is_valid())
        build = partial(_retry_rows, store_host=snapshot.store.settings.store_host)
        planned = plan_copies(snapshot, chosen, build, now_ms, run_id, leaves_out_too_large=True)
        writes = (*_retry_topic_writes(snapshot, chosen, now_ms), *planned.writes)
        result |= {"revived": planned.rows_by_purpose.get(REVIVE, 0), "too_large": planned.too_large}
        if chosen.num_rows == limit and result["revived"]:
            return Plan(writes, {**result, "has_more": True})
        result["missing"] = chunk.num_rows - chosen.num_rows + sum(row.unreadable for row in queues)
    pending = {(row.topic, row.queue_id): row for row in queues if row.pending_offset is not None}
    for queue, offsets in unread.items():
        end = pending[queue].pending_offset if queue in pending else offsets.stop
        if end > offsets.start:
            result["processed"][REVIVE_GROUP, *queue] = end - 1
    return Plan(
        writes, {**result, "next_due_ms": min((row.revive_ms for row in pending.values()), default=None)}
    )


def unread_revive_ranges(snapshot: Snapshot) -> dict[Queue, range]:
    """Return the offsets still to process in each queue that logs POP receipts and acknowledgements."""
    ends = {
        queue: end
        for queue, end in read_log_offsets(snapshot).next_queue_offsets.items()
        if queue[0].startswith(REVIVE_PREFIX)
    }
    rows = snapshot.rows(CONSUMER_OFFSETS, group=REVIVE_GROUP) if ends else ()
    # Unlike other groups, the revive group commits the last processed offset rather than the next one.
    starts = {(row.topic, row.queue_id): row.next_offset + 1 for row in rows}
    return {queue: offsets for queue, end in ends.items() if (offsets := range(starts.get(queue, 0), end))}


def has_pop_checkpoints(snapshot: Snapshot) -> bool:
    """Return whether POP checkpoints await processing, in a revive queue or still in the timer."""
    if unread_revive_ranges(snapshot):
        return True
    is_for_revive = F.col("real_topic").startswith(REVIVE_PREFIX)
    if parked_rows(snapshot, is_for_revive).isEmpty():  # cheaper than the view
        return False
    pending = ViewReader(snapshot).frame("scheduled_messages")
    return not pending.where(is_for_revive & (F.col("tags") == "ck")).isEmpty()


def _property(name: str) -> Column:
    return property_value(F.col("properties"), name)


def _pop_records(snapshot: Snapshot, condition: Column, *tags: str) -> DataFrame:
    rows = snapshot.read(COMMITLOG).where(condition & _property("TAGS").isin(*tags))
    return rows.select(*_MESSAGE, F.from_json(F.col("body").cast("string"), _BODY).alias("pop"))


def _checkpoints(snapshot: Snapshot, unread: Mapping[Queue, range]) -> DataFrame:
    in_ranges = [
        (F.col("topic") == topic) & (F.col("queue_id") == queue_id) & (F.col("queue_offset") >= offsets.start)
        for (topic, queue_id), offsets in unread.items()
    ]
    rows = _pop_records(snapshot, reduce(or_, in_ranges), "ck")
    return rows.withColumn("revive_ms", F.when(F.col("pop.c").isNotNull(), F.try_add("pop.pt", "pop.it")))


def _unacknowledged(snapshot: Snapshot, checkpoints: DataFrame) -> DataFrame:
    """Return one row per message that a POP consumer received, according to `checkpoints`, but did not acknowledge."""
    names = {"t": "topic", "q": "queue_id", "c": "pop_group", "pt": "pop_ms"}
    receipt = [F.col(f"pop.{field}").alias(name) for field, name in names.items()]
    # Without deltas, the checkpoint's messages have consecutive offsets.
    consecutive = F.transform(F.array_repeat(F.lit(0), F.col("pop.n").cast("int")), lambda _, index: index)
    deltas = F.when(F.size("pop.d") > 0, F.col("pop.d")).otherwise(consecutive)
    popped = (
        checkpoints.select("pop", "revive_ms", F.posexplode(deltas).alias("bit", "delta"))
        .where(F.bit_get(F.coalesce("pop.bm", F.lit(0)), F.col("bit") % 32) == 0)
        .select(
            *receipt,
            F.try_add("pop.so", "delta").alias("queue_offset"),
            F.col("revive_ms").alias("order"),
            F.coalesce("pop.sp", F.lit(False)).alias("is_suspended"),
        )
    )
    # An acknowledgement is due a second after its checkpoint, so it may still be in the timer.
    in_timer = (F.col("topic") == TIMER_TOPIC) & _property("REAL_TOPIC").startswith(REVIVE_PREFIX)
    acks = _pop_records(snapshot, F.col("topic").startswith(REVIVE_PREFIX) | in_timer, "ack", "bAck").select(
        *receipt, F.explode(F.coalesce("pop.aol", F.array("pop.ao"))).alias("queue_offset")
    )
    # A broker appends a checkpoint again if reviving it failed.
    return popped.join(acks, acks.columns, "left_anti").dropDuplicates(acks.columns)


def _with_sources(snapshot: Snapshot, held: DataFrame) -> DataFrame:
    """Locate unacknowledged messages in the log, choose their retry topic, and drop those already redelivered.

    `source_offset` is null for a message that is no longer in the log.
    """
    log, topic = snapshot.read(COMMITLOG), F.col("topic")
    sources = log.where(has_queue_slot() & ~in_deleted_queue(snapshot)).select(
        *_MESSAGE, F.col("physical_offset").alias("source_offset"), _property("UNIQ_KEY").alias("unique_key")
    )
    separator = "+" if snapshot.store.settings["enableRetryTopicV2"] else "_"
    pop_retry_topic = F.concat(F.lit(RETRY_PREFIX), "pop_group", F.lit(separator), topic)
    located = held.join(sources, _MESSAGE, "left").withColumns(
        {
            "retry_topic": F.when(topic.startswith(RETRY_PREFIX), topic).otherwise(pop_retry_topic),
            "claim": F.format_string(f"{REVIVE}:%s#%d", "pop_group", "pop_ms"),
        }
    )
    # A broker persists the revive group's offset only periodically, so its log may have retries beyond that offset.
    by_broker = log.where(topic.startswith(RETRY_PREFIX) & is_imported()).select(
        topic.alias("revived_topic"),
        _property("UNIQ_KEY").alias("revived_key"),
        F.col("store_timestamp").alias("revived_ms"),
    )
    is_revived = (
        (F.translate("revived_topic", "+", "_") == F.translate("retry_topic", "+", "_"))
        & (F.col("revived_key") == F.col("unique_key"))
        & (F.col("revived_ms") >= F.col("order"))
    )
    rank = F.row_number().over(Window.partitionBy("source_offset").orderBy("claim"))
    return unclaimed(snapshot, located.join(by_broker, is_revived, "left_anti")).select(
        "source_offset",
        rank.alias("rank"),
        "order",
        "claim",
        "retry_topic",
        "pop_group",
        "pop_ms",
        "is_suspended",
    )


def _retry_rows(rows: DataFrame, store_host: str) -> DataFrame:
    """Build the log rows that redeliver unacknowledged POP messages, with the fields that a broker would set."""
    first_pop = F.coalesce(_property("1ST_POP_TIME"), F.col("pop_ms").cast("string"))
    annotated = F.concat(
        without(F.col("properties"), "1ST_POP_TIME", "ORIGIN_GROUP"),
        property_pair("1ST_POP_TIME", first_pop),
        property_pair("ORIGIN_GROUP", F.col("pop_group")),
    )
    attempts = F.when(~F.col("is_suspended"), F.try_add("reconsume_times", F.lit(1)))
    return copies_of(
        rows.withColumn("purpose", F.lit(REVIVE)),
        {
            "topic": F.col("retry_topic"),
            "queue_id": F.lit(0),
            "properties": F.when(F.octet_length(annotated) <= LONGEST, annotated).otherwise(
                F.col("properties")
            ),
            "reconsume_times": F.coalesce(attempts, "reconsume_times"),
            "born_host": F.lit(store_host),
            "store_host": F.lit(store_host),
            "sys_flag": with_host_bits(F.col("sys_flag"), F.lit(store_host), store_host.startswith("[")),
        },
    )


def _retry_topic_writes(snapshot: Snapshot, chosen: pa.Table, now_ms: int) -> tuple[Write, ...]:
    """Return the writes that create missing retry topics and start their groups at offset 0, as a broker does."""
    readers = chosen.group_by(["pop_group", "retry_topic"]).aggregate([]).to_pylist()
    topics = [TopicConfig(reader["retry_topic"], 1, 1) for reader in readers]
    offsets = {(reader["pop_group"], reader["retry_topic"], 0): 0 for reader in readers}
    return (
        *plan_make_topics(snapshot, topics).writes,
        *plan_advance_offsets(snapshot, offsets, now_ms).writes,
    )
