"""Send the messages that match a predicate, once per publish id.

`publish_positions` has the last sent message of each lane. It is committed after the messages are sent. A run
that sends everything also records a watermark, from which the next one searches.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.publish import sending
from commitlake.pipelines.brokers.publish.outgoing import PublisherMarks, outgoing_rows
from commitlake.pipelines.brokers.publish.positions import PositionRow, read_rows, rows_writes
from commitlake.pipelines.brokers.publish.publisher import Publisher
from commitlake.pipelines.brokers.publish.spread import (
    Layout,
    Spread,
    current_layout,
    plan_layout,
)
from commitlake.pipelines.brokers.publish.watermark import (
    Watermark,
    is_stable,
    plan_watermark,
    read_watermark,
)
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.options import conflict
from commitlake.pipelines.reading.query.cancelled import with_cancelled_flags, with_owner
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    RETRY_PREFIX,
    SEND_FORBIDDEN,
    SYSTEM_PREFIX,
)
from commitlake.pipelines.storage.rocketmq.properties import properties_map
from commitlake.pipelines.storage.store.log_offsets import Queue, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import messages_of
from commitlake.pipelines.storage.views.read_only_sql import expect_predicate, matching_rows
from commitlake.pipelines.storage.views.retries import original_topic_sql
from commitlake.schemas import COMMITLOG

# Matches are counted per bucket of the log. Buckets are merged into windows, each of which is shuffled and sent at once.
BUCKET_BYTES, WINDOW_MESSAGES = 16 * 1024**2, 500_000
TARGETS_LISTED = 20
_RAW_PROPERTIES = "_commitlake_properties"

# The physical offset of each lane's last sent message, and the latest store timestamp up to it.
Positions = Mapping[Queue, tuple[int, int]]
# The first and last physical offset of some pending messages, and their number.
Bucket = tuple[int, int, int]


@dataclass(frozen=True)
class ReplayCounts:
    """The matching messages that are to be sent, were sent earlier, are never sent, or are cancelled."""

    pending: int
    already: int
    skipped: int
    cancelled: int


@dataclass(frozen=True)
class Replay:
    """A selection of messages and its idempotency key."""

    where: str
    to_topic: str | None
    publish_id: str
    spread: Spread | None = None

    def run(self, publisher: Publisher, dry_run: bool) -> ReplayCounts:
        """Send the matching messages that are not sent yet. Return the counts, in which they are still `pending`."""
        context = publisher.context
        snapshot = context.store.snapshot()
        expect_predicate(context.spark, "--where", self.where)
        offset, layout = F.col("physical_offset"), self._layout(snapshot)
        log_end = read_unverified_log_offsets(snapshot).next_offset
        searched = read_watermark(snapshot, self.publish_id, self.where)
        # One row per bucket, state, topic and target.
        buckets = (
            self._matches(publisher, snapshot, layout, between("physical_offset", searched.offset))
            .groupBy(F.floor(offset / BUCKET_BYTES), "state", "topic", "target")
            .agg(
                F.min(offset).alias("first"),
                F.max(offset).alias("last"),
                F.count("*").alias("messages"),
                F.max("size_bytes").alias("largest"),
                F.count_if("is_partly_cancelled").alias("partly_cancelled"),
            )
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
        if partly_cancelled := sum(row.partly_cancelled for row in pending):
            context.warn(
                f"the replay includes {plural(partly_cancelled, 'message')} cancelled only in some groups, and every "
                "group of the cluster can read them. To leave them out, cancel them with --all-groups"
            )
        cancelled_meanwhile = 0
        if dry_run:
            for target, messages in targets.most_common(TARGETS_LISTED):
                context.info(f"{plural(messages, 'message')} would go to {target}")
        elif pending:
            topics = {row.topic for row in pending}
            plan = partial(plan_layout, name=self.publish_id, spread=layout.spread, topics=topics)
            self._send(
                publisher,
                context.commit(plan).result["layout"],
                [(row.first, row.last, row.messages) for row in pending],
                max(row.largest for row in pending),
            )
            has_news = cancellation_count(context.store.snapshot()) != cancellation_count(snapshot)
            if has_news and not publisher.failures:
                cancelled_meanwhile = states["pending"] - publisher.published - publisher.rejected
        counts = ReplayCounts(
            states["pending"] - cancelled_meanwhile,
            searched.sent + states["already"],
            searched.skipped + states["internal"] + states["echo"],
            searched.cancelled + states["cancelled"] + cancelled_meanwhile,
        )
        if not dry_run and not publisher.failures and log_end > searched.offset and is_stable(self.where):
            reached = Watermark(log_end, counts.already + counts.pending, counts.skipped, counts.cancelled)
            context.commit(lambda at: plan_watermark(at, snapshot, self.publish_id, self.where, reached))
        return counts

    def _layout(self, snapshot: Snapshot) -> Layout:
        current = current_layout(snapshot, self.publish_id, bool(self._positions(snapshot)))
        if current is not None and self.spread not in (None, current.spread):
            raise conflict(
                f"The replay {self.publish_id} began with --spread {current.spread}, by which it keeps its progress. Omit "
                "--spread, or pass a new --publish-id to send all matches again."
            )
        return current or Layout(self.spread or Spread.origin)

    def _send(
        self, publisher: Publisher, layout: Layout, buckets: Sequence[Bucket], largest_bytes: int
    ) -> None:
        """Send the buckets window by window. Each part reads its whole window, so windows are sized to fit one part."""
        rate = publisher.rules.rate
        most = WINDOW_MESSAGES if rate is None else min(WINDOW_MESSAGES, int(rate * sending.COMMIT_SECONDS))
        while buckets:
            window, before = first_window(buckets, most), publisher.published + publisher.rejected
            in_window = between("physical_offset", window[0][0], max(last for _, last, _ in window))
            if self._send_part(publisher, layout, in_window, largest_bytes):
                most = publisher.published + publisher.rejected - before
            else:
                buckets, most = buckets[len(window) :], most if rate else min(2 * most, WINDOW_MESSAGES)

    def _send_part(
        self, publisher: Publisher, layout: Layout, in_window: RowFilter, largest_bytes: int
    ) -> bool:
        """Send pending messages of a window and commit the positions. Return whether it has more."""
        # A new snapshot has the latest positions, and omits messages that were erased or cancelled meanwhile.
        snapshot = publisher.context.store.snapshot()
        rows = self._matches(publisher, snapshot, layout, in_window, with_lane=True)
        rows = rows.where((F.col("state") == "pending") & F.col("target").isin(*publisher.rules.routes))
        if failed := [f"{topic} {lane}" for topic, lane in publisher.failures]:
            rows = rows.where(~F.concat_ws(" ", "topic", "lane").isin(failed))
        marks = PublisherMarks.of(snapshot, publisher.rules.access, self.publish_id)
        progress = publisher.send(
            outgoing_rows(snapshot, rows, F.col("target"), F.col("lane"), marks, F.lit(True)), largest_bytes
        )
        if sent := {queue: each.last for queue, each in progress.items() if each.last is not None}:
            publisher.context.commit(partial(self._plan_positions, sent=sent))
        return any(each.stopped_at is not None and each.failure is None for each in progress.values())

    def _matches(
        self,
        publisher: Publisher,
        snapshot: Snapshot,
        layout: Layout,
        within: RowFilter,
        with_lane: bool = False,
    ) -> DataFrame:
        """Return the matching log rows with `target` topic and `state`: pending, already, internal, echo or cancelled."""
        positions = [(*queue, *last) for queue, last in self._positions(snapshot).items()]
        messages = messages_of(snapshot, snapshot.read_in_tasks(COMMITLOG, within), _RAW_PROPERTIES)
        matched = matching_rows(messages, "--where", self.where, "the view messages")
        # Parsing the view's map of properties is slow, so only the predicate may use it.
        stored, topic, is_sent = F.col(_RAW_PROPERTIES), F.col("topic"), F.lit(False)
        matched = self._with_target(snapshot, with_cancelled_flags(snapshot, matched))
        matched = matched.withColumn("properties", stored)
        if positions or with_lane:
            matched = layout.with_lane(matched)
        if positions:
            last = frame_of(
                snapshot.store.spark, positions, "topic string, lane int, sent_to long, sent_ms long"
            )
            matched = matched.join(F.broadcast(last), ["topic", "lane"], "left")
            is_sent = (F.col("physical_offset") <= F.col("sent_to")) & (
                F.col("store_timestamp") <= F.col("sent_ms")
            )
        state = (
            F.when(
                topic.isin(*SEND_FORBIDDEN) | topic.startswith(SYSTEM_PREFIX) | ~has_queue_entry(), "internal"
            )
            .when(
                PublisherMarks.of(snapshot, publisher.rules.access, self.publish_id).is_echo(stored), "echo"
            )
            # A lane's position also passes the messages that were left out, so it cannot show that these were sent.
            .when(F.col("is_cancelled"), "cancelled")
            .when(is_sent, "already")
            .otherwise("pending")
        )
        return matched.withColumn("state", state)

    def _with_target(self, snapshot: Snapshot, messages: DataFrame) -> DataFrame:
        if self.to_topic is not None:
            return messages.withColumn("target", F.lit(self.to_topic))
        topic = F.col("topic")
        is_failed = topic.startswith(DEAD_LETTER_PREFIX) | topic.startswith(RETRY_PREFIX)
        return (
            with_owner(snapshot, messages)
            .withColumn("properties", F.when(is_failed, properties_map(F.col(_RAW_PROPERTIES))))
            .withColumn("target", F.coalesce(F.when(is_failed, F.expr(original_topic_sql("`group`"))), topic))
        )

    def _positions(self, snapshot: Snapshot) -> Positions:
        rows = read_rows(snapshot, self.publish_id)
        return {(row.topic, row.queue_id): (row.physical_offset, row.store_timestamp) for row in rows}

    def _plan_positions(self, snapshot: Snapshot, sent: Positions) -> Plan:
        positions = dict(self._positions(snapshot))
        for queue, last in sent.items():
            positions[queue] = merged_position(positions.get(queue, last), last)
        rows = [PositionRow(*queue, *last) for queue, last in positions.items()]
        return Plan(rows_writes(snapshot, {self.publish_id: rows}))


def merged_position(saved: tuple[int, int], sent: tuple[int, int]) -> tuple[int, int]:
    """Combine two (physical offset, latest store time) positions of a lane.

    A concurrent run may be ahead, and imported store times may go backwards. After a truncation, offsets do.

    >>> merged_position((10, 105), (20, 100)), merged_position((20, 105), (10, 105)), merged_position((20, 105), (5, 900))
    ((20, 105), (20, 105), (5, 900))
    """
    return sent if sent[1] > saved[1] else (max(saved[0], sent[0]), saved[1])


def first_window(buckets: Sequence[Bucket], most: int) -> Sequence[Bucket]:
    """Return the first of the sorted buckets, up to `most` messages. It has at least one, and all that overlap it.

    >>> buckets = [(0, 50, 4), (10, 20, 4), (60, 70, 1), (80, 90, 1)]
    >>> len(first_window(buckets, 1)), len(first_window(buckets, 9))
    (2, 3)
    """
    size, end = 0, buckets[0][0]
    for index, (first, last, messages) in enumerate(buckets):
        if first > end and size + messages > most:
            return buckets[:index]
        size, end = size + messages, max(end, last)
    return buckets
