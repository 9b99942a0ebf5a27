"""The columns that give an append's rows their offsets during the write, from the ranges that `place` has reserved."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import (
    counter_overflow,
    number_at,
    number_of,
    running_counter,
    runtime_literal,
    search,
)
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.log.count import CountedSplit, SplitId
from commitlake.pipelines.storage.log.place import NO_TURNS, CounterRange, Placement, SplitStarts

# Multipliers that pack a composite key into one long for binary search. The keys are (file, byte position),
# (split, topic), which is called a pair below, and (pair, queue id).
_FILE_BYTES, _NUMBERS = 2**44, 2**32

_FEWER_BYTES = "a split's rows take fewer bytes than were counted"


def describe_count_mismatch(failure: BaseException) -> str | None:
    """If a write failed because the input changed after it was counted, describe the difference; otherwise return None."""
    return _FEWER_BYTES if _FEWER_BYTES in str(failure) else counter_overflow(failure)


def is_placed(placement: Placement) -> Column:
    """Match the input rows whose file splits are part of this append."""
    return is_in_splits(placement.splits)


def is_in_splits(splits: Iterable[SplitId]) -> Column:
    """Match the input rows of these file splits."""
    return _split_number(tuple(sorted(splits))) >= 0


def is_in_ranges(row: Column, ranges: np.ndarray) -> Column:
    """Match the row numbers in ascending half-open ranges, which are given as an array of pairs."""
    return F.coalesce(row < number_at(ranges[:, 1], last_not_above(ranges[:, 0], row)), F.lit(False))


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
    starts, names = _CounterLookup(placement.splits, placement.queue_nums), frozenset(messages.columns)
    one, split, row, chosen = _fixed_columns()
    target = _target_columns(starts.layout, names)
    numbered = {"split": starts.split, "pair": target.pair}
    rows = messages.withColumns({**numbered, "input_row": running_counter(*starts.rows, starts.split, one)})
    if len(placement.rejected):
        rows = rows.withColumn("pair", F.when(~is_in_ranges(row, placement.rejected), F.col("pair")))

    # The target queue comes from the row itself or from round robin, in which a message batch takes one turn.
    if placement.continues is None:
        turn = running_counter(*starts.turns, target.turning, one)
    else:
        continues = _bit_at(placement.continues, row - runtime_literal(placement.from_row))
        turn = running_counter(*starts.turns, target.turning, one - continues) - continues
    rows = rows.withColumn(
        "chosen_queue_id", F.coalesce(*target.explicit, turn % target.queue_nums).cast("int")
    )

    queue_id = target.stored_queue_id
    places = F.col("places").cast("long") if "places" in names else one
    queue_offset = running_counter(*starts.queues, starts.queue(target.stored_pair, queue_id), places)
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
        pairs: The (split number, topic) pairs that have counters.
        queue_nums: Per pair, the queue count of its topic.
    """

    splits: tuple[SplitId, ...]
    pairs: tuple[tuple[int, str], ...]
    queue_nums: tuple[int, ...]


class _TargetColumns(NamedTuple):
    """The expressions of `with_offsets` that do not depend on the reserved offsets.

    Attributes:
        pair: The number of the row's (split, topic) pair; null for an invalid row.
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
    return F.lit(1).cast("long"), *map(F.col, ("split", "input_row", "chosen_queue_id"))


@per_application
def _target_columns(layout: _Layout, names: frozenset[str]) -> _TargetColumns:
    topics = sorted({topic for _, topic in layout.pairs})
    numbers = {topic: number for number, topic in enumerate(topics)}
    pairs = _longs(number * _NUMBERS + numbers[topic] for number, topic in layout.pairs)

    def pair_of(split: Column, topic: str) -> Column:
        return search(pairs, split.cast("long") * _NUMBERS + number_of(topics, F.col(topic)))

    split = _split_number(layout.splits)
    has_pair = F.col("reason").isNull() if "reason" in names else F.lit(True)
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
        self.layout = _Layout(keys, pairs, tuple(queue_nums.get(topic, 1) for _, topic in pairs))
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


def _bit_at(words: np.ndarray, index: Column) -> Column:
    """Return bit number `index` of an array of 64-bit words, as a long."""
    word = number_at(words, F.shiftright(index, 6).cast("int"))
    return F.getbit(word, (index % 64).cast("int")).cast("long")


def last_not_above(ascending: np.ndarray, number: Column) -> Column:
    """Return the index of the last element that is at most `number`, or -1 if there is none."""
    found = search(ascending, number)
    return F.when(found < 0, -found - 2).otherwise(found)
