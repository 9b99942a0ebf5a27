"""Plan the writes of an archive run: topics, positions, and appends of pulled messages.

Every plan applies a queue's change only if its position is still the one that the run saw. Together with compare-and-swap
on the log, this appends each message once, however many runs pull it.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TypedDict

from pyspark.sql import functions as F

from commitlake.pipelines.brokers.archive.checkpoints import rows_show_positions
from commitlake.pipelines.brokers.archive.merging import MergedTopic, place_chunks
from commitlake.pipelines.brokers.archive.staging import PulledRange, StagedRanges
from commitlake.pipelines.brokers.archive.survey import QueueState
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.erase.incoming import redact_copies
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.log.append import append_writes, log_rows
from commitlake.pipelines.storage.log.archive_positions import (
    ArchivePosition,
    Positions,
    positions_writes,
    read_archive_positions,
    remember_positions,
    with_losses,
)
from commitlake.pipelines.storage.log.whole_import import expect_whole_import
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_make_topics, read_topics
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


def unwritable_topics(snapshot: Snapshot, topics: Iterable[str]) -> dict[str, BadInput]:
    """Return an error for each of the topics that cannot be created or is not writable."""
    known = PutTopics(read_topics(snapshot), snapshot.store.settings, read_groups(snapshot))
    return {
        topic: BadInput(f"The store cannot take the messages: {violation}.", code="TOPIC_NOT_WRITABLE")
        for topic, violation in known.violations(topics).items()
    }


def plan_topics(snapshot: Snapshot, queues: Sequence[RemoteQueue]) -> Plan:
    """Plan creating the missing topics, with as many queues as their largest broker has.

    Raises:
        BadInput: If a topic cannot be created or is not writable.
    """
    settings, existing = snapshot.store.settings, read_topics(snapshot)
    counts = {queue.topic: queue.queue_id + 1 for queue in sorted(queues, key=lambda queue: queue.queue_id)}
    for error in unwritable_topics(snapshot, counts).values():
        raise error
    limit = settings["maxTopicQueueNums"]
    missing = [
        TopicConfig(topic, min(count, limit), min(count, limit))
        for topic, count in counts.items()
        if topic not in existing
    ]
    return plan_make_topics(snapshot, missing) if missing else Plan()


class SurveyedPositions(TypedDict):
    positions: Positions
    applied: Mapping[RemoteQueue, QueueState]


class ArchiveStep(TypedDict):
    positions: Positions
    applied: Sequence[PulledRange]


def plan_positions(
    snapshot: Snapshot, states: Mapping[RemoteQueue, QueueState], now_ms: int
) -> Plan[SurveyedPositions]:
    """Plan recording surveyed positions. The result has the new `positions`, and the states that were `applied`."""
    positions = dict(read_archive_positions(snapshot))
    applied = {
        queue: state for queue, state in states.items() if _is_unmoved(positions.get(queue), state.seen)
    }
    positions |= {queue: state.position for queue, state in applied.items()}
    lost = [(queue.topic, state.lost) for queue, state in applied.items()]
    gaps = [queue.topic for queue, state in applied.items() if state.warning]
    writes = with_losses(snapshot, positions_writes(snapshot, positions), lost, now_ms, gaps)
    return Plan(writes, {"positions": positions, "applied": applied})


def plan_checkpoint(snapshot: Snapshot) -> Plan:
    """Plan a checkpoint that earlier appends have deferred."""
    return Plan(positions_writes(snapshot, read_archive_positions(snapshot), may_lose=True))


def plan_append(
    snapshot: Snapshot,
    staged: StagedRanges,
    merged: Sequence[MergedTopic],
    seen: Positions,
    now_ms: int,
    targets: Mapping[RemoteQueue, int] | None = None,
) -> Plan[ArchiveStep]:
    """Plan appending the topics that were pulled from the positions `seen`.

    A topic is left out if one of its queues has moved, because the others alone would skip older messages. The result has
    the new `positions`, and the ranges that were `applied`.

    With `targets`, the checkpoint is left for later if every queue reaches its offset there and the rows show that.
    """
    positions, settings = dict(read_archive_positions(snapshot)), snapshot.store.settings
    topics = [
        topic
        for topic in merged
        if all(_is_unmoved(positions.get(each.queue), seen[each.queue]) for each in topic.ranges)
    ]
    ranges = [each for topic in topics for each in topic.ranges]
    log_offsets = read_log_offsets(snapshot)
    configs = read_topics(snapshot)
    queue_counts = {topic: config.archive_queue_nums for topic, config in configs.items()}
    priority_topics = {topic for topic, config in configs.items() if config.has_priorities}
    placement = place_chunks(
        topics, log_offsets, queue_counts, settings.segment_bytes, now_ms, priority_topics
    )
    for each in ranges:
        positions[each.queue] = _after(seen[each.queue], each, placement.last_offsets.get(each.queue))
    result: ArchiveStep = {"positions": positions, "applied": ranges}
    can_defer = (
        targets is not None
        and all(queue in positions and positions[queue].next_offset >= end for queue, end in targets.items())
        and rows_show_positions(ranges)
    )
    checkpoint = () if can_defer else positions_writes(snapshot, positions, may_lose=bool(placement.places))
    checkpoint = with_losses(snapshot, checkpoint, [(each.queue.topic, each.lost) for each in ranges], now_ms)
    if not placement.places:
        return Plan(checkpoint, result)
    expect_whole_import(snapshot, log_offsets.next_offset)
    columns = {
        "store_host": F.lit(settings.store_host),
        "prepared_transaction_offset": F.lit(0),
        # Without a due time, a message that upstream has delivered is not scheduled again.
        **dict.fromkeys(("due_ms", "source_offset", "origin_offset", "purpose", "claim"), F.lit(None)),
    }
    placed = staged.rows(placement.places)
    rows = log_rows(placed, columns, placement.log_offsets, F.col("append_id"), settings.segment_bytes)
    remember = partial(remember_positions, snapshot, dict(positions)) if can_defer else None
    writes = append_writes(
        snapshot, redact_copies(snapshot, rows), placement.planned, placement.log_offsets, remember
    )
    return Plan((*writes, *checkpoint), result)


def _is_unmoved(current: ArchivePosition | None, seen: ArchivePosition | None) -> bool:
    if current is None or seen is None:
        return current is seen
    return (current.next_offset, current.append_id) == (seen.next_offset, seen.append_id)


def _after(position: ArchivePosition, pulled: PulledRange, last_offset: int | None) -> ArchivePosition:
    if pulled.next_offset == position.next_offset:
        return position
    message_id, stored_ms = pulled.last or (None, None)
    if last_offset is not None:
        position = replace(position, physical_offset=last_offset, append_id=pulled.append_id)
    return replace(
        position,
        next_offset=pulled.next_offset,
        end_offset=max(position.end_offset, pulled.end_offset),
        message_id=message_id,
        store_timestamp=stored_ms,
    )
