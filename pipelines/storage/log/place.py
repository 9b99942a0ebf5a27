"""Assign log offsets and queue offsets to the messages of a put without a shuffle.

The driver computes each split's start offsets from the counts. Running counters continue from them during the write.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import (
    counter_overflow,
    number_at,
    number_of,
    running_counter,
    search,
)
from commitlake.pipelines.engine.spark_internals.jvm import per_application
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


# Multipliers that pack a composite key into one long for binary search. The keys are (file, byte position),
# (split, topic), which is called a pair below, and (pair, queue id).
_FILE_BYTES, _NUMBERS = 2**44, 2**32

_FEWER_BYTES = "a split's rows take fewer bytes than were counted"


def describe_count_mismatch(failure: BaseException) -> str | None:
    """If a write failed because the input changed after it was counted, describe the difference; otherwise return None."""
    return _FEWER_BYTES if _FEWER_BYTES in str(failure) else counter_overflow(failure)


def is_placed(placement: Placement) -> Column:
    """Match the input rows whose file splits are part of this append."""
    return _CounterLookup(placement.splits, {}).split >= 0


def input_row(splits: Sequence[CountedSplit]) -> Column:
    """Build a column with each row's zero-based position in the whole input, counting invalid rows too.

    The input must be read with the same file splits as when `splits` were counted.
    """
    first, taken = 0, {}
    for split in splits:
        taken[split.id] = SplitStarts(CounterRange(first, first + split.rows), CounterRange(0, 0))
        first += split.rows
    starts = _CounterLookup(taken, {})
    return running_counter(*starts.rows, starts.split, F.lit(1).cast("long"))


def with_offsets(messages: DataFrame, placement: Placement) -> DataFrame:
    """Give each input row its queue and offsets, from the ranges that the driver reserved for its file split.

    Adds `input_row`, `physical_offset`, `queue_id`, `queue_offset`, `chosen_queue_id` and some intermediate columns.

    `chosen_queue_id` is the queue in the target topic. It differs from `queue_id` for messages that first wait in a
    system topic. These store it as text, so their `size_bytes` grows if it has several digits. Invalid rows and rows of
    invalid batches get a null `physical_offset`.

    The counters run in the JVM during the write, and `messages` must be read with the splits that were counted. A counter
    that exceeds its range fails the write, because the input has changed. If none does and the total row count matches,
    every counter has reached its end, so no queue has a gap.
    """
    # Spark analyzes the whole plan again for each step, so columns that do not depend on each other share one.
    starts, units = _CounterLookup(placement.splits, placement.queue_nums), _units(placement)
    names, has_units = frozenset(messages.columns), len(units.first_rows) > 0
    one, split, unit, row, chosen = _fixed_columns()
    target = _target_columns(starts.layout, names)
    numbered = {"split": starts.split, "pair": target.pair}
    rows = messages.withColumns({**numbered, "input_row": running_counter(*starts.rows, starts.split, one)})

    # The target queue comes from the send unit, the row itself or round robin, in that order.
    queue_ids = [*target.explicit, running_counter(*starts.turns, target.turning, one) % target.queue_nums]
    if has_units:
        rows = rows.withColumn("unit", _unit_of(row, units))
        queue_ids.insert(0, number_at(units.chosen_queue_ids, unit))
    rows = rows.withColumn("chosen_queue_id", F.coalesce(*queue_ids).cast("int"))

    # Queue offsets come from the send unit if there is one, otherwise from a running counter.
    queue_id = target.stored_queue_id
    queue_offset = running_counter(*starts.queues, starts.queue(target.stored_pair, queue_id), one)
    if has_units:
        in_unit = number_at(units.queue_offsets, unit) + row - number_at(units.first_rows, unit)
        queue_id = F.coalesce(number_at(units.queue_ids, unit), queue_id).cast("int")
        queue_offset = F.coalesce(in_unit, queue_offset)
    size_bytes = target.stored_bytes
    bytes_before = running_counter(*starts.bytes, F.when(chosen.isNotNull(), split), size_bytes.cast("long"))
    rows = rows.withColumns(
        {
            "queue_id": queue_id,
            "queue_offset": queue_offset,
            "size_bytes": size_bytes,
            "bytes_before": bytes_before,
        }
    )

    before = F.col("bytes_before")
    gap = number_at(placement.roll_gaps, last_not_above(placement.roll_bytes, before))
    # The last row must end exactly at the split's end, or the log would have a gap.
    is_last = row == number_at(starts.rows[1] - 1, split)
    is_short = is_last & (before + F.col("size_bytes") < number_at(starts.bytes[1], split))
    offset = F.when(is_short, F.raise_error(F.lit(_FEWER_BYTES))).otherwise(before + gap)
    return rows.withColumn("physical_offset", offset)


class _Layout(NamedTuple):
    """The splits and topics of an append, without their offsets. Consecutive small puts mostly have the same.

    Attributes:
        has_units: Per split, whether it has producer batches.
        pairs: The (split number, topic) pairs that have counters.
        queue_nums: Per pair, the queue count of its topic.
    """

    splits: tuple[SplitId, ...]
    has_units: tuple[bool, ...]
    pairs: tuple[tuple[int, str], ...]
    queue_nums: tuple[int, ...]


class _TargetColumns(NamedTuple):
    """The expressions of `with_offsets` that do not depend on the reserved offsets.

    Attributes:
        pair: The number of the row's (split, topic) pair; null for an invalid row, and in a split with send units.
        queue_nums: The queue count of its topic.
        explicit: The queues that the row itself can name.
        turning: Its pair if it takes a round-robin turn.
        stored_pair: The pair of the topic in which it is stored, which is a system topic for a parked message.
        stored_queue_id: Its queue in that topic.
        stored_bytes: Its size, with all the digits of a parked message's target queue.
    """

    pair: Column
    queue_nums: Column
    explicit: list[Column]
    turning: Column
    stored_pair: Column
    stored_queue_id: Column
    stored_bytes: Column


@per_application
def _fixed_columns() -> tuple[Column, ...]:
    return F.lit(1).cast("long"), *map(F.col, ("split", "unit", "input_row", "chosen_queue_id"))


@per_application
def _target_columns(layout: _Layout, names: frozenset[str]) -> _TargetColumns:
    topics = sorted({topic for _, topic in layout.pairs})
    numbers = {topic: number for number, topic in enumerate(topics)}
    pairs = _longs(number * _NUMBERS + numbers[topic] for number, topic in layout.pairs)

    def pair_of(split: Column, topic: str) -> Column:
        return search(pairs, split.cast("long") * _NUMBERS + number_of(topics, F.col(topic)))

    split = _split_number(layout.splits)
    has_pair = F.col("reason").isNull() if "reason" in names else F.lit(True)
    if any(layout.has_units):
        has_pair = has_pair & (number_at(_longs(layout.has_units), split) == 0)
    pair, queue_id, size_bytes = map(F.col, ("pair", "chosen_queue_id", "size_bytes"))
    is_alone, queue_nums = pair.isNotNull(), number_at(_longs(layout.queue_nums), pair)
    # Hashing must match count.chosen_queues.
    ways = {"queue_id": F.col("queue_id"), "shard": F.abs(F.col("shard") % queue_nums)}
    explicit = [F.when(is_alone, way) for name, way in ways.items() if name in names]
    turning = F.when(F.coalesce(*explicit, F.lit(None)).isNull(), pair)
    if "parked_topic" in names:
        is_parked = F.col("parked_topic").isNotNull()
        size_bytes = size_bytes + F.when(is_parked, F.length(queue_id.cast("string")) - 1).otherwise(0)
        pair = F.when(is_alone & is_parked, pair_of(F.col("split"), "parked_topic")).otherwise(pair)
        queue_id = F.when(is_parked, F.col("parked_queue")).otherwise(queue_id).cast("int")
    own_pair = F.when(has_pair, pair_of(split, "topic"))
    return _TargetColumns(own_pair, queue_nums, explicit, turning, pair, queue_id, size_bytes)


@per_application
def _split_number(splits: tuple[SplitId, ...]) -> Column:
    """Return the index of a row's split among the sorted `splits`, or a negative number if it is not there."""
    hashes, files = np.unique([file_hash for file_hash, _ in splits], return_inverse=True)
    keys = files * _FILE_BYTES + np.array([block_start for _, block_start in splits])
    return search(keys, search(hashes, F.col("file_hash")).cast("long") * _FILE_BYTES + F.col("block_start"))


class _CounterLookup:
    """The reserved offset ranges as arrays that Spark expressions can search by file split, topic and queue."""

    def __init__(self, splits: Mapping[SplitId, SplitStarts], queue_nums: Mapping[str, int]) -> None:
        keys = tuple(sorted(splits))
        starts = [splits[key] for key in keys]
        self.split = _split_number(keys)
        self.rows = _starts_and_ends(split.rows for split in starts)
        self.bytes = _starts_and_ends(split.bytes for split in starts)

        topics_of = [{*split.turns, *(topic for topic, _ in split.queues)} for split in starts]
        pairs = tuple((number, topic) for number, topics in enumerate(topics_of) for topic in sorted(topics))
        pair_of = {pair: number for number, pair in enumerate(pairs)}
        has_units = tuple(split.units is not None for split in starts)
        self.layout = _Layout(keys, has_units, pairs, tuple(queue_nums.get(topic, 1) for _, topic in pairs))
        self.turns = _starts_and_ends(starts[number].turns.get(topic, NO_TURNS) for number, topic in pairs)
        queues = sorted(
            (pair_of[number, topic], queue_id, offsets)
            for number, split in enumerate(starts)
            for (topic, queue_id), offsets in split.queues.items()
        )
        self._queues = _longs(pair * _NUMBERS + queue_id for pair, queue_id, _ in queues)
        self.queues = _starts_and_ends(offsets for _, _, offsets in queues)

    def queue(self, pair: Column, queue_id: Column) -> Column:
        return search(self._queues, pair.cast("long") * _NUMBERS + queue_id)


def _longs(numbers: Iterable[int]) -> np.ndarray:
    return np.fromiter(numbers, np.int64)


def _starts_and_ends(counted: Iterable[CounterRange]) -> tuple[np.ndarray, np.ndarray]:
    """Convert ranges to an array of their starts and an array of their ends."""
    both = np.array(list(counted), np.int64).reshape(-1, 2)
    return both[:, 0], both[:, 1]


def _units(placement: Placement) -> SendUnitOffsets:
    """Merge the per-split queue assignments of producer batches into one set of arrays, in input order."""
    splits = [split.units for split in placement.splits.values() if split.units is not None]
    return SendUnitOffsets(*map(np.concatenate, zip(NO_UNITS, *splits, strict=True)))


def _unit_of(row: Column, units: SendUnitOffsets) -> Column:
    """Return the index of the producer batch or single message that an input row belongs to, or null."""
    begun = last_not_above(units.first_rows, row)
    return F.when(row < number_at(units.end_rows, begun), begun)


def last_not_above(ascending: np.ndarray, number: Column) -> Column:
    """Return the index of the last element that is at most `number`, or -1 if there is none."""
    found = search(ascending, number)
    return F.when(found < 0, -found - 2).otherwise(found)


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
