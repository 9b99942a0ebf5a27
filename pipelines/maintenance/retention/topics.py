"""Expire a topic's messages before their segments, by redacting them and raising the start offsets of its queues.

The start offsets move last, so the next run selects the same messages if this one is interrupted.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial, reduce

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.maintenance.erase.purge import expect_intact_log
from commitlake.pipelines.maintenance.erase.rewrite import apply_scrub
from commitlake.pipelines.maintenance.erase.row_set import RowSet, RowsWhere
from commitlake.pipelines.maintenance.erase.scrubs import key_scrub, log_scrub, queue_scrub
from commitlake.pipelines.maintenance.retention.losses import GroupLosses, describe_losses, losses_where
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS, describe_slowest_slave, lowest_acked
from commitlake.pipelines.reading.query.queues import read_queues
from commitlake.pipelines.storage.log.redactions import expiring_topic_hours
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows, window_hours
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import EXPIRED_MARK, has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import Queue, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import followed_by, followed_rows
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    DERIVED,
    MESSAGE_INDEX,
    PARKED,
    PROGRESS,
    QUEUE_BOUNDS,
)

_RECORD = ("physical_offset", "store_timestamp")


@dataclass(frozen=True)
class TopicExpiry:
    """The number of messages that expired before their segments, and how many of them each group had not read."""

    messages: int = 0
    losses: GroupLosses = field(default_factory=dict)


def explain_topic_expiry(context: JobContext, is_time: bool) -> None:
    """Report why topics that are set to expire will keep their messages in this run."""
    settings = context.store.settings
    if not (topics := expiring_topic_hours(settings)):
        return
    snapshot = context.store.snapshot()
    stored = {topic for topic, _ in read_log_offsets(snapshot).next_queue_offsets}
    if unknown := sorted(topics.keys() - stored - read_topics(snapshot).keys()):
        context.warn(
            f"topicReservedTime names {', '.join(unknown)}, but the store has no such topic; check the spelling"
        )
    if not is_time:
        context.info(
            f"topic expiry skipped: deleteWhen is {settings['deleteWhen']} o'clock ({settings['timeZone']}); use --force "
            "to apply it now, and --force --dry-run to preview it"
        )


def expire_topics(context: JobContext, dry_run: bool, log_start: int = 0) -> TopicExpiry:
    """Expire the dispatched, replicated and materialized messages that are older than their topic's `topicReservedTime`.

    Args:
        log_start: A dry run does not count messages below this offset, because their segments would be deleted first.
    """
    store, snapshot = context.store, context.store.snapshot()
    unique_hours = window_hours(unique_windows(read_topics(snapshot)))
    # A discarded transaction holds its key too.
    least_hours = unique_hours | {DISCARD_TOPIC: max(unique_hours.values(), default=0)}
    cutoffs = {
        topic: context.now_ms - max(hours, least_hours.get(topic, 0)) * HOUR_MS
        for topic, hours in expiring_topic_hours(store.settings).items()
    }
    for table in (PROGRESS, *DERIVED, QUEUE_BOUNDS):
        snapshot.version(table)  # pinned before the log, so that they are never ahead of it
    if not cutoffs or any(followed_by(snapshot, table).append_seq < 0 for table in DERIVED):
        return TopicExpiry()
    acked = None if is_slave(snapshot) else lowest_acked(snapshot)
    end = LONG_MAX if acked is None else acked
    if end < read_log_offsets(snapshot).next_offset:
        _report_slave(context, snapshot, end, cutoffs)
    ends = dict.fromkeys(cutoffs, end)
    for target in target_statuses(snapshot):
        if target.topic in ends:
            ends[target.topic] = min(ends[target.topic], target.next_offset)
    expired, starts = _expired_in_queues(snapshot, cutoffs, ends)
    counted = expired.condition & (F.col("physical_offset") >= log_start)
    messages = snapshot.read(COMMITLOG).where(counted & has_content()).count() if starts else 0
    losses = losses_where(snapshot, counted) if messages else {}
    for warning in describe_losses(losses, dry_run):
        context.warn(warning)
    if messages:
        context.info(
            f"topicReservedTime {'would expire' if dry_run else 'expires'} {plural(messages, 'message')}"
        )
    if dry_run:
        return TopicExpiry(messages, losses)
    waited = _settled_records(snapshot, cutoffs, end, unique_hours.keys())
    scrubs = []
    if waited.count:
        # First, because only its delivery shows that an imported message is settled. `parked` lists what is left to do.
        scrubs += [
            log_scrub(waited, EXPIRED_MARK, _RECORD),
            queue_scrub(waited),
            key_scrub(waited, MESSAGE_INDEX),
        ]
        scrubs.append(key_scrub(waited, PARKED))
    if starts:
        scrubs += [log_scrub(expired, EXPIRED_MARK), queue_scrub(expired), key_scrub(expired, MESSAGE_INDEX)]
    for scrub in scrubs:
        expect_intact_log(store.spark, store.path(scrub.table))
        apply_scrub(store, scrub)
        context.wrote = True
    if starts:
        context.commit(partial(_plan_starts, starts=starts))
    return TopicExpiry(messages, losses)


def _report_slave(context: JobContext, snapshot: Snapshot, acked: int, cutoffs: Mapping[str, int]) -> None:
    """Report that a slave limits the expiry. Warn if it lacks messages that are old enough to expire."""
    is_old = F.col("topic").isin(*cutoffs) & (F.col("store_timestamp") <= _per_topic(cutoffs))
    unreplicated = followed_rows(snapshot, CONSUME_QUEUE).where(F.col("physical_offset") >= acked)
    report = context.info if unreplicated.where(is_old).isEmpty() else context.warn
    report(f"no topic expires beyond byte {acked}: {describe_slowest_slave(snapshot, context.now_ms)}")


def _expired_in_queues(
    snapshot: Snapshot, cutoffs: Mapping[str, int], needed_from: Mapping[str, int]
) -> tuple[RowsWhere, dict[Queue, int]]:
    """Select each topic's messages up to the first that must stay, and return the queue start offsets that change."""
    log_offsets, offset = read_log_offsets(snapshot), F.col("physical_offset")
    queues = read_queues(snapshot, [queue for queue in log_offsets.next_queue_offsets if queue[0] in cutoffs])
    if not queues:
        return RowsWhere(F.lit(False)), {}
    entries = followed_rows(snapshot, CONSUME_QUEUE).where(
        F.col("topic").isin(*cutoffs) & (offset >= log_offsets.min_offset)
    )
    stays = (F.col("store_timestamp") > _per_topic(cutoffs)) | (offset >= _per_topic(needed_from))
    limits = entries.groupBy("topic").agg(F.coalesce(F.min(F.when(stays, offset)), F.max(offset) + 1))
    ends = {row[0]: row[1] for row in limits.collect()}  # one row per topic
    if not ends:
        return RowsWhere(F.lit(False)), {}
    known = frame_of(
        snapshot.store.spark,
        [(*queue, state.min_offset) for queue, state in queues.items()],
        "topic string, queue_id int, start long",
    )
    is_expired = offset < _per_topic(ends)
    by_queue = (
        entries.join(F.broadcast(known), ["topic", "queue_id"])
        .where(F.col("queue_offset") >= F.col("start"))
        .groupBy("topic", "queue_id")
        .agg(F.min(F.when(is_expired, offset)), F.min(F.when(~is_expired, F.col("queue_offset"))))
    )
    starts, firsts = {}, dict[str, int]()
    for topic, queue_id, first, start in by_queue.collect():  # one row per queue
        if first is not None:
            starts[topic, queue_id] = queues[topic, queue_id].max_offset if start is None else start
            firsts[topic] = min(first, firsts.get(topic, first))
    ranges = [
        (F.col("topic") == topic) & offset.between(first, ends[topic] - 1) for topic, first in firsts.items()
    ]
    return RowsWhere(reduce(Column.__or__, ranges, F.lit(False))), starts


def _settled_records(
    snapshot: Snapshot, cutoffs: Mapping[str, int], end: int, unique_topics: Collection[str]
) -> RowSet:
    """Select the old records in which the topics' messages waited for their due time or transaction.

    All records of a pending message stay. So does a cancellation until its message is old too. A unique topic's timers
    age from their due time, because a cancelled one holds its key for the window after that time.
    """
    cutoff = _per_topic(cutoffs, "real_topic")
    is_unique_timer = (F.col("kind") == "timer") & F.col("real_topic").isin(*unique_topics)
    ages_when_due = F.col("cancels").isNotNull() | is_unique_timer
    parked = followed_rows(snapshot, PARKED).where(
        F.col("real_topic").isin(*cutoffs)
        & (F.col("physical_offset") < end)
        & (~ages_when_due | (F.col("due_ms") <= cutoff))
    )
    candidates = RowSet.of(parked.select("physical_offset", "origin_offset", cutoff.alias("cutoff_ms")))
    if not candidates.count:
        return candidates
    reader, origin = (
        ViewReader(snapshot),
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
    )
    pending = (
        reader.frame("scheduled_messages").select(origin).union(reader.frame("half_messages").select(origin))
    )
    records = snapshot.read(COMMITLOG).where(candidates.near()).select(*_RECORD)
    old = records.join(candidates.joinable(candidates.rows), "physical_offset").where(
        "store_timestamp <= cutoff_ms"
    )
    return RowSet.of(old.join(pending, "origin_offset", "left_anti").select(*_RECORD))


def _per_topic(values: Mapping[str, int], column: str = "topic") -> Column:
    pairs = (part for topic, value in values.items() for part in (F.lit(topic), F.lit(value).cast("long")))
    return F.create_map(*pairs)[F.col(column)]


def _plan_starts(snapshot: Snapshot, starts: Mapping[Queue, int]) -> Plan:
    log_offsets = read_log_offsets(snapshot)
    raised = {
        queue: max(min(start, log_offsets.next_of(*queue)), log_offsets.min_queue_offsets.get(queue, 0))
        for queue, start in starts.items()
    }
    later = replace(log_offsets, min_queue_offsets={**log_offsets.min_queue_offsets, **raised})
    return Plan((replace(bounds_write(snapshot, later), may_lose=False),))
