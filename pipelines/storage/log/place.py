"""Assign log offsets and queue offsets to the messages of a put without a shuffle.

The driver computes each split's start offsets from the counts. The counters in `offset_columns` continue from them.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.append import log_offsets_after
from commitlake.pipelines.storage.log.count import CountedSplit, Queue, SplitId, extra_digits
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.plan import PlannedContents


class CounterRange(NamedTuple):
    """A half-open range of row numbers, bytes or offsets that is reserved for one Spark file split."""

    start: int
    end: int


@dataclass(frozen=True)
class SplitStarts:
    """The row numbers, bytes and queue offsets reserved for one Spark file split, so that its task can work alone.

    Attributes:
        rows: Input row numbers, including invalid rows.
        bytes: Cumulative record bytes since the start of the append, excluding end-of-segment padding.
        turns: Values of each topic's round-robin counter.
        queues: Queue offsets per (topic, queue id).
        units: If the split has producer batches, the queue and offset of each. Replaces `turns` and `queues`.
    """

    rows: CounterRange
    bytes: CounterRange
    turns: Mapping[str, CounterRange] = field(default_factory=dict)
    queues: Mapping[Queue, CounterRange] = field(default_factory=dict)
    units: SendUnitOffsets | None = None


class SendUnitOffsets(NamedTuple):
    """The queues and queue offsets assigned to an input, as arrays with one element per producer batch or single message.

    Attributes:
        first_rows: The number of its first input row.
        end_rows: The number of the input row after its last.
        queue_ids: The queue in which it is stored. For a delayed or transactional message, this is in a system topic.
        queue_offsets: The offset of its first message in that queue.
        chosen_queue_ids: The queue in its target topic.
    """

    first_rows: np.ndarray
    end_rows: np.ndarray
    queue_ids: np.ndarray
    queue_offsets: np.ndarray
    chosen_queue_ids: np.ndarray


NO_TURNS = CounterRange(0, 0)
NO_UNITS = SendUnitOffsets(*[np.zeros(0, np.int64)] * 5)


@dataclass(frozen=True)
class Placement:
    """The offset ranges reserved for each input split of one append, and the log's end offsets after it.

    Attributes:
        roll_bytes: Cumulative record bytes at the start of each split and segment, ascending from 0.
        roll_gaps: For each of `roll_bytes`, the amount to add to cumulative bytes to get physical offsets.
        from_row: First input row.
        to_row: End input row, exclusive.
        first_offset: Physical offset of the first message; None if there is none.
        last_offset: Physical offset of the last message; None for message batches, which have only a total size.
    """

    splits: Mapping[SplitId, SplitStarts]
    queue_nums: Mapping[str, int]
    roll_bytes: np.ndarray
    roll_gaps: np.ndarray
    from_row: int
    to_row: int
    rows: int
    first_offset: int | None
    last_offset: int | None
    log_offsets: LogOffsets

    @property
    def planned(self) -> PlannedContents:
        """The expected row count and offsets of the append, against which its Delta commit is verified."""
        return PlannedContents(self.rows, self.first_offset, self.last_offset, self.log_offsets.next_offset)


def place(
    splits: Sequence[CountedSplit],
    from_row: int,
    before: LogOffsets,
    segment_bytes: int,
    queue_nums: Mapping[str, int],
    store_timestamp: int,
) -> Placement:
    """Reserve consecutive log and queue offsets for each input split, starting at the current end of the log.

    This runs on the driver and needs only the row counts and record sizes from the first pass over the input.

    Round robin starts at the sum of the topic's queue end offsets modulo its queue count. Segments roll at the same
    offsets as in RocketMQ (docs/rocketmq/store.md 1.5).
    """
    next_offsets = Counter(before.next_queue_offsets)
    turns: dict[str, int] = {}
    for topic in {topic for split in splits for topic in split.topics}:
        turns[topic] = sum(
            offset for (other, _), offset in before.next_queue_offsets.items() if other == topic
        )

    starts: dict[SplitId, SplitStarts] = {}
    row_of_next, byte_of_next, log_offset = from_row, 0, before.next_offset
    roll_bytes, roll_gaps = [np.zeros(0, np.int64)], [np.zeros(0, np.int64)]
    last_offset = None
    for split in splits:
        chosen = _unit_queues(split, turns, queue_nums)
        sizes = _unit_sizes(split, chosen, turns, queue_nums)
        roll_units, roll_offsets, log_offset = segment_starts(sizes, log_offset, segment_bytes)
        bytes_before = byte_of_next + np.r_[0, np.cumsum(sizes)]
        roll_bytes.append(bytes_before[roll_units])
        roll_gaps.append(roll_offsets - bytes_before[roll_units])
        if len(sizes):
            last_offset = log_offset - int(sizes[-1]) if chosen is None else None
        taken = SplitStarts(
            CounterRange(row_of_next, row_of_next + split.rows),
            CounterRange(byte_of_next, int(bytes_before[-1])),
        )
        if chosen is not None:
            starts[split.id] = replace(taken, units=_place_units(split, row_of_next, chosen, next_offsets))
        else:
            turns_taken, queues_taken = _turn_queues(split, turns, next_offsets, queue_nums)
            starts[split.id] = replace(taken, turns=turns_taken, queues=queues_taken)
        row_of_next, byte_of_next = taken.rows.end, taken.bytes.end

    rows = sum(split.good_rows for split in splits)
    all_bytes, gaps = np.concatenate(roll_bytes), np.concatenate(roll_gaps)
    first_offset = int(gaps[0]) if len(gaps) else None
    return Placement(
        starts,
        queue_nums,
        all_bytes,
        gaps,
        from_row,
        row_of_next,
        rows,
        first_offset,
        last_offset,
        log_offsets_after(before, log_offset, store_timestamp, next_offsets),
    )


def _unit_queues(
    split: CountedSplit, turns: dict[str, int], queue_nums: Mapping[str, int]
) -> np.ndarray | None:
    """Choose the queue of each producer batch or single message, advancing the round-robin counters in `turns`.

    Returns None if the split has no producer batches.
    """
    if split.units is None:
        return None
    queue_ids = []
    for unit in split.units:
        queue_id = unit.queue_id
        if queue_id is None:
            queue_id = turns[unit.topic] % queue_nums[unit.topic]
            turns[unit.topic] += 1
        queue_ids.append(queue_id)
    return np.array(queue_ids, np.int64)


def _unit_sizes(
    split: CountedSplit, chosen: np.ndarray | None, turns: Mapping[str, int], queue_nums: Mapping[str, int]
) -> np.ndarray:
    """Return the stored size of each message or producer batch, now that its queue is known.

    Delayed and transactional messages store their target queue id as text, so their size depends on its digits.
    """
    if split.units is not None and chosen is not None:
        sizes = np.array([unit.size_bytes for unit in split.units], np.int64)
        parked = np.array([unit.parked is not None for unit in split.units], bool)
        return sizes + np.where(parked, extra_digits(chosen), 0)
    assert split.sizes is not None, "splits are placed from counts with sizes"
    sizes = split.sizes.astype(np.int64)
    for topic, (rows, taken) in split.wide.items():
        sizes[rows] += extra_digits((turns[topic] + taken) % queue_nums[topic])
    return sizes


def segment_starts(
    sizes: np.ndarray, log_offset: int, segment_bytes: int
) -> tuple[np.ndarray, np.ndarray, int]:
    """Find where records of the given sizes roll over to a new segment when appended at `log_offset`.

    Returns:
        The indexes of the first record and of each one that starts a segment, their offsets, and the new log end offset.

    Raises:
        StoreError: If a record is larger than a segment.
    """
    ends = np.cumsum(sizes)
    roll_units, roll_offsets = [], []
    unit = 0
    while unit < len(sizes):
        room = segment_bytes - log_offset % segment_bytes - BLANK_BYTES
        before = int(ends[unit - 1]) if unit else 0
        fitting = int(np.searchsorted(ends, before + room, side="right"))
        if fitting == unit:  # nothing more fits: pad this segment and start the next
            log_offset += segment_bytes - log_offset % segment_bytes
            room = segment_bytes - BLANK_BYTES
            fitting = int(np.searchsorted(ends, before + room, side="right"))
            if fitting == unit:
                size = int(ends[unit]) - before
                raise StoreError(
                    f"A record of {size} bytes does not fit a segment of {segment_bytes} bytes "
                    f"(mappedFileSizeCommitLog; at most {room} are usable). The message outgrew the limit when its topic "
                    "and properties were changed for re-appending. Nothing was written.",
                    code="RECORD_TOO_LARGE",
                )
        roll_units.append(unit)
        roll_offsets.append(log_offset)
        log_offset += int(ends[fitting - 1]) - before
        unit = fitting
    return np.array(roll_units, np.int64), np.array(roll_offsets, np.int64), log_offset


def _turn_queues(
    split: CountedSplit, turns: dict[str, int], next_offsets: Counter[Queue], queue_nums: Mapping[str, int]
) -> tuple[Mapping[str, CounterRange], Mapping[Queue, CounterRange]]:
    """Reserve round-robin positions and queue offsets for one input split, advancing `turns` and `next_offsets`."""
    turns_taken = {
        topic: CounterRange(turns[topic], turns[topic] + taken) for topic, taken in split.turns.items()
    }
    # A topic whose rows are all parked has no counter of its own, but a sharding key still needs its queue count.
    turns_taken = {topic: NO_TURNS for topic, _ in split.parked_for} | turns_taken
    rows = Counter(split.rows_by_queue) + split.parked
    for (topic, turn), parked in split.parked_turns.items():
        rows[topic, (turns[topic] + turn) % queue_nums[topic]] -= parked
    for topic, taken in split.turns.items():
        queues = queue_nums[topic]
        whole_rounds, rest = divmod(taken, queues)
        for queue_id in range(queues):
            rows[topic, queue_id] += whole_rounds
        for turn in range(turns[topic], turns[topic] + rest):
            rows[topic, turn % queues] += 1
        turns[topic] += taken
    counts = {queue: count for queue, count in rows.items() if count}
    queues_taken = {
        queue: CounterRange(next_offsets[queue], next_offsets[queue] + count)
        for queue, count in counts.items()
    }
    next_offsets.update(counts)
    return turns_taken, queues_taken


def _place_units(
    split: CountedSplit, first_row: int, chosen: np.ndarray, next_offsets: Counter[Queue]
) -> SendUnitOffsets:
    """Assign the first queue offset of each producer batch or single message in a split, advancing `next_offsets`."""
    units = split.units or []
    queue_ids, queue_offsets = [], []
    for unit, chosen_queue in zip(units, chosen.tolist(), strict=True):
        queue = unit.parked or (unit.topic, chosen_queue)
        queue_ids.append(queue[1])
        queue_offsets.append(next_offsets[queue])
        next_offsets[queue] += unit.rows
    first_rows = np.array([first_row + unit.first_row for unit in units], np.int64)
    return SendUnitOffsets(
        first_rows,
        first_rows + np.array([unit.rows for unit in units], np.int64),
        np.array(queue_ids, np.int64),
        np.array(queue_offsets, np.int64),
        chosen,
    )


def running_offsets(sizes: np.ndarray, roll_units: np.ndarray, roll_offsets: np.ndarray) -> np.ndarray:
    """Return each record's physical offset, given the segment boundaries from `segment_starts`."""
    bytes_before = np.cumsum(sizes) - sizes
    gaps = roll_offsets - bytes_before[roll_units]
    return bytes_before + np.repeat(gaps, np.diff(np.r_[roll_units, len(sizes)]))


def relative_queue_offsets(codes: np.ndarray, places: np.ndarray) -> tuple[dict[int, int], np.ndarray]:
    """Compute each row's relative offset within its queue, and the number of offsets that each queue needs.

    `codes` identifies each row's queue, and `places` is the number of offsets the row occupies. The totals are returned
    first.

    >>> taken, before = relative_queue_offsets(np.array([7, 8, 7, 7]), np.array([1, 1, 3, 1]))
    >>> taken, before.tolist()
    ({7: 5, 8: 1}, [0, 0, 1, 4])
    """
    order = np.argsort(codes, kind="stable")
    ordered = codes[order]
    starts = np.flatnonzero(np.r_[True, ordered[1:] != ordered[:-1]]) if len(codes) else np.zeros(0, np.int64)
    ends = np.cumsum(places[order], dtype=np.int64)
    before_code = (ends - places[order])[starts]
    taken = np.diff(np.r_[before_code, ends[-1:]])
    before = np.empty(len(codes), np.int64)
    before[order] = ends - places[order] - np.repeat(before_code, np.diff(np.r_[starts, len(codes)]))
    return dict(zip(ordered[starts].tolist(), taken.tolist(), strict=True)), before
