"""Match the rows of a redrive's predicate, and find their groups and target topics."""

import re
from dataclasses import dataclass
from functools import cached_property

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.delta_file_lists import row_count
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.messaging.retry.failures import oversized_failures
from commitlake.pipelines.messaging.retry.redrive import GROUP_SEPARATOR, claim_without_group
from commitlake.pipelines.reading.query.cancelled import pop_retry_topics
from commitlake.pipelines.storage.log.backlog import FEW_COPIES
from commitlake.pipelines.storage.log.park import is_parking_topic
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import MARKED_OFFSETS_SQL, has_imports, is_imported
from commitlake.pipelines.storage.rocketmq.message_ids import message_id_sql
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    DEAD_LETTER_PREFIX,
    DISCARD_TOPIC,
    HALF_TOPIC,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import messages_of
from commitlake.pipelines.storage.views.read_only_sql import (
    expect_predicate,
    is_predicate_over,
    matching_rows,
)
from commitlake.pipelines.storage.views.retries import (
    GROUP_SQL,
    OVERSIZED_COLUMNS,
    original_topic_sql,
)
from commitlake.schemas import COMMITLOG, FAILURES

# The properties as stored. Looking up the few that route a message is much faster than building the view's map.
_STORED = "_commitlake_properties"
_ROUTING_PROPERTIES = ("RETRY_TOPIC", "DLQ_ORIGIN_TOPIC", "INSTANCE_ID", "REAL_TOPIC", "REAL_QID", "UNIQ_KEY")
_OVERSIZED_COLUMNS = {
    **OVERSIZED_COLUMNS,
    _STORED: f"concat('RETRY_TOPIC', chr(1), topic, chr(2), {_STORED})",  # the message's own entry wins
}


@dataclass(frozen=True)
class Routing:
    """The options of `redrive` that choose the messages' targets. At most one is set."""

    to_topic: str | None = None
    all_groups: bool = False
    group_only: bool = False

    @property
    def prefers_group(self) -> bool:
        """Whether a message that a group has failed on goes to that group's retry topic."""
        return self.to_topic is None and not self.all_groups

    def target(self) -> Column:
        """Choose a row's target from its `group` and `original_topic`. Null if `group_only` and it has no group."""
        if self.to_topic is not None:
            return F.lit(self.to_topic)
        if self.all_groups:
            return F.col("original_topic")
        retry_topic = F.concat(F.lit(RETRY_PREFIX), "group")
        return retry_topic if self.group_only else F.coalesce(retry_topic, "original_topic")


@dataclass(frozen=True)
class RedriveSource:
    """The log's rows as a redrive sees them.

    Attributes:
        claim: `redrive:ID`. The rows that this redrive has appended are left out, unless they have failed in place.
        has_own_id: Whether the user chose the redrive id, so that redrives with other ids do not count.
    """

    snapshot: Snapshot
    claim: str
    routing: Routing
    has_own_id: bool

    @cached_property
    def messages(self) -> DataFrame:
        return messages_of(self.snapshot, self.snapshot.read(COMMITLOG), _STORED)

    def matching(self, where: str) -> DataFrame:
        """Return the `described` rows that match a predicate.

        Raises:
            BadInput: If `where` is not a predicate over the columns of the view `messages` and `error`.
        """
        snapshot, messages = self.snapshot, self.messages
        expect_predicate(snapshot.store.spark, "--where", where)
        searched = messages if is_predicate_over(messages, where) else _with_errors(snapshot, messages)
        matched = matching_rows(searched, "--where", where, "the view messages").drop("error")
        if oversized := _count_oversized(snapshot):
            dead = _matching_oversized(snapshot, messages, where, oversized)
            matched = matched.unionByName(dead, allowMissingColumns=True)
        # Failures compress so well that Spark would broadcast millions of them.
        if oversized > FEW_COPIES or (searched is not messages and not _has_few_failures(snapshot)):
            matched = in_bulk(matched)
        return self.described(matched)

    def described(self, rows: DataFrame) -> DataFrame:
        """Reduce rows of `messages` to the columns that route them. Cancellations and transaction markers are left out.

        Args:
            rows: They may have `failed_group`, which has dropped the record or keeps it as an oversized dead letter.

        Returns:
            `source_offset`, `claim`, `topic`, `queue_id`, `store_host`, `is_parked`, `is_dead` (a dead letter, a dropped
            message or a discarded transaction), `group` (null unless the row is a group's retry or failure),
            `original_topic` and `target`. To find the original, also `has_lineage`, `origin_offset` (never null),
            `unique_key`, `body_crc` and `real_queue_id` (its queue, if a property names it). `once_per_topic` and
            `once_per_group` say which redrives with other ids count.
        """
        topic, properties, routing = F.col("topic"), F.col("properties"), self.routing
        failed_group = F.col("failed_group") if "failed_group" in rows.columns else F.lit(None).cast("string")
        is_internal = topic.isin(SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, DISCARD_TOPIC)
        origin = F.coalesce(
            F.expr(original_topic_sql("`group`")), F.when(is_internal, properties["REAL_TOPIC"]), topic
        )
        # A retry that waited for its backoff is in the schedule topic.
        waited_for = F.when(
            is_internal & properties["REAL_TOPIC"].startswith(RETRY_PREFIX), properties["REAL_TOPIC"]
        )
        group = F.coalesce(
            failed_group, F.expr(GROUP_SQL), F.substring(waited_for, len(RETRY_PREFIX) + 1, INT_MAX)
        )
        is_dead = topic.startswith(DEAD_LETTER_PREFIX) | (topic == DISCARD_TOPIC) | failed_group.isNotNull()
        claim = F.lit(self.claim)
        if routing.prefers_group:  # several groups can have failed on one record
            claim = F.concat_ws(GROUP_SEPARATOR, claim, failed_group)
        is_own = claim_without_group("claim").eqNullSafe(self.claim)
        rows = rows.where((failed_group.isNotNull() | ~is_own) & ~topic.isin(CANCELLATION_TOPIC, OP_TOPIC))
        return (
            _with_pop_group(self.snapshot, rows)
            .transform(split_method)
            .withColumn("properties", _routing_properties())
            .transform(split_method)
            .withColumn("group", group)
            .withColumn("original_topic", origin)
            .select(
                F.col("physical_offset").alias("source_offset"),
                claim.alias("claim"),
                "topic",
                "queue_id",
                "store_host",
                F.col("origin_offset").isNotNull().alias("has_lineage"),
                F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
                properties["UNIQ_KEY"].alias("unique_key"),
                "body_crc",
                F.when(
                    properties["REAL_TOPIC"] == F.col("original_topic"),
                    properties["REAL_QID"].try_cast("int"),
                ).alias("real_queue_id"),
                (is_parking_topic(topic) & F.col("due_ms").isNotNull()).alias("is_parked"),
                is_dead.alias("is_dead"),
                (is_dead & F.lit(not self.has_own_id)).alias("once_per_topic"),
                (is_dead & F.lit(not self.has_own_id and routing.to_topic is None)).alias("once_per_group"),
                "group",
                "original_topic",
                routing.target().alias("target"),
            )
        )


def listed(rows: DataFrame) -> DataFrame:
    """Describe selected messages for the user, in log order."""
    message_id = F.expr(message_id_sql("store_host", "source_offset")).alias("message_id")
    return rows.orderBy("source_offset", "claim").select(message_id, "topic", "queue_id", "target")


@per_application
def _routing_properties() -> Column:
    """Look up the properties that route a message. The struct's fields are accessed like the entries of the view's map."""
    return F.struct(*(property_value(F.col(_STORED), name).alias(name) for name in _ROUTING_PROPERTIES))


def _with_pop_group(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Add `pop_group`: the group whose POP retry topic a row is in, or null."""
    topics = {topic for topic, _ in read_unverified_log_offsets(snapshot).next_queue_offsets}
    may_be_pop = any(topic.startswith(RETRY_PREFIX) and re.search("[_+]", topic) for topic in topics)
    # An imported log can also have messages of queues that the broker had deleted.
    if not may_be_pop and not has_imports(snapshot):
        return rows.withColumn("pop_group", F.lit(None).cast("string"))
    spark, pop_topics = snapshot.store.spark, pop_retry_topics(snapshot)
    # Two rows per subscription. Evaluated once, because the selection is read several times.
    pop_topics = spark.createDataFrame(pop_topics.toArrow().combine_chunks(), pop_topics.schema)
    return rows.join(F.broadcast(pop_topics), F.col("topic") == F.col("pop_topic"), "left")


def _count_oversized(snapshot: Snapshot) -> int:
    """Count the oversized dead letters, but stop at one more than FEW_COPIES."""
    if snapshot.is_empty(FAILURES):
        return 0
    return len(oversized_failures(snapshot).select().take(FEW_COPIES + 1))


def _has_few_failures(snapshot: Snapshot) -> bool:
    files = snapshot.listed_files(FAILURES)
    count = None if files is None else row_count(files)
    return count is not None and count <= FEW_COPIES


def _with_errors(snapshot: Snapshot, messages: DataFrame) -> DataFrame:
    """Add `error`: a dead letter's last error, as in the view `dead_letters`. It is null for other messages."""
    errors = snapshot.read(FAILURES).selectExpr(
        "source_offset AS failed_offset", "claim AS failed_claim", "error"
    )
    is_cause = (F.col("source_offset") == F.col("failed_offset")) & (F.col("claim") == F.col("failed_claim"))
    is_dead = F.col("topic").startswith(DEAD_LETTER_PREFIX)
    return messages.join(errors, is_cause & is_dead, "left").drop("failed_offset", "failed_claim")


def _matching_oversized(snapshot: Snapshot, messages: DataFrame, where: str, count: int) -> DataFrame:
    """Match the dead letters that were too large to copy to their dead-letter topic, and add their `failed_group`.

    The predicate is evaluated as if they were in that topic. `count` is from `_count_oversized`.
    """
    failures = oversized_failures(snapshot).selectExpr(
        "source_offset AS physical_offset", "`group` AS failed_group", "failed_ms", "error"
    )
    columns = (f"{_OVERSIZED_COLUMNS.get(name, name)} AS {name}" for name in messages.columns)
    return (
        messages.join(F.broadcast(failures) if count <= FEW_COPIES else failures, "physical_offset")
        .where("failed_ms >= store_timestamp")
        .selectExpr(*columns, "error", "failed_group")
        .where(F.expr(where))
        .drop("error")
    )


def ended_discards(snapshot: Snapshot) -> DataFrame:
    """Find transactional messages that a broker discarded as unanswered although their transaction had ended.

    Returns their physical offset as `source_offset`, and `is_committed` (false for a rollback).

    A broker may discard a half message before it has read the producer's answer (docs/rocketmq/delay-retry-transaction.md
    5.7). The answer leaves a record in the op topic and, if it is a commit, the committed message.
    """
    key, topic = ["unique_key", "born_timestamp"], F.col("topic")
    log = snapshot.read(COMMITLOG).withColumn("unique_key", property_value(F.col("properties"), "UNIQ_KEY"))
    marks = log.where(topic == OP_TOPIC).select(F.explode(F.expr(MARKED_OFFSETS_SQL)).alias("queue_offset"))
    marked = log.where(topic == HALF_TOPIC).join(marks, "queue_offset", "left_semi")
    committed = log.where(F.col("sys_flag").bitwiseAND(TRANSACTION_BITS) == COMMITTED)
    ends = marked.select(*key, F.lit(False).alias("is_committed")).union(committed.select(*key, F.lit(True)))
    return (
        log.where((topic == DISCARD_TOPIC) & is_imported())
        .select(*key, F.col("physical_offset").alias("source_offset"))
        .join(ends, key)
        .groupBy("source_offset")
        .agg(F.bool_or("is_committed").alias("is_committed"))
    )
