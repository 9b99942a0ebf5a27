"""Select the messages of a redrive, find their target topics, and detect those that must not be published again."""

from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.retry.failures import oversized_failures
from commitlake.pipelines.storage.log.park import is_parking_topic
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    DISCARD_TOPIC,
    HALF_TOPIC,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.floors import IMPORT_PREFIX
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import read_view
from commitlake.pipelines.storage.views.read_only_sql import expect_predicate
from commitlake.pipelines.storage.views.retries import (
    GROUP_SQL,
    OVERSIZED_COLUMNS,
    POP_RETRY_TOPICS_SQL,
    original_topic_sql,
)
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, FAILURES, SUBSCRIPTION_GROUPS, TOPICS


def select_messages(
    snapshot: Snapshot, where: str, claim: str, to_topic: str | None, group_only: bool
) -> DataFrame:
    """Return the messages that match a predicate, except those that this redrive appended itself.

    Returns:
        `segment`, `source_offset`, `claim`, `topic`, `queue_id`, `message_id`, `is_parked`, `group` (null unless the row
        is a retry or dead letter), `original_topic` and `target` (null if `group_only` and there is no group).

    Raises:
        BadInput: If `where` is not a predicate over the columns of the view `messages`.
    """
    spark = snapshot.store.spark
    expect_predicate(spark, "--where", where)
    messages = read_view(snapshot, "messages")
    try:
        matched = messages.where(F.expr(where))
    except (AnalysisException, ParseException) as failure:
        raise BadInput(
            f"--where is not a valid predicate over the view messages: {str(failure).splitlines()[0]} "
            f"(columns: {', '.join(messages.columns)})",
            code="INVALID_PREDICATE",
        ) from failure
    if not snapshot.is_empty(FAILURES) and not oversized_failures(snapshot).isEmpty():
        matched = _with_oversized(snapshot, messages, matched, where)
    pop_topics = spark.sql(
        POP_RETRY_TOPICS_SQL,
        consumer_offsets=snapshot.read(CONSUMER_OFFSETS),
        subscription_groups=snapshot.read(SUBSCRIPTION_GROUPS),
        topics=snapshot.read(TOPICS),
    )
    # Two rows per subscription. Evaluated once, because the selection is read several times.
    pop_topics = spark.createDataFrame(pop_topics.toArrow().combine_chunks(), pop_topics.schema)
    topic = F.col("topic")
    is_internal = topic.isin(SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, DISCARD_TOPIC)
    origin = F.coalesce(
        F.expr(original_topic_sql("`group`")), F.when(is_internal, F.col("properties")["REAL_TOPIC"]), topic
    )
    target = F.col("original_topic") if to_topic is None else F.lit(to_topic)
    return (
        matched.where(~F.col("claim").eqNullSafe(claim))
        .join(F.broadcast(pop_topics), topic == F.col("pop_topic"), "left")
        .withColumn("group", F.expr(GROUP_SQL))
        .withColumn("original_topic", origin)
        .select(
            "segment",
            F.col("physical_offset").alias("source_offset"),
            F.lit(claim).alias("claim"),
            "topic",
            "queue_id",
            "message_id",
            (is_parking_topic(topic) & F.col("due_ms").isNotNull()).alias("is_parked"),
            "group",
            "original_topic",
            (F.concat(F.lit(RETRY_PREFIX), "group") if group_only else target).alias("target"),
        )
    )


def _with_oversized(snapshot: Snapshot, messages: DataFrame, matched: DataFrame, where: str) -> DataFrame:
    """Extend a redrive's selection with dead letters that were too large to copy to their dead-letter topic.

    The predicate is evaluated as if they were in that topic. No message is selected twice.
    """
    failures = oversized_failures(snapshot).selectExpr(
        "source_offset AS physical_offset", "`group` AS failed_group", "failed_ms"
    )
    dead = (
        messages.join(F.broadcast(failures), "physical_offset")
        .where("failed_ms >= store_timestamp")
        .selectExpr(*(f"{OVERSIZED_COLUMNS.get(name, name)} AS {name}" for name in messages.columns))
        .where(F.expr(where))
        .dropDuplicates(["physical_offset"])
    )
    return matched.join(dead.select("physical_offset"), "physical_offset", "left_anti").unionByName(dead)


def still_parked(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Return the selected rows that await their due time or transaction. A redrive would deliver them twice."""
    pending = (
        read_view(snapshot, "scheduled_messages")
        .select("physical_offset")
        .unionByName(read_view(snapshot, "half_messages").select("physical_offset"))
    )
    return rows.where("is_parked").join(
        pending.withColumnRenamed("physical_offset", "source_offset"), "source_offset", "left_semi"
    )


def ended_discards(snapshot: Snapshot) -> DataFrame:
    """Find transactional messages that a broker discarded as unanswered although their transaction had ended.

    Returns their physical offset as `source_offset`, and `is_committed` (false for a rollback).

    A broker may discard a half message before it has read the producer's answer (docs/rocketmq/delay-retry-transaction.md
    5.7). The answer leaves a record in the op topic and, if it is a commit, the committed message.
    """
    key, topic = ["unique_key", "born_timestamp"], F.col("topic")
    log = snapshot.read(COMMITLOG).withColumn("unique_key", property_value(F.col("properties"), "UNIQ_KEY"))
    marks = (
        log.where(topic == OP_TOPIC)
        .select(F.explode(F.split(F.col("body").cast("string"), ",")).alias("mark"))
        .select(F.col("mark").try_cast("long").alias("queue_offset"))
    )
    marked = log.where(topic == HALF_TOPIC).join(marks, "queue_offset", "left_semi")
    committed = log.where(F.col("sys_flag").bitwiseAND(TRANSACTION_BITS) == COMMITTED)
    ends = marked.select(*key, F.lit(False).alias("is_committed")).union(committed.select(*key, F.lit(True)))
    return (
        log.where((topic == DISCARD_TOPIC) & F.col("append_id").startswith(IMPORT_PREFIX))
        .select(*key, F.col("physical_offset").alias("source_offset"))
        .join(ends, key)
        .groupBy("source_offset")
        .agg(F.bool_or("is_committed").alias("is_committed"))
    )
