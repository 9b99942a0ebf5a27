"""Send the messages that match a predicate, once per publish id.

`publish_positions` has the last sent message of each queue. It is committed after the messages are sent.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.publish.outgoing import PUBLISHED_BY, is_echo, outgoing_rows, publisher_mark
from commitlake.pipelines.brokers.publish.publisher import Publisher
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    RETRY_PREFIX,
    SEND_FORBIDDEN,
    SYSTEM_PREFIX,
)
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.log_offsets import Queue
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import read_view
from commitlake.pipelines.storage.views.read_only_sql import expect_predicate, matching_rows
from commitlake.pipelines.storage.views.retries import GROUP_SQL, POP_RETRY_TOPICS_SQL, original_topic_sql
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, PUBLISH_POSITIONS, SUBSCRIPTION_GROUPS, TOPICS

# Matches are counted per bucket of the log. Buckets are merged into windows, each of which is shuffled and sent at once.
BUCKET_BYTES, WINDOW_MESSAGES = 16 * 1024**2, 500_000
TARGETS_LISTED = 20

# The physical offset of each queue's last sent message, and the latest store timestamp up to it.
Positions = Mapping[Queue, tuple[int, int]]


@dataclass(frozen=True)
class ReplayCounts:
    """The matching messages that are to be sent, were sent earlier, or are never sent."""

    pending: int
    already: int
    skipped: int


@dataclass(frozen=True)
class Replay:
    """A selection of messages and its idempotency key."""

    where: str
    to_topic: str | None
    publish_id: str

    def run(self, publisher: Publisher, dry_run: bool) -> ReplayCounts:
        """Send the matching messages that are not sent yet. Return the counts from before sending."""
        context = publisher.context
        snapshot = context.store.snapshot()
        expect_predicate(context.spark, "--where", self.where)
        offset = F.col("physical_offset")
        # One row per bucket, target and state.
        buckets = (
            self._matches(snapshot)
            .groupBy(F.floor(offset / BUCKET_BYTES), "state", "target")
            .agg(F.min(offset).alias("first"), F.max(offset).alias("last"), F.count("*").alias("messages"))
            .collect()
        )
        states, targets = Counter[str](), Counter[str]()
        pending = sorted((row for row in buckets if row.state == "pending"), key=lambda row: row.first)
        for row in buckets:
            states[row.state] += row.messages
        for row in pending:
            targets[row.target] += row.messages
        publisher.find_routes(targets)
        if states["internal"]:
            context.warn(
                f"skipped {plural(states['internal'], 'matching record')} of internal topics. Scheduled and "
                "transactional messages can be published once they are delivered to their own topics"
            )
        if dry_run:
            for target, messages in targets.most_common(TARGETS_LISTED):
                context.info(f"{plural(messages, 'message')} would go to {target}")
        else:
            for first, last in windows([(row.first, row.last, row.messages) for row in pending]):
                while self._send_part(publisher, offset.between(first, last)):
                    pass
        return ReplayCounts(states["pending"], states["already"], states["internal"] + states["echo"])

    def _send_part(self, publisher: Publisher, in_window: Column) -> bool:
        """Send pending messages of a window and commit the positions. Return whether it has more."""
        # A new snapshot has the latest positions, and omits messages that were erased meanwhile.
        snapshot = publisher.context.store.snapshot()
        is_wanted = in_window & (F.col("state") == "pending") & F.col("target").isin(*publisher.rules.routes)
        failed = [f"{topic} {queue_id}" for topic, queue_id in publisher.failures]
        chosen = self._matches(snapshot).where(
            is_wanted & ~F.concat_ws(" ", "topic", "queue_id").isin(failed)
        )
        # The view has the properties as a map. The log has them in their original order, ready to send.
        log = snapshot.read_in_tasks(COMMITLOG).where(in_window)
        rows = log.join(F.broadcast(chosen.select("physical_offset", "target")), "physical_offset")
        progress = publisher.send(
            outgoing_rows(rows, F.col("target"), publisher_mark(snapshot, self.publish_id), F.lit(True))
        )
        if sent := {queue: each.last for queue, each in progress.items() if each.last is not None}:
            publisher.context.commit(partial(self._plan_positions, sent=sent))
        return any(each.stopped_at is not None and each.failure is None for each in progress.values())

    def _matches(self, snapshot: Snapshot) -> DataFrame:
        """Return the matching messages with their `target` topic and `state`: pending, already, internal or echo."""
        positions = [(*queue, *last) for queue, last in self._positions(snapshot).items()]
        messages = read_view(snapshot, "messages")
        matched = matching_rows(messages, "--where", self.where, "the view messages")
        topic, is_sent = F.col("topic"), F.lit(False)
        # A second scan of the raw properties is much cheaper than parsing the view's map of every message.
        published_by = property_value(F.col("properties"), PUBLISHED_BY)
        echoes = snapshot.read(COMMITLOG).where(
            is_echo(published_by, publisher_mark(snapshot, self.publish_id))
        )
        matched = matched.join(
            echoes.select("physical_offset", F.lit(True).alias("is_echo")), "physical_offset", "left"
        )
        if positions:
            last = frame_of(
                snapshot.store.spark, positions, "topic string, queue_id int, sent_to long, sent_ms long"
            )
            matched = matched.join(F.broadcast(last), ["topic", "queue_id"], "left")
            is_sent = (F.col("physical_offset") <= F.col("sent_to")) & (
                F.col("store_timestamp") <= F.col("sent_ms")
            )
        if self.to_topic is None:
            pop_topics = snapshot.store.spark.sql(
                POP_RETRY_TOPICS_SQL,
                consumer_offsets=snapshot.read(CONSUMER_OFFSETS),
                subscription_groups=snapshot.read(SUBSCRIPTION_GROUPS),
                topics=snapshot.read(TOPICS),
            )
            matched = matched.join(F.broadcast(pop_topics), topic == F.col("pop_topic"), "left")
            matched = matched.withColumn("group", F.expr(GROUP_SQL))
        is_failed = topic.startswith(DEAD_LETTER_PREFIX) | topic.startswith(RETRY_PREFIX)
        own_topic = F.coalesce(F.when(is_failed, F.expr(original_topic_sql("`group`"))), topic)
        state = (
            F.when(
                topic.isin(*SEND_FORBIDDEN) | topic.startswith(SYSTEM_PREFIX) | ~has_queue_entry(), "internal"
            )
            .when(F.col("is_echo"), "echo")
            .when(is_sent, "already")
            .otherwise("pending")
        )
        target = own_topic if self.to_topic is None else F.lit(self.to_topic)
        return matched.select(
            "physical_offset", "topic", "queue_id", target.alias("target"), state.alias("state")
        )

    def _positions(self, snapshot: Snapshot) -> Positions:
        rows = () if snapshot.is_empty(PUBLISH_POSITIONS) else snapshot.rows(PUBLISH_POSITIONS)
        return {
            (row.topic, row.queue_id): (row.physical_offset, row.store_timestamp)
            for row in rows
            if row.publish_id == self.publish_id
        }

    def _plan_positions(self, snapshot: Snapshot, sent: Positions) -> Plan:
        positions = dict(self._positions(snapshot))
        for queue, last in sent.items():
            positions[queue] = merged_position(positions.get(queue, last), last)
        rows = [(self.publish_id, *queue, *last) for queue, last in sorted(positions.items())]
        others = snapshot.read(PUBLISH_POSITIONS).where(F.col("publish_id") != self.publish_id)
        own = frame_of(snapshot.store.spark, rows, PUBLISH_POSITIONS.columns)
        return Plan((snapshot.replace(PUBLISH_POSITIONS, others.unionByName(own).coalesce(1)),))


def merged_position(saved: tuple[int, int], sent: tuple[int, int]) -> tuple[int, int]:
    """Combine two (physical offset, latest store time) positions of a queue.

    A concurrent run may be ahead, and imported store times may go backwards. After a truncation, offsets do.

    >>> merged_position((10, 105), (20, 100)), merged_position((20, 105), (10, 105)), merged_position((20, 105), (5, 900))
    ((20, 105), (20, 105), (5, 900))
    """
    return sent if sent[1] > saved[1] else (max(saved[0], sent[0]), saved[1])


def windows(buckets: Sequence[tuple[int, int, int]]) -> list[tuple[int, int]]:
    """Merge sorted (first offset, last offset, messages) into inclusive offset ranges of a bounded number of messages.

    >>> windows([(0, 50, 400_000), (10, 20, 400_000), (60, 70, 1), (80, 90, 1)])
    [(0, 50), (60, 90)]
    """
    merged: list[tuple[int, int]] = []
    size = 0
    for first, last, messages in buckets:
        if merged and (first <= merged[-1][1] or size + messages <= WINDOW_MESSAGES):
            merged[-1], size = (merged[-1][0], max(merged[-1][1], last)), size + messages
        else:
            merged.append((first, last))
            size = messages
    return merged
