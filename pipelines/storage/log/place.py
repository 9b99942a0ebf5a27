"""Assign log offsets and queue offsets to the messages of a put without a shuffle.

The driver computes each split's start offsets from the counts. The counters in `offset_columns` continue from them.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.append import log_offsets_after
from commitlake.pipelines.storage.log.count import CountedSplit, Queue, SplitId, extra_digits, rejected_rows
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.plan import PlannedContents

# The driver expands this many of a split's record sizes at a time to 64 bits.
CHUNK_ROWS = 2**16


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
    """

    rows: CounterRange
    bytes: CounterRange
    turns: Mapping[str, CounterRange] = field(default_factory=dict)
    queues: Mapping[Queue, CounterRange] = field(default_factory=dict)


NO_TURNS = CounterRange(0, 0)


@dataclass(frozen=True)
class Placement:
    """The offset ranges reserved for each input split of one append, and the log's end offsets after it.

    Attributes:
        roll_bytes: Cumulative record bytes at the start of each chunk of a split and each segment, ascending from 0.
        roll_gaps: For each of `roll_bytes`, the amount to add to cumulative bytes to get physical offsets.
        from_row: First input row.
        to_row: End input row, exclusive.
        first_offset: Physical offset of the first message; None if there is none.
        last_offset: Physical offset of the last message; None for message batches, which have only a total size.
        continues: The splits' `continues` as one array of 64-bit words that begins at `from_row`; None without batches.
        rejected: The ranges of input rows in invalid message batches. See `rejected_rows`.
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
    continues: np.ndarray | None
    rejected: np.ndarray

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
        first_byte = byte_of_next
        for sizes in _stored_sizes(split, turns, queue_nums):
            roll_units, roll_offsets, log_offset = segment_starts(sizes, log_offset, segment_bytes)
            bytes_before = byte_of_next + np.r_[0, np.cumsum(sizes)]
            roll_bytes.append(bytes_before[roll_units])
            roll_gaps.append(roll_offsets - bytes_before[roll_units])
            last_offset = None if split.has_batches else log_offset - int(sizes[-1])
            byte_of_next = int(bytes_before[-1])
        starts[split.id] = SplitStarts(
            CounterRange(row_of_next, row_of_next + split.rows),
            CounterRange(first_byte, byte_of_next),
            *_turn_queues(split, turns, next_offsets, queue_nums),
        )
        row_of_next += split.rows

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
        _joined_continues(splits),
        rejected_rows(splits, from_row),
    )


def _stored_sizes(
    split: CountedSplit, turns: Mapping[str, int], queue_nums: Mapping[str, int]
) -> Iterator[np.ndarray]:
    """Yield the stored size of each message or message batch in chunks, now that its queue is known.

    Delayed and transactional messages store their target queue id as text, so their size depends on its digits.
    """
    assert split.sizes is not None, "splits are placed from counts with sizes"
    queue_ids = [
        (turns[topic] + np.arange(queue_nums[topic])) % queue_nums[topic] for topic in split.wide_topics
    ]
    digits = extra_digits(np.concatenate([[0], *queue_ids]))
    for first in range(0, len(split.sizes), CHUNK_ROWS):
        sizes = split.sizes[first : first + CHUNK_ROWS].astype(np.int64)
        yield sizes if split.wide is None else sizes + digits[split.wide[first : first + CHUNK_ROWS]]


def _joined_continues(splits: Sequence[CountedSplit]) -> np.ndarray | None:
    if all(split.continues is None for split in splits):
        return None
    words, row = np.zeros(sum(split.rows for split in splits) // 64 + 1, "<i8"), 0
    for split in splits:
        if split.continues is not None:
            byte, shift = divmod(row, 8)
            bits = np.unpackbits(split.continues, count=split.rows, bitorder="little")
            shifted = np.packbits(np.pad(bits, (shift, 0)), bitorder="little")
            words.view(np.uint8)[byte : byte + len(shifted)] |= shifted
        row += split.rows
    return words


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
    for (topic, turn), batched in split.batched_turns.items():
        rows[topic, (turns[topic] + turn) % queue_nums[topic]] += batched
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
