"""Count or dead-letter the retries that a group has yet to receive: those still delayed, and those in its retry topics."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.fetching.batches import with_origin
from commitlake.pipelines.messaging.consume.offsets.committed import (
    Offset,
    OffsetAdvance,
    plan_commit,
    plan_in_flight,
    read_in_flight,
    read_offsets,
    read_retry_positions,
)
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import all_queues_of, retry_topics_of
from commitlake.pipelines.messaging.consume.retries.survey import RetryRouting, needs_survey, plan_survey
from commitlake.pipelines.messaging.delay.deliver import FOLLOWER as DELIVERY
from commitlake.pipelines.messaging.retry.operation import commit_send_backs
from commitlake.pipelines.messaging.retry.redrive import without_cancelled
from commitlake.pipelines.messaging.retry.send_back import DEAD_LETTER, claim_of
from commitlake.pipelines.messaging.retry.send_back_plan import FailedMessages
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.reading.query.queues import awaiting_dispatch, read_queues
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions
from commitlake.pipelines.storage.log.claims import SETTLE, unclaimed
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.imported import has_imports, in_deleted_queue
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, TIMER_TOPIC, retry_topic
from commitlake.pipelines.storage.rocketmq.properties import properties_map
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import followed_rows, seen_by, undispatched
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.retries import unread_retries
from commitlake.schemas import CLAIMS, COMMITLOG, CONSUME_QUEUE, FINISHED_AHEAD, KEY_POSITIONS, PARKED, Table


@dataclass(frozen=True)
class WaitingRetries:
    """The retries and redrives of one topic that a group has yet to receive.

    Attributes:
        delayed: The number that wait for their backoff to end.
        queued: The number that are in a retry topic.
        origins: The topics that they name.
    """

    delayed: int = 0
    queued: int = 0
    origins: tuple[str, ...] = ()

    @property
    def total(self) -> int:
        return self.delayed + self.queued

    def __str__(self) -> str:
        total = plural(self.total, "waiting retry", "waiting retries")
        return f"{total} ({self.delayed:,} delayed, {self.queued:,} due)"


def count_waiting(
    snapshot: Snapshot, group: str, topics: Collection[str], *, with_cancelled: bool = True
) -> dict[str, WaitingRetries]:
    """Count a group's waiting retries per topic. Topics without any are left out.

    Args:
        with_cancelled: Also count those that the group has yet to pass, but will not receive.
    """
    if (rows := _waiting_rows(snapshot, group, topics)) is None:
        return {}
    if not with_cancelled:
        rows = without_cancelled(snapshot, rows.withColumn("group", F.lit(group)))
    is_delayed = F.col("claim") == SETTLE
    # Collects one row per topic.
    counts = rows.groupBy("origin").agg(F.count_if(is_delayed), F.count_if(~is_delayed)).collect()
    routing, found = RetryRouting.of(snapshot, group), {}
    for topic in topics:
        if own := sorted(row for row in counts if routing.belongs_to(row.origin, topic)):
            origins, delayed, queued = zip(*own, strict=True)
            found[topic] = WaitingRetries(sum(delayed), sum(queued), origins)
    return found


def dead_letter_waiting(context: JobContext, group: str, topic: str, reason: str) -> int:
    """Turn a group's waiting retries of a topic into dead letters, and return their number. Idempotent.

    The dead letters take the claims that a delivery or another retry would take, so neither can follow. The offsets are
    committed afterwards, like those of a consumer.
    """
    before = _retry_queue_ends(context.store.snapshot(), group, topic)
    dead_lettered = _dead_letter_once(context, group, topic, reason)
    # A retry that was delivered meanwhile is a dead letter too, but would still count as lag.
    if _retry_queue_ends(context.store.snapshot(), group, topic) != before:
        dead_lettered += _dead_letter_once(context, group, topic, reason)
    return dead_lettered


def _retry_queue_ends(snapshot: Snapshot, group: str, topic: str) -> list[int]:
    queues = _queues_of(snapshot, retry_topics_of(snapshot, group, topic))
    return [read_log_offsets(snapshot).next_of(*queue) for queue in queues]


def _retry_offsets(snapshot: Snapshot, group: str, topic: str, origins: Sequence[str]) -> list[object]:
    """Return the offsets on which a topic's waiting retries depend. A running group moves its others all the time."""
    queues = _queues_of(snapshot, retry_topics_of(snapshot, group, topic))
    by_origin = [read_offsets(snapshot, group, origin=origin) for origin in origins]
    keys = read_key_positions(snapshot, group).items()
    lagging = {key: each for key, each in keys if key.queue in queues and key.origin in ("", *origins)}
    return [lagging, *(offsets.get(queue) for offsets in by_origin for queue in queues)]


def _queues_of(snapshot: Snapshot, topics: Sequence[str]) -> list[Queue]:
    return [queue for topic in topics for queue in all_queues_of(snapshot, topic)]


def _dead_letter_once(context: JobContext, group: str, topic: str, reason: str) -> int:
    snapshot = context.store.snapshot()
    if awaiting_dispatch(snapshot, retry_topics_of(snapshot, group, topic)):
        dispatch(context)  # offsets cannot pass undispatched retries
    if needs_survey(context.store.snapshot(), group):
        context.commit(lambda snapshot: plan_survey(snapshot, group, context.now_ms))
    snapshot = context.store.snapshot()
    advances = _advances_to_end(snapshot, group, topic)
    waiting, dead_lettered = count_waiting(snapshot, group, [topic]).get(topic), 0
    if waiting is not None:
        # The default configuration has a retry queue. Without one, a send-back would drop the messages.
        config = SubscriptionGroupConfig(group)
        failed = FailedMessages(
            lambda snapshot: _as_failures(snapshot, group, topic, waiting.origins, reason),
            waiting.total,
            basis=lambda snapshot: _retry_offsets(snapshot, group, topic, waiting.origins),
        )
        dead_lettered = commit_send_backs(context, config, failed, context.run_id, None)["dead_lettered"]
    if advances := [replace(each, keys=KeyPositions(each.next_offset)) for each in advances]:
        context.commit(lambda snapshot: _plan_unblock(snapshot, group, advances))
        context.commit(lambda snapshot: plan_commit(snapshot, group, "", advances, context.now_ms))
    return dead_lettered


def waiting_predicate(snapshot: Snapshot, group: str, topic: str, origins: Sequence[str]) -> str:
    """Return SQL over `messages` that matches a group's waiting retries of a topic, and delayed ones once delivered."""
    committed, positions = read_offsets(snapshot, group), read_retry_positions(snapshot, group)
    terms = []
    for name in retry_topics_of(snapshot, group, topic):
        for queue in all_queues_of(snapshot, name) or [(name, 0)]:
            place = f"topic = {text_literal(name)} AND queue_id = {queue[1]}"
            if name != retry_topic(group):
                terms.append(f"{place} AND queue_offset >= {committed.get(queue, Offset(0)).next_offset}")
                continue
            for origin in origins:
                offset = positions[queue].of(origin) if queue in positions else 0
                # A retry may name its topic without the group's namespace.
                names = sorted({origin, origin.removeprefix(group[: group.find("%") + 1])})
                named = f"properties['RETRY_TOPIC'] IN ({', '.join(map(text_literal, names))})"
                terms.append(f"{place} AND queue_offset >= {offset} AND {named}")
    log_end = read_log_offsets(snapshot).next_offset
    return f"({' OR '.join(terms)}) AND coalesce(source_offset, physical_offset) < {log_end}"


def _advances_to_end(snapshot: Snapshot, group: str, topic: str) -> list[OffsetAdvance]:
    """List the commits that move a group past the dispatched retries of a topic."""
    committed, routing = _pinned_offsets(snapshot, group), RetryRouting.of(snapshot, group)
    advances = [
        OffsetAdvance(queue, positions.surveyed_to, committed[queue].generation, was=offset, origin=origin)
        for queue, positions in read_retry_positions(snapshot, group).items()
        for origin, offset in positions.behind.items()
        if routing.belongs_to(origin, topic)
    ]
    if not (pop_queues := _queues_of(snapshot, retry_topics_of(snapshot, group, topic)[1:])):
        return advances
    for queue, bounds in read_queues(snapshot, pop_queues).items():
        advances.append(OffsetAdvance(queue, bounds.max_offset, committed.get(queue, Offset(0)).generation))
    return advances


def _plan_unblock(snapshot: Snapshot, group: str, advances: Sequence[OffsetAdvance]) -> Plan:
    """Plan to remove the retries that block an orderly group from `in_flight`, if the advances pass them."""
    blocking, positions = read_in_flight(snapshot, group), read_retry_positions(snapshot, group)
    for each in advances:
        lowest = each.next_offset
        if each.origin is not None:
            positions[each.queue] = positions[each.queue].moved(each.origin, each.next_offset)
            lowest = positions[each.queue].lowest
        others = [wait for wait in blocking.get(each.queue, ()) if wait.queue_offset != each.was]
        blocking[each.queue] = tuple(wait for wait in others if wait.queue_offset >= lowest)
    return plan_in_flight(snapshot, group, blocking, advances)


def _as_failures(
    snapshot: Snapshot, group: str, topic: str, origins: Sequence[str], reason: str
) -> DataFrame:
    """Return the waiting retries in the form of `decide_retries`, each to become a dead letter."""
    rows = _waiting_rows(snapshot, group, [topic], skips_empty=False)
    assert rows is not None
    return rows.where(F.col("origin").isin(*origins)).select(
        "segment",
        "source_offset",
        "claim",
        F.lit(DEAD_LETTER).alias("purpose"),
        F.lit(-1).alias("delay_level"),
        # A send-back adds one, but no attempt was made.
        F.try_subtract("reconsume_times", F.lit(1)).alias("reconsume_times"),
        F.col("source_offset").alias("order"),
        F.lit(reason).alias("error"),
    )


def _waiting_rows(
    snapshot: Snapshot, group: str, topics: Collection[str], skips_empty: bool = True
) -> DataFrame | None:
    """Return a group's waiting retries of all topics, and those in the POP retry topics of `topics`.

    The columns are `segment`, `source_offset` (the record's own offset), `origin_offset`, `reconsume_times`, `origin` (a
    topic) and the `claim` that ends the wait. None if `skips_empty` and metadata shows that there are none.
    """
    committed, log_offsets = _pinned_offsets(snapshot, group), read_log_offsets(snapshot)
    names = sorted({name for topic in topics for name in retry_topics_of(snapshot, group, topic)})
    queues = _queues_of(snapshot, names)
    parts = []
    if not skips_empty or any(
        committed.get(queue, Offset(0)).next_offset < log_offsets.next_of(*queue) for queue in queues
    ):
        parts.append(_queued(snapshot, group, names, committed))
    has_delayed = any(name in (SCHEDULE_TOPIC, TIMER_TOPIC) for name, _ in log_offsets.next_queue_offsets)
    # A send-back creates the retry topic first, but a broker may have been imported without its topics.
    if has_delayed and (queues or has_imports(snapshot)):
        parts.append(_delayed(snapshot, group, names))
    return reduce(DataFrame.unionByName, parts) if parts else None


def _queued(
    snapshot: Snapshot, group: str, names: Sequence[str], committed: Mapping[Queue, Offset]
) -> DataFrame:
    positions = read_retry_positions(snapshot, group)
    starts = {queue: offset.next_offset for queue, offset in committed.items() if queue[0] in names}
    starts |= {queue: each.surveyed_to for queue, each in positions.items()}
    behind = {
        (*queue, origin): offset
        for queue, each in positions.items()
        for origin, offset in each.behind.items()
    }
    generations = {queue: committed[queue].generation for queue in starts}
    lowest = _value_for({queue: committed[queue].next_offset for queue in starts}, "topic", "queue_id")
    unread = followed_rows(snapshot, CONSUME_QUEUE).where(
        F.col("topic").isin(*names) & (F.col("queue_offset") >= F.coalesce(lowest, F.lit(0)))
    )
    log = _log_from(snapshot, unread, CONSUME_QUEUE).where(
        F.col("topic").isin(*names) & has_content() & has_queue_entry() & ~in_deleted_queue(snapshot)
    )
    start = F.coalesce(
        _value_for(behind, "topic", "queue_id", "origin"), _value_for(starts, "topic", "queue_id"), F.lit(0)
    )
    generation = F.coalesce(_value_for(generations, "topic", "queue_id"), F.lit(0))
    rows = with_origin(log, group).where(F.col("queue_offset") >= start)
    if any(
        row.topic in names
        for table in (KEY_POSITIONS, FINISHED_AHEAD)
        for row in snapshot.rows(table, group=group)
    ):
        rows = rows.withColumns(
            {"retry_group": F.lit(group), "properties": properties_map(F.col("properties"))}
        )
        rows = ViewReader(snapshot, {"queued": rows}).evaluate(unread_retries("SELECT * FROM {queued}"))
    return unclaimed(snapshot, _described(rows, claim_of(group, generation)))


def _delayed(snapshot: Snapshot, group: str, names: Sequence[str]) -> DataFrame:
    is_retry, settled = F.col("real_topic").isin(*names), seen_by(snapshot, DELIVERY)
    may_wait = (F.col("due_ms") > settled.clock_ms) | (F.col("append_seq") > settled.append_seq)
    log = _log_from(snapshot, followed_rows(snapshot, PARKED).where(is_retry & may_wait), PARKED)
    rows = ViewReader(snapshot, {COMMITLOG.name: log}).frame("scheduled_messages").where(is_retry)
    pending = log.join(rows.select("physical_offset", "real_topic"), "physical_offset")
    return _described(with_origin(pending.withColumn("topic", F.col("real_topic")), group), F.lit(SETTLE))


def _pinned_offsets(snapshot: Snapshot, group: str) -> dict[Queue, Offset]:
    """Read a group's offsets, and pin its other positions and the derived tables, so that none can be ahead of the log."""
    offsets = read_offsets(snapshot, group)
    for table in (KEY_POSITIONS, FINISHED_AHEAD, CONSUME_QUEUE, PARKED, CLAIMS):
        snapshot.version(table)
    return offsets


def _log_from(snapshot: Snapshot, entries: DataFrame, derived: Table) -> DataFrame:
    """Read the log from the first of some entries of a derived table, or else only the part that the table lacks."""
    first = entries.agg(F.min("physical_offset")).collect()[0][0]
    return snapshot.read(
        COMMITLOG, undispatched(snapshot, derived) if first is None else between("physical_offset", first)
    )


def _described(rows: DataFrame, claim: Column) -> DataFrame:
    return rows.select(
        "segment",
        F.col("physical_offset").alias("source_offset"),
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        "reconsume_times",
        "origin",
        claim.alias("claim"),
    )


def _value_for(values: Mapping[tuple, int], *columns: str) -> Column:
    """Look up the columns' values in a small mapping; null if they are not among its keys."""
    keys = F.array(*(F.lit(" ".join(map(str, key))) for key in values)).cast("array<string>")
    found = F.map_from_arrays(keys, F.array(*map(F.lit, values.values())).cast("array<long>"))
    return F.try_element_at(found, F.concat_ws(" ", *(F.col(name).cast("string") for name in columns)))
