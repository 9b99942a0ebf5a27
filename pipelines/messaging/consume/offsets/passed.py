"""Account for the messages between a group's offsets and its fronts, when a reset or an unsubscription ends a generation.

`offset_history` counts them all as read, so each unfinished one gets a row in `skips` with the reason `passed`. Those rows
are committed first, and are void while their generation is current. The next attempt to end it replaces them.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import reduce
from typing import NamedTuple

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.messaging.consume.fetching.batches import with_origin
from commitlake.pipelines.messaging.consume.offsets.keys import key_position_writes
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import retry_topics_of
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.reading.query.key_positions import is_unfinished, read_key_positions
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.encodings.key_positions import KeyRule, ReadQueue
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, KEY_POSITIONS, SKIPS

_PASSED = str(SkipReason.PASSED)
_SKIP_KEY = ["source_offset", "client_id", "generation"]


class FinishedBeyond(NamedTuple):
    """By client id, the finished messages above a group's offsets, in the queues that a reset does not move back.

    Attributes:
        before: Those below the new offsets.
        after: Those that the group will read again.
    """

    before: Counter[str]
    after: Counter[str]


def count_finished_around(snapshot: Snapshot, group: str, targets: Mapping[Queue, int]) -> FinishedBeyond:
    """Count the finished messages around the targets of a reset. Runs no Spark job if no key lags."""
    counts = FinishedBeyond(Counter(), Counter())
    if (rows := _below_fronts(snapshot, group, targets)) is None:
        return counts
    listed = [(*queue, target) for queue, target in targets.items()]
    moves = frame_of(snapshot.store.spark, listed, "topic string, queue_id int, target long")
    rows = rows.join(F.broadcast(moves), ["topic", "queue_id"]).where(
        "NOT is_unfinished AND target >= committed"
    )
    is_before = F.col("queue_offset") < F.col("target")
    for client_id, before, after in (
        rows.groupBy("client_id").agg(F.count_if(is_before), F.count_if(~is_before)).collect()
    ):
        counts.before[client_id], counts.after[client_id] = before, after
    return counts


def with_passed(
    snapshot: Snapshot, group: str, queues: Collection[Queue], writes: Sequence[Write], now_ms: int
) -> tuple[Write, ...]:
    """Extend the writes that end some queues' generation: first write the `passed` rows, and last delete the positions."""
    stored = map(ReadQueue.of, snapshot.rows(KEY_POSITIONS, group=group))
    ended = dict.fromkeys(each for each in stored if each.queue in queues)
    writes = (*writes, *key_position_writes(snapshot, group, ended))
    is_ordinary = not ended and snapshot.transaction_version(KEY_POSITIONS, group) < 0
    if is_ordinary or (skips := _passed_write(snapshot, group, queues, now_ms)) is None:
        return writes
    # Rows are void only if no other reset has ended their generation, or still can.
    offsets_fence = snapshot.append(CONSUMER_OFFSETS, [], key=group)
    # A consumer that commits while the rows are written may move its fronts but not its offsets.
    keys_fence = snapshot.append(KEY_POSITIONS, [], key=group)
    return (
        offsets_fence,
        skips,
        keys_fence,
        *(each.following(offsets_fence).following(keys_fence) for each in writes),
    )


def _passed_write(snapshot: Snapshot, group: str, queues: Collection[Queue], now_ms: int) -> Write | None:
    """Build the write that gives the queues' unfinished messages their rows, instead of any void ones."""
    offsets = (
        row for row in snapshot.rows(CONSUMER_OFFSETS, group=group) if (row.topic, row.queue_id) in queues
    )
    current = one_of("generation", (row.generation or 0 for row in offsets)) & equal_to(group=group)
    parts, replaced = [], current & equal_to(reason=_PASSED)
    if (rows := _below_fronts(snapshot, group, queues)) is not None:
        passed = rows.where("is_unfinished").select(
            *_SKIP_KEY,
            F.lit(group).alias("group"),
            F.coalesce("origin_offset", "source_offset").alias("origin_offset"),
            F.lit(_PASSED).alias("reason"),
            F.lit(now_ms).cast("long").alias("skipped_ms"),
        )
        decided = snapshot.read(SKIPS, current).where(F.col("reason") != _PASSED)
        parts.append(passed.join(decided.hint("merge"), _SKIP_KEY, "left_anti"))
    # Other queues may have ended a generation of the same number, and only the log has a row's queue.
    earlier = snapshot.read(SKIPS, replaced)
    first, last = earlier.agg(F.min("source_offset"), F.max("source_offset")).collect()[0]
    if first is not None:
        void = _read_by_clients(snapshot, group, queues, between("physical_offset", first, last))
        parts.append(earlier.join(void.select(*_SKIP_KEY).hint("merge"), _SKIP_KEY, "left_anti"))
    return snapshot.replace(SKIPS, reduce(DataFrame.unionByName, parts), replaced) if parts else None


def _below_fronts(snapshot: Snapshot, group: str, queues: Collection[Queue]) -> DataFrame | None:
    """Return the rows of `_read_by_clients` from the offset up to the front, with `is_unfinished`. None without fronts."""
    found = {key: each for key, each in read_key_positions(snapshot, group).items() if key.queue in queues}
    if not found:
        return None
    offsets = snapshot.rows(CONSUMER_OFFSETS, group=group)
    retries = tuple(
        {name for topic in {row.topic for row in offsets} for name in retry_topics_of(snapshot, group, topic)}
    )

    def selects(rule: KeyRule) -> Column:
        return Selection(Subscription(group, "", rule.expression_type, rule.expression), retries).of_row()

    own = {key.queue for key in found}
    first = min(row.next_offset for row in offsets if (row.topic, row.queue_id) in own)
    within = between("queue_offset", first, max(each.front for each in found.values()) - 1)
    listed = [(*key, index, each.front) for index, (key, each) in enumerate(found.items())]
    columns = "topic string, queue_id int, client_id string, origin string, position int, front long"
    return (
        with_origin(_read_by_clients(snapshot, group, own, within), group)
        .withColumn("origin", F.when(F.col("topic") == retry_topic(group), F.col("origin")).otherwise(""))
        .join(F.broadcast(frame_of(snapshot.store.spark, listed, columns)), list(ReadQueue._fields))
        .where("queue_offset >= committed AND queue_offset < front")
        .where(has_content() & has_queue_entry() & ~in_deleted_queue(snapshot))
        .withColumn("is_unfinished", is_unfinished(list(found.values()), F.col("position"), selects))
    )


def _read_by_clients(
    snapshot: Snapshot, group: str, queues: Collection[Queue], within: RowFilter
) -> DataFrame:
    """Return some queues' log rows once per client, with `source_offset`, `client_id`, `generation` and `committed`."""
    listed = [
        (row.topic, row.queue_id, row.client_id, row.generation or 0, row.next_offset)
        for row in snapshot.rows(CONSUMER_OFFSETS, group=group)
        if (row.topic, row.queue_id) in queues
    ]
    columns = "topic string, queue_id int, client_id string, generation long, committed long"
    log = snapshot.read(COMMITLOG, one_of("topic", (topic for topic, _ in queues)) & within)
    clients = F.broadcast(frame_of(snapshot.store.spark, listed, columns))
    return log.withColumn("source_offset", F.col("physical_offset")).join(clients, ["topic", "queue_id"])
