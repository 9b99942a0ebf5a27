"""Merge a topic's pulled queues by upstream store time, and assign the messages' offsets in the store."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from commitlake.pipelines.brokers.archive.staging import ChunkPlace, PulledRange
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.storage.log.append import log_offsets_after
from commitlake.pipelines.storage.log.place import relative_queue_offsets, running_offsets, segment_starts
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.plan import PlannedContents


@dataclass(frozen=True)
class MergedTopic:
    """The messages of one topic that an append takes.

    Attributes:
        ranges: The pulled ranges, truncated at a common time.
        order: For each message in log order, its index among the messages of all `ranges`.
    """

    ranges: Sequence[PulledRange]
    order: np.ndarray


@dataclass(frozen=True)
class ChunkPlacement:
    """The offsets of one append: of each chunk, of each upstream queue's last message, and of the log after it."""

    places: Mapping[str, ChunkPlace]
    last_offsets: Mapping[RemoteQueue, int]
    planned: PlannedContents
    log_offsets: LogOffsets


def merge_topic(ranges: Sequence[PulledRange], targets: Mapping[RemoteQueue, int], most: int) -> MergedTopic:
    """Order at most `most` messages, up to the first point at which a queue may have an older one that was not pulled.

    Within a millisecond, the messages of one broker follow its commit log. A queue keeps its order even if its broker's
    clock went backwards.

    Args:
        targets: The offset at which the run ends for each queue.
    """
    counts = [len(each.messages) for each in ranges]
    names = sorted({each.queue.broker_name for each in ranges})
    times, offsets = (
        np.concatenate([np.maximum.accumulate(each.messages[name]) for each in ranges])
        for name in ("store_timestamp", "physical_offset")
    )
    brokers = np.repeat([names.index(each.queue.broker_name) for each in ranges], counts)
    order = np.lexsort((offsets, brokers, times))
    ranks = np.empty_like(order)
    ranks[order] = np.arange(len(order))
    by_range = np.split(ranks, np.cumsum(counts)[:-1])
    for each, own in zip(ranges, by_range, strict=True):
        if each.next_offset < targets[each.queue]:
            most = min(most, int(own[-1]) + 1 if len(own) else 0)
    kept = [each.first(int(np.searchsorted(own, most))) for each, own in zip(ranges, by_range, strict=True)]
    return MergedTopic(kept, (np.cumsum(ranks < most) - 1)[order[:most]])


def place_chunks(
    topics: Sequence[MergedTopic],
    before: LogOffsets,
    queue_counts: Mapping[str, int],
    segment_bytes: int,
    now_ms: int,
    priority_topics: Container[str] = (),
) -> ChunkPlacement:
    """Assign consecutive offsets to the merged messages.

    Upstream queue N goes to queue N modulo the topic's count. In a topic with priorities, N is a level, so a higher one than
    the topic has goes to its last queue.
    """
    places, last_offsets = {}, {}
    next_offsets, log_offset, first_offset, rows = (
        dict(before.next_queue_offsets),
        before.next_offset,
        None,
        0,
    )
    for merged in (each for each in topics if len(each.order)):
        topic, order = merged.ranges[0].queue.topic, merged.order
        counts = [len(each.messages) for each in merged.ranges]
        upstream, queues = [each.queue.queue_id for each in merged.ranges], queue_counts.get(topic, 1)
        queue_ids = [
            min(each, queues - 1) if topic in priority_topics else each % queues for each in upstream
        ]
        sizes = np.concatenate([each.messages["size_bytes"] for each in merged.ranges], dtype=np.int64)[order]
        roll_rows, roll_offsets, log_offset = segment_starts(sizes, log_offset, segment_bytes)
        physical, relative = np.empty_like(sizes), np.empty_like(sizes)
        physical[order] = running_offsets(sizes, roll_rows, roll_offsets)
        taken, relative[order] = relative_queue_offsets(
            np.repeat(queue_ids, counts)[order], np.ones_like(sizes)
        )
        start = 0
        for each, queue_id in zip(merged.ranges, queue_ids, strict=True):
            for name, count in each.chunks.items():
                own, start = slice(start, start + count), start + count
                queue_offsets = relative[own] + next_offsets.get((topic, queue_id), 0)
                places[name] = ChunkPlace(topic, queue_id, physical[own], queue_offsets)
                last_offsets[each.queue] = int(physical[start - 1])
        for queue_id, count in taken.items():
            next_offsets[topic, queue_id] = next_offsets.get((topic, queue_id), 0) + count
        first_offset = int(roll_offsets[0]) if first_offset is None else first_offset
        rows += len(sizes)
    planned = PlannedContents(rows, first_offset, max(last_offsets.values(), default=None), log_offset)
    after = log_offsets_after(before, log_offset, max(now_ms, before.last_store_timestamp), next_offsets)
    return ChunkPlacement(places, last_offsets, planned, after)
