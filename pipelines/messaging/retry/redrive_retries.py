"""Find the pending retries of the messages that a redrive selects, and make them due now or end them."""

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.messaging.delay.deliver import FOLLOWER, HOP, WAITING_KINDS, delivered_copies
from commitlake.pipelines.messaging.delay.settled import Extent, delivery_columns, with_settled_flag
from commitlake.pipelines.messaging.retry.redrive import RedriveSelection, without_cancelled
from commitlake.pipelines.messaging.retry.redrive_messages import of_messages
from commitlake.pipelines.messaging.retry.redrive_order import oldest
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.log.cancelled import commit_cancellations
from commitlake.pipelines.storage.log.claims import Span, at_offsets, unclaimed
from commitlake.pipelines.storage.log.park import HAS_DUE_TIME, may_be_parked, parked_rows
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import seen_by
from commitlake.pipelines.storage.store.row_filter import RowFilter, equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, IN_FLIGHT, SUBSCRIPTIONS


@dataclass(frozen=True)
class PendingRetries:
    """The retries that wait for their time, of the messages that a redrive selects.

    Attributes:
        parked: Those in their backoff.
        in_place: The rows of `in_flight` of those that block an orderly group's queue.
        messages: `origin_offset` and `group` of both kinds.
    """

    parked: EarlyDelivery | None = None
    in_place: Sequence[Row] = ()
    messages: DataFrame | None = None

    @classmethod
    def of(
        cls, snapshot: Snapshot, matched: DataFrame, now_ms: int, keep: Callable[[DataFrame], DataFrame]
    ) -> PendingRetries:
        """Search for the retries. `keep` caches rows."""
        parked, in_place = _parked(snapshot, matched, now_ms, keep), _in_place(snapshot, matched, now_ms)
        messages = None if parked is None else parked.rows.select("origin_offset", "group")
        if in_place:
            keys = [(row.origin_offset, row.group) for row in in_place]
            blocking = snapshot.store.spark.createDataFrame(keys, "origin_offset long, `group` string")
            messages = blocking if messages is None else messages.union(blocking)
        return cls(parked, in_place, messages)

    @property
    def count(self) -> int:
        return len(self.in_place) + (0 if self.parked is None else self.parked.count)

    def first(self, limit: int) -> PendingRetries:
        """Keep at most `limit` retries: first those that block a queue, then those with the oldest originals."""
        parked, in_place = self.parked, self.in_place[:limit]
        if parked is None or not (left := min(limit - len(in_place), parked.count)):
            return replace(self, parked=None, in_place=in_place)
        return replace(
            self,
            parked=replace(parked, rows=oldest(parked.rows, parked.count, left), count=left),
            in_place=in_place,
        )


def _parked(
    snapshot: Snapshot, matched: DataFrame, now_ms: int, keep: Callable[[DataFrame], DataFrame]
) -> EarlyDelivery | None:
    if not may_be_parked(snapshot, HAS_DUE_TIME):
        return None
    since, target = seen_by(snapshot, FOLLOWER), F.col("real_topic")
    may_wait = (F.col("due_ms") > since.clock_ms) | (F.col("append_seq") > since.append_seq)
    parked = parked_rows(
        snapshot, F.col("kind").isin(*WAITING_KINDS) & target.startswith(RETRY_PREFIX) & may_wait
    )
    group = F.substr(target, F.lit(len(RETRY_PREFIX) + 1)).alias("group")
    rows = parked.select(*delivery_columns(), group, "origin_offset", F.col("origin_offset").alias("order"))
    rows = of_messages(moved(rows, matched.sparkSession), matched)
    if not (extent := Extent.of_many(rows)).spans:
        return None
    rows = keep(
        without_cancelled(snapshot, with_settled_flag(snapshot, rows, extent).where("NOT is_settled"))
    )
    count = rows.count()
    return EarlyDelivery(rows, count, extent.spans, snapshot.store.settings, now_ms) if count else None


@dataclass(frozen=True)
class EarlyDelivery(RedriveSelection):
    """Parked retries. They take the claim of their delivery, so a concurrent `deliver` cannot repeat them."""

    now_ms: int

    def choose(self, snapshot: Snapshot) -> DataFrame:
        return unclaimed(snapshot, self.rows, self.spans).select("source_offset", "order", "is_settled")

    def copy(self, rows: DataFrame) -> DataFrame:
        copies = delivered_copies(rows, self.now_ms, None, self.settings["timerPrecisionMs"])
        # Only a delayed message that was put into a retry topic has further levels. It stays scheduled.
        return copies.withColumn("purpose", F.nullif("purpose", F.lit(HOP)))


def end_replaced_retries(
    context: JobContext,
    claim: str,
    targets: Set[str],
    origins: Sequence[Span],
    keep: Callable[[DataFrame], DataFrame],
) -> int:
    """Settle the parked retries whose group will get a later copy from a redrive instead, and return their number.

    Call it after the copies are committed. A retry stays unless its group's tag filter selects the copy.
    """
    snapshot = context.store.snapshot()
    topic, properties = F.col("topic"), F.col("properties")
    tags = property_value(properties, "TAGS")
    readers = [
        F.when((topic == row.topic) & TagFilter.parse(row.expression).matches_tags(tags), row.group)
        for row in snapshot.rows(SUBSCRIPTIONS)
        if row.topic in targets and row.expression_type == "TAG"
    ]
    if not readers:
        return 0
    copies = snapshot.read(COMMITLOG, equal_to(claim=claim) & RowFilter({"origin_offset": origins})).select(
        "origin_offset",
        "topic",
        "physical_offset",
        F.explode(F.array_compact(F.array(*readers))).alias("group"),
    )
    if (parked := _parked(snapshot, copies, context.now_ms, keep)) is None:
        return 0
    failed_in = snapshot.read(COMMITLOG, at_offsets(parked.spans)).select(
        F.col("physical_offset").alias("source_offset"),
        property_value(properties, "RETRY_TOPIC").alias("topic"),
    )
    retries = parked.rows.join(failed_in.hint("merge"), "source_offset")
    replaced = (
        retries.join(copies.hint("merge"), ["origin_offset", "group", "topic"])
        .where("source_offset < physical_offset")
        .selectExpr("source_offset", "claim", "`order`", "0 AS rank")
        .distinct()
    )
    return commit_cancellations(context, lambda at: unclaimed(at, replaced, parked.spans))


def _in_place(snapshot: Snapshot, matched: DataFrame, now_ms: int) -> list[Row]:
    waits = [row for row in snapshot.rows(IN_FLIGHT) if row.due_ms > now_ms and not Wait.of(row).holds_group]
    if not waits:
        return []
    place = ["topic", "queue_id", "queue_offset"]
    near = one_of("topic", (row.topic for row in waits)) & one_of(
        "queue_offset", (row.queue_offset for row in waits)
    )
    log = snapshot.read(COMMITLOG, near).select(
        *place, F.coalesce("origin_offset", "physical_offset").alias("origin_offset")
    )
    rows = log.join(F.broadcast(snapshot.store.spark.createDataFrame(waits, IN_FLIGHT.columns)), place)
    return sorted(
        without_cancelled(snapshot, of_messages(moved(rows, matched.sparkSession), matched)).collect()
    )


def plan_attempts_now(snapshot: Snapshot, group: str, retries: Sequence[Row], now_ms: int) -> Plan:
    """Plan to end the pauses of a group's retries in place, unless it has attempted them since.

    The messages of one call share their due time, and are retried together.
    """
    pauses = {(row.topic, row.queue_id, row.due_ms) for row in retries if row.group == group}
    stored = list(snapshot.rows(IN_FLIGHT, group=group))
    rows = [
        Row(**row.asDict() | {"due_ms": now_ms}) if (row.topic, row.queue_id, row.due_ms) in pauses else row
        for row in stored
    ]
    return Plan(
        () if rows == stored else (snapshot.replace_partitions(IN_FLIGHT, rows, {"group": [group]}, group),)
    )
