"""Refuse a broker export that would revive a cancelled message. A broker knows only offsets, not cancellations."""

import shlex

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.export_store.settled import ResumeOffsets
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.messaging.consume.queues.assignment import retry_topics_of
from commitlake.pipelines.reading.query.cancelled import is_cancelled_in, with_cancellations
from commitlake.pipelines.reading.query.waiting import parking_topics
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.encodings.cancel_claims import IS_CANCELLATION_SQL
from commitlake.pipelines.storage.encodings.retry_positions import slowest_offsets
from commitlake.pipelines.storage.log.park import is_parking_topic, target_queue
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    HALF_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    SEND_FORBIDDEN,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.waiting import SCHEDULED_MESSAGES
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, SUBSCRIPTIONS

_PLACES_LISTED = 5
_REMEDIES = {
    "unread": "Run each group until it has passed the unread ones; its listener does not get them. With fair_by, "
    "a group must also finish the earlier messages of all other keys.",
    "without a group": "Subscribe the group that will read them from the broker, and run it until it has passed them.",
    "parked": "A broker resumes a delay level, or its transactions, at the first pending message, so it repeats the "
    "parked ones until the messages up to them are delivered, ended or cancelled for all groups. A unique topic's "
    "timer that was cancelled with --where stays parked until it is due, unless you erase it.",
}


def expect_nothing_revived(snapshot: Snapshot, resume: ResumeOffsets) -> None:
    """Raise BadInput if a broker that opens the export would deliver a message to a group in which it is cancelled."""
    if (log := with_cancellations(snapshot, snapshot.read(COMMITLOG).where(has_content()))) is None:
        return
    # One row per cause, topic and group.
    places = _revived(snapshot, log, resume).groupBy("cause", "target", "reader").count().collect()
    if not places:
        return
    described = sorted(
        f"{plural(messages, 'message')} of {topic} {cause}{f' for group {group}' if group else ''}"
        for cause, topic, group, messages in places
    )
    remedies = [text for cause, text in _REMEDIES.items() if any(row.cause == cause for row in places)]
    raise BadInput(
        f"A broker would deliver cancelled messages: {listed(described, _PLACES_LISTED)}. Nothing was written. "
        f"{' '.join(remedies)} Or export rows, with `commitlake export_store --store "
        f"{shlex.quote(snapshot.store.uri)} --to DIR --format jsonl`.",
        code="EXPORT_REVIVES_CANCELLED",
    )


def _revived(snapshot: Snapshot, log: DataFrame, resume: ResumeOffsets) -> DataFrame:
    """Return a row per cancelled record and `reader` that would get it, with its `target` topic and the `cause`."""
    topic, target, reader, offset = map(F.col, ("topic", "target", "reader", "queue_offset"))
    is_parked = is_parking_topic(topic)
    rows = (
        log.where(F.col("cancelled_in").isNotNull())
        .withColumn("target", F.when(is_parked, target_queue(F.col("properties"))[0]).otherwise(topic))
        .where(~target.isin(*SEND_FORBIDDEN))
        .join(F.broadcast(_readers(snapshot)), "target", "left")
        .where(is_cancelled_in(reader))
        # An ordinary topic is exported in order to be read, even if it has no group yet.
        .where(
            reader.isNotNull() | ~(target.startswith(RETRY_PREFIX) | target.startswith(DEAD_LETTER_PREFIX))
        )
    )
    start = F.coalesce(F.try_element_at("next_offsets", "queue_id"), F.lit(0))
    is_ahead = ~is_parked & has_queue_entry() & (offset >= start)
    for level, position in resume.levels.items():
        is_ahead |= (topic == SCHEDULE_TOPIC) & (F.col("queue_id") == level - 1) & (offset >= position)
    if resume.half is not None:
        is_ahead |= (topic == HALF_TOPIC) & (offset >= resume.half)
    if TIMER_TOPIC in parking_topics(snapshot):
        # An import knows no cancellations, so it delivers every timer that is not settled.
        exported = snapshot.read(COMMITLOG).where(f"{IS_CANCELLATION_SQL} IS NOT TRUE")
        pending = ViewReader(snapshot, {COMMITLOG.name: exported}).frame(SCHEDULED_MESSAGES.name)
        rows = rows.join(pending.select("physical_offset", "kind"), "physical_offset", "left")
        is_ahead |= F.col("kind") == "timer"
    cause = F.when(is_parked, "parked").when(reader.isNull(), "without a group").otherwise("unread")
    return rows.where(is_ahead).withColumn("cause", cause)


def _readers(snapshot: Snapshot) -> DataFrame:
    """List each topic's groups, with their offsets by queue id. A queue without one may be read from its start."""
    committed, deleted = slowest_offsets(snapshot.rows(CONSUMER_OFFSETS)), deleted_groups(snapshot)
    pairs = {key[:2] for key in committed} | {(row.group, row.topic) for row in snapshot.rows(SUBSCRIPTIONS)}
    pairs |= {(group, name) for group, topic in pairs for name in retry_topics_of(snapshot, group, topic)}
    offsets: dict[tuple[str, str], dict[int, int]] = {pair: {} for pair in pairs}
    for (group, topic, queue_id), offset in committed.items():
        offsets[group, topic][queue_id] = offset
    rows = [(*pair, by_queue) for pair, by_queue in offsets.items() if pair[0] not in deleted]
    return frame_of(snapshot.store.spark, rows, "reader string, target string, next_offsets map<int, long>")
