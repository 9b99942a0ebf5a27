"""Per-client status of a consumer group: filters, offsets, lease holders and blocked orderly queues."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.reading.query.holds import GroupState, stopped_groups
from commitlake.pipelines.reading.query.skipped import count_skipped
from commitlake.pipelines.storage.encodings.retry_positions import IS_CLIENT_SQL, SURVEYED_QUEUES_SQL
from commitlake.pipelines.storage.encodings.waits import ATTEMPTS_SQL
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.new_subscriptions import new_subscriptions
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.store.leases import queue_holders
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.fronts import (
    CLIENTS_SQL,
    ERASED_IN_QUEUES_SQL,
    LAG_SQL,
    UNREAD_RETRIES_SQL,
)
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.topics import QUEUE_ENDS
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import CONSUMER_OFFSETS, IN_FLIGHT, KEY_POSITIONS, SUBSCRIPTIONS
from commitlake.schemas.table import columns

_HOLDERS = columns(
    ("client_id", "string", "the client in broadcasting mode"),
    ("topic", "string", "topic"),
    ("queue_id", "int", "queue of the topic"),
    ("holder", "string", "the consumer that has leased the queue"),
)
_UNSTARTED = columns(
    ("group", "string", "consumer group"),
    ("client_id", "string", "the client in broadcasting mode"),
    ("topic", "string", "topic"),
    ("queue_id", "int", "queue of the topic"),
    ("starts_at_end", "boolean", "whether the group's first run skips the existing messages"),
)


def consumer_status(snapshot: Snapshot, group: str, now_ms: int | None = None) -> DataFrame:
    """Return one row per queue and client of a group, with its filter, offset and lag.

    `client_id` is empty in clustering mode, and `generation` increases with each offset reset. `waits_at` (a queue
    offset), `tries` and `due_time` describe the message that blocks a queue, and are otherwise null. `holder`
    names the consumer whose lease on the queue is valid at `now_ms`, by default now. The group's `state` is `active`,
    `paused` or `held`, and `held_until` is the end of its hold. For a queue without an offset, `next_offset` is where the
    group would start it, and `generation` and `committed_time` are null. `skipped` counts by reason the messages that the
    whole group has passed without a call. With `fair_by`, `next_offset` is the first unfinished message, and `lag`
    leaves out the finished messages after it.
    """
    queue = ["topic", "queue_id"]
    # Read before the log, so that a running group's offsets are not beyond the queues' ends.
    positions = snapshot.read(KEY_POSITIONS, group=group)
    offsets = snapshot.read(CONSUMER_OFFSETS).where(F.col("group") == group)
    reader = ViewReader(snapshot, {CONSUMER_OFFSETS.name: offsets, KEY_POSITIONS.name: positions})
    ends = reader.evaluate(QUEUE_ENDS)
    erased, surveyed, retries, clients = (
        reader.evaluate(View("lag", "A part of the group's lag.", text))
        for text in (ERASED_IN_QUEUES_SQL, SURVEYED_QUEUES_SQL, UNREAD_RETRIES_SQL, CLIENTS_SQL)
    )
    unstarted = frame_of(snapshot.store.spark, _queues_without_offset(snapshot, group), _UNSTARTED)
    subscriptions = snapshot.read(SUBSCRIPTIONS).where(F.col("group") == group)
    # A batch fails as a whole, so the queue is blocked at its first message.
    waiting = (
        snapshot.read(IN_FLIGHT)
        .where(F.col("group") == group)
        .groupBy(*queue)
        .agg(
            F.min("queue_offset").alias("waits_at"),
            F.min_by(F.expr(ATTEMPTS_SQL), "queue_offset").cast("int").alias("tries"),
            F.min_by("due_ms", "queue_offset").alias("due_ms"),
        )
    )
    # The group's filter does not apply to retries (docs/rocketmq/consume-filter-ha.md 2.1).
    is_retry = F.col("topic") == retry_topic(group)
    now_ms = system_time_ms() if now_ms is None else now_ms
    leased = queue_holders(snapshot, group, now_ms)
    state = stopped_groups(snapshot, now_ms).get(group, GroupState())
    holders = frame_of(snapshot.store.spark, [(*key, name) for key, name in leased.items()], _HOLDERS)
    skipped = [F.lit(value) for name, *entry in count_skipped(snapshot) if name == group for value in entry]
    return (
        clients.where(IS_CLIENT_SQL)
        .unionByName(unstarted, allowMissingColumns=True)
        .join(ends, queue, "left")
        .withColumn("next_offset", F.expr("coalesce(next_offset, IF(starts_at_end, max_offset, min_offset))"))
        .join(surveyed.drop("lowest_offset", "behind").toDF(*queue, "surveyed_to"), queue, "left")
        .join(retries.toDF(*queue, "unread_surveyed"), queue, "left")
        .withColumns(
            {
                "committed": F.col("next_offset"),
                "next_offset": F.coalesce("surveyed_to", "front", "next_offset"),
            }
        )
        # As in `consumer_progress`, for a group that is ahead of dispatch.
        .withColumn("max_offset", F.expr("IF(next_offset > max_offset, log_offset, max_offset)"))
        .join(subscriptions.select("topic", "expression_type", "expression"), "topic", "left")
        .join(waiting, queue, "left")
        .join(erased.toDF(*queue, "erased"), queue, "left")
        .join(holders, ["client_id", *queue], "left")
        .withColumn("held_until_ms", F.lit(state.held_until_ms).cast("long"))
        .select(
            "group",
            "client_id",
            *queue,
            F.when(is_retry, "TAG").otherwise(F.col("expression_type")).alias("expression_type"),
            F.when(is_retry, "*").otherwise(F.col("expression")).alias("expression"),
            F.col("committed").alias("next_offset"),
            "max_offset",
            F.when(F.col("max_offset").isNotNull(), F.expr(LAG_SQL)).otherwise(0).alias("lag"),
            "generation",
            F.expr(timestamp_sql("committed_timestamp")).alias("committed_time"),
            "waits_at",
            "tries",
            F.expr(timestamp_sql("due_ms")).alias("due_time"),
            "holder",
            F.lit(state.name).alias("state"),
            F.expr(timestamp_sql("held_until_ms")).alias("held_until"),
            F.create_map(*skipped).cast("map<string, long>").alias("skipped"),
        )
        .orderBy("client_id", *queue)
    )


def _queues_without_offset(snapshot: Snapshot, group: str) -> list[tuple[str, str, str, int, bool]]:
    """List rows of _UNSTARTED: the queues of new subscriptions, queues added to a topic, and unread retry queues."""
    config, topics, retries = read_groups(snapshot).get(group), read_topics(snapshot), retry_topic(group)
    known = {(row.client_id, row.topic, row.queue_id) for row in snapshot.rows(CONSUMER_OFFSETS, group=group)}
    new = {("", topic) for name, topic in new_subscriptions(snapshot) if name == group}
    skips = config is not None and not config.consume_from_min_enable
    readers = new | {(client, topic) for client, topic, _ in known if topic != retries}
    queues = {
        (client, topic, queue_id)
        for client, topic in readers
        for queue_id in range(topics[topic].read_queue_nums if topic in topics else 0)
    }
    # Other queues appear only while they have messages.
    log = read_unverified_log_offsets(snapshot)
    queues |= {
        (client, *queue)
        for queue, end in log.next_queue_offsets.items()
        for client, topic in (*readers, ("", retries))
        if topic == queue[0] and end > log.min_queue_offsets.get(queue, 0)
    }
    return [(group, *each, skips and each[:2] in new) for each in sorted(queues - known)]
