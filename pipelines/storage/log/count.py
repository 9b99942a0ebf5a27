"""The first pass of a put: collect the per-split counts and sizes needed to assign offsets.

A split is a part of an input file that one task reads sequentially. Spark packs splits into tasks by size, whereas offsets
follow input order, so counts are kept per split. A row's *turn* is its index among the round-robin rows of its topic.
"""

import pickle
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame

from commitlake.pipelines.storage.log.batches import BadRange, as_rows, units_of
from commitlake.pipelines.storage.rocketmq.names import belongs_to_group
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX

SplitId = tuple[int, int]  # (hash of the file's URI, start position in bytes)
Queue = tuple[str, int]

# Sampling interval for `arrival`, in rows. Each sample takes 8 bytes on the driver.
SAMPLE_INTERVAL_ROWS = 100
# Sort key of an invalid row that has no `arrival`.
DEFAULT_ARRIVAL = 0
# Invalid rows kept per split for error messages.
BAD_ROWS_SHOWN = 20
# The `reason` of a row that is left out although it is valid.
SKIPPED = ""
# Stands for the queue of a round-robin row. It is no int32, because an imported message may have a negative queue id.
NO_QUEUE = -(2**32)
# A struct column whose values the driver collects, and the field that it adds for a row's number in its split.
CARRIED, CARRIED_ROW = "carried", "row"


@dataclass
class CountedSplit:
    """Row counts and record sizes of one Spark file split, from which the driver computes its messages' offsets.

    Attributes:
        rows: Number of rows.
        good_rows: Number of valid rows that are not skipped.
        size_bytes: Total record size of the valid rows.
        sizes: Record size of each valid single message or message batch, in the smallest unsigned type. None if it
            exceeded `CountRules.max_array_bytes`, and then `wide` and `continues` are None too.
        rows_by_queue: Per queue, the offsets that the rows with an explicit or hashed queue take.
        turns: Single messages and message batches whose queue is chosen by round robin, per topic.
        parked: Delayed and transactional ("parked") rows, per system queue in which they wait.
        parked_for: Parked rows with an explicit or hashed target queue, per target queue.
        parked_turns: Parked round-robin rows per (topic, round-robin position modulo queue count).
        batched_turns: Likewise, the rows that follow the first one of a round-robin message batch.
        wide: Parked rows store their target queue id as text, so in a topic with over ten queues, their size depends on
            the queue. For each of `sizes`, this has 0, or such a row's round-robin position modulo the queue count, plus
            its topic's number in `wide_topics`. None if there is no such row.
        wide_topics: The first of the consecutive numbers that stand for each topic's positions in `wide`.
        bad: (row, reason) of the first BAD_ROWS_SHOWN invalid rows.
        bad_rows: Number of invalid rows.
        skipped_rows: Number of rows whose reason is SKIPPED.
        carried: The values of CARRIED in the good rows that have one; empty if they exceed `max_carried_bytes`.
        carried_bytes: The size of those values.
        notices: Valid rows per non-zero value of the column `notices`.
        arrival: (first, last, is sorted) for the valid rows' `arrival`; None if none has a value.
        without_arrival: Number of valid rows with a null `arrival`.
        arrivals: Sampled `arrival` values (int64), used to range-partition unsorted input.
        has_batches: Whether a row belongs to a message batch.
        continues: With batches, one bit per row (little-endian), which is set if it continues the batch of the row before.
        rejected: The half-open ranges of rows that are invalid only because their batch is, as an array of pairs.
    """

    id: SplitId
    rows: int = 0
    good_rows: int = 0
    size_bytes: int = 0
    sizes: np.ndarray | None = None
    rows_by_queue: Counter[Queue] = field(default_factory=Counter)
    turns: Counter[str] = field(default_factory=Counter)
    parked: Counter[Queue] = field(default_factory=Counter)
    parked_for: Counter[Queue] = field(default_factory=Counter)
    parked_turns: Counter[Queue] = field(default_factory=Counter)
    batched_turns: Counter[Queue] = field(default_factory=Counter)
    wide: np.ndarray | None = None
    wide_topics: dict[str, int] = field(default_factory=dict)
    bad: list[tuple[int, str]] = field(default_factory=list)
    bad_rows: int = 0
    skipped_rows: int = 0
    carried: list[pa.RecordBatch] = field(default_factory=list)
    carried_bytes: int = 0
    notices: Counter[int] = field(default_factory=Counter)
    arrival: tuple[int, int, bool] | None = None
    without_arrival: int = 0
    arrivals: list[np.ndarray] = field(default_factory=list)
    has_batches: bool = False
    continues: np.ndarray | None = None
    rejected: np.ndarray | None = None

    @property
    def topics(self) -> set[str]:
        return set(self.turns) | {topic for topic, _ in (*self.rows_by_queue, *self.parked_for)}


class QueueNums(NamedTuple):
    """The write queue count of each existing topic, and the default for auto-created topics."""

    by_topic: Mapping[str, int]
    auto_created: int

    def of(self, topic: str) -> int:
        new = 1 if belongs_to_group(topic) else self.auto_created
        return self.by_topic.get(topic, new)


@dataclass(frozen=True)
class CountRules:
    """Settings for the first pass of a put, which counts and sizes the input rows before offsets are assigned.

    Attributes:
        max_message_bytes: Maximum wire size of a message batch.
        max_array_bytes: How many bytes one task may return in the arrays that have a value per row, such as `sizes`.
        split_batches: Split oversized message batches instead of rejecting them.
        max_unit_bytes: Maximum stored size of a message batch, which cannot span segments.
        max_carried_bytes: A split with more bytes of CARRIED than this returns only their size.
    """

    queue_nums: QueueNums
    max_message_bytes: int
    max_array_bytes: int = LONG_MAX
    split_batches: bool = False
    max_unit_bytes: int = LONG_MAX
    max_carried_bytes: int = LONG_MAX


def counted_splits(projected: DataFrame, rules: CountRules, is_short: bool = False) -> list[CountedSplit]:
    """Count the rows and bytes of each Spark file split, so that offsets can be assigned without a shuffle.

    Collects one small row per split, plus a few bytes per message, mostly two, up to `rules.max_array_bytes` per task.

    Args:
        projected: Rows with `file_hash`, `block_start`, `topic` and `size_bytes`, and optionally `queue_id`, `shard`
            (hash of the sharding key), `batch`, `wire_bytes`, `arrival`, `notices`, `reason` (the validation error)
            and, for rows with a `queue_id`, `places` (the number of queue offsets that the row takes).
        is_short: Count on the driver, which saves more than a second of Python worker startup for small inputs.
    """
    if is_short:
        return list(count_batches(projected.toArrow().to_batches(), rules))
    counted = projected.mapInArrow(split_counter(rules), "counted binary").collect()
    return [pickle.loads(row.counted) for row in counted]  # trusted: produced by split_counter


def split_counter(rules: CountRules) -> Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """Return a `mapInArrow` function that emits one pickled CountedSplit per split, in the column `counted`."""

    def count(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for counted in count_batches(batches, rules):
            yield pa.RecordBatch.from_pydict({"counted": pa.array([pickle.dumps(counted)], pa.binary())})

    return count


def count_batches(batches: Iterable[pa.RecordBatch], rules: CountRules) -> Iterator[CountedSplit]:
    """Count the splits in Arrow batches that have the columns of `counted_splits`."""
    room_bytes = rules.max_array_bytes
    for split, runs in runs_by_split(batches):
        counted = _count_split(split, runs, rules)
        arrays = (counted.sizes, counted.wide, counted.continues)
        array_bytes = sum(array.nbytes for array in arrays if array is not None)
        if array_bytes > room_bytes:
            yield replace(counted, sizes=None, wide=None, continues=None)
        else:
            room_bytes -= array_bytes
            yield counted


class _RunSizes(NamedTuple):
    """The part of a split's `sizes` and `wide` that comes from one Arrow batch."""

    sizes: np.ndarray
    wide: np.ndarray | None = None


def _count_split(split: SplitId, runs: Iterable[pa.RecordBatch], rules: CountRules) -> CountedSplit:
    counted = CountedSplit(split)
    parts: list[_RunSizes] = []
    kept: list[pa.RecordBatch] = []
    for run in runs:
        good = _count_rows(counted, run)
        if counted.carried_bytes > rules.max_carried_bytes:
            counted.carried.clear()
        if "batch" in run.schema.names:
            kept.append(run)
        parts.append(_count_queues(counted, run.filter(good) if good is not None else run, rules))
    if any(run.column("batch").null_count < run.num_rows for run in kept):
        parts = [_count_units(counted, pa.Table.from_batches(kept), rules)]
    counted.sizes = _narrowed(np.concatenate([part.sizes for part in parts]))
    if counted.wide_topics:
        wide = [np.zeros(len(part.sizes), np.int32) if part.wide is None else part.wide for part in parts]
        counted.wide = _narrowed(np.concatenate(wide))
    return counted


def _narrowed(numbers: np.ndarray) -> np.ndarray:
    """Convert non-negative integers to the smallest type that holds them."""
    return numbers.astype(np.min_scalar_type(int(numbers.max(initial=0))))


def rejected_rows(splits: Iterable[CountedSplit], first_row: int = 0) -> np.ndarray:
    """Join the `rejected` ranges of consecutive splits, as rows of the input in which these begin at `first_row`."""
    ranges = [np.zeros((0, 2), np.int64)]
    for split in splits:
        if split.rejected is not None:
            ranges.append(split.rejected.astype(np.int64) + first_row)
        first_row += split.rows
    return np.concatenate(ranges)


def runs_by_split(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[SplitId, Iterator[pa.RecordBatch]]]:
    """Group a task's record batches by split. Consume each group before advancing to the next."""
    pending: list[tuple[SplitId, pa.RecordBatch]] = []

    def slice_by_split() -> Iterator[tuple[SplitId, pa.RecordBatch]]:
        for batch in batches:
            for start, end, split in split_runs(batch.column(0), batch.column(1)):
                yield split, batch.slice(start, end - start)

    source = slice_by_split()

    def runs(split: SplitId, first: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        yield first
        for next_split, run in source:
            if next_split != split:
                pending.append((next_split, run))
                return
            yield run

    while True:
        if not pending:
            try:
                pending.append(next(source))
            except StopIteration:
                return
        split, first = pending.pop()
        yield split, runs(split, first)


def split_runs(file_hash: pa.Array, block_start: pa.Array) -> Iterator[tuple[int, int, SplitId]]:
    """Yield (first row, end row, split) for each run of consecutive rows from the same split."""
    rows = len(file_hash)
    if rows == 0:
        return
    hashes, starts = file_hash.to_numpy(zero_copy_only=False), block_start.to_numpy(zero_copy_only=False)
    changes = np.flatnonzero((hashes[1:] != hashes[:-1]) | (starts[1:] != starts[:-1])) + 1
    edges = [0, *changes.tolist(), rows]
    for start, end in pairwise(edges):
        yield start, end, (int(hashes[start]), int(starts[start]))


def _count_rows(counted: CountedSplit, run: pa.RecordBatch) -> pa.Array | None:
    """Add an Arrow batch to its file split's statistics. Return a mask of the valid rows, or None if all are valid."""
    first_row = counted.rows
    counted.rows += run.num_rows
    good = None
    reasons = run.column("reason") if "reason" in run.schema.names else None
    if reasons is not None and reasons.null_count < len(reasons):
        good = pc.is_null(reasons)
        bad = pc.indices_nonzero(pc.not_equal(reasons, SKIPPED)).to_numpy()
        counted.skipped_rows += len(reasons) - reasons.null_count - len(bad)
        counted.bad_rows += len(bad)
        for row in bad[: BAD_ROWS_SHOWN - len(counted.bad)].tolist():
            counted.bad.append((first_row + row, reasons[row].as_py()))
    counted.good_rows = counted.rows - counted.bad_rows - counted.skipped_rows
    if CARRIED in run.schema.names and (values := run.column(CARRIED)).null_count < run.num_rows:
        rows = pc.indices_nonzero(values.is_valid() if good is None else pc.and_(values.is_valid(), good))
        carried = pa.RecordBatch.from_struct_array(values.take(rows))
        counted.carried.append(carried.append_column(CARRIED_ROW, pc.add(rows.cast(pa.int64()), first_row)))
        counted.carried_bytes += counted.carried[-1].nbytes
    if "arrival" in run.schema.names:
        _count_arrival(counted, run.column("arrival"), first_row, good)
    if "notices" in run.schema.names and pc.max(notices := run.column("notices")).as_py():
        found = pc.value_counts(notices.filter(good) if good is not None else notices).to_pylist()
        counted.notices.update({each["values"]: each["counts"] for each in found if each["values"]})
    sizes = run.column("size_bytes")
    counted.size_bytes += pc.sum(sizes.filter(good) if good is not None else sizes).as_py() or 0
    return good


def _count_arrival(
    counted: CountedSplit, column: pa.Array, first_row: int, good: pa.BooleanArray | None
) -> None:
    """Track whether the input is already sorted by its `arrival` column, and sample values for sorting it if not.

    Invalid rows may be unparsable, so they do not affect the order.
    """
    given = column.fill_null(DEFAULT_ARRIVAL).to_numpy(zero_copy_only=False)
    counted.arrivals.append(given[-first_row % SAMPLE_INTERVAL_ROWS :: SAMPLE_INTERVAL_ROWS].copy())
    if good is not None:
        column = column.filter(good)
    counted.without_arrival += column.null_count
    arrival = column.drop_null().to_numpy(zero_copy_only=False)
    if not len(arrival):
        return
    in_order = bool(np.all(arrival[1:] >= arrival[:-1]))
    first, last = int(arrival[0]), int(arrival[-1])
    if counted.arrival is not None:
        in_order = in_order and counted.arrival[2] and counted.arrival[1] <= first
        first = counted.arrival[0]
    counted.arrival = (first, last, in_order)


def _count_queues(counted: CountedSplit, run: pa.RecordBatch, rules: CountRules) -> _RunSizes:
    """Add an Arrow batch of valid rows to the per-queue message counts, and return their sizes.

    Delayed and transactional messages store their target queue id as text. Their size was computed for a one-digit id, so
    each further digit adds a byte.
    """
    codes, topics = topic_codes(run.column("topic"))
    queue = chosen_queues(run, codes, topics, rules.queue_nums.of)
    parked, wide = is_parked(run), None
    sizes = run.column("size_bytes").to_numpy(zero_copy_only=False)
    if queue is None and parked is None:
        for code, rows in enumerate(np.bincount(codes, minlength=len(topics)).tolist()):
            counted.turns[topics[code]] += rows
        return _RunSizes(sizes)
    queue = np.full(len(codes), NO_QUEUE, np.int64) if queue is None else queue
    turning = queue == NO_QUEUE
    if parked is not None:
        explicit = parked & ~turning
        counted.parked_for.update(rows_by_queue(codes[explicit], queue[explicit], topics))
        wide = _count_parked(counted, run, codes, topics, turning, parked, rules)
        sizes = sizes + np.where(parked, extra_digits(queue), 0)
    for code, rows in enumerate(np.bincount(codes[turning], minlength=len(topics)).tolist()):
        if rows:
            counted.turns[topics[code]] += rows
    own = ~turning if parked is None else ~turning & ~parked
    places = run.column("places").to_numpy()[own] if "places" in run.schema.names else None
    counted.rows_by_queue.update(rows_by_queue(codes[own], queue[own], topics, places))
    return _RunSizes(sizes, wide)


def _count_parked(
    counted: CountedSplit,
    run: pa.RecordBatch,
    codes: np.ndarray,
    topics: list[str],
    turning: np.ndarray,
    parked: np.ndarray,
    rules: CountRules,
) -> np.ndarray:
    """Count the parked rows per system queue and per round-robin position. Return the rows' values of `wide`."""
    parked_codes, parked_topics = topic_codes(run.column("parked_topic").filter(pa.array(parked)))
    parked_queues = run.column("parked_queue").to_numpy(zero_copy_only=False)[parked].astype(np.int64)
    counted.parked.update(rows_by_queue(parked_codes, parked_queues, parked_topics))
    wide = np.zeros(len(codes), np.int32)
    for code, topic in enumerate(topics):
        takes_turn = turning & (codes == code)
        queues = rules.queue_nums.of(topic)
        positions = (counted.turns[topic] + np.flatnonzero(parked[takes_turn])) % queues
        if not len(positions):
            continue
        counted.parked_turns.update({(topic, r): n for r, n in Counter(positions.tolist()).items()})
        if queues > 10:
            if topic not in counted.wide_topics:
                counted.wide_topics[topic] = 1 + sum(map(rules.queue_nums.of, counted.wide_topics))
            wide[takes_turn & parked] = counted.wide_topics[topic] + positions
    return wide


def is_parked(run: pa.RecordBatch) -> np.ndarray | None:
    """Return a mask of the scheduled and transactional messages, or None if there are none."""
    if "parked_topic" not in run.schema.names or run.column("parked_topic").null_count == run.num_rows:
        return None
    return pc.is_valid(run.column("parked_topic")).to_numpy(zero_copy_only=False)


def rows_by_queue(
    codes: np.ndarray, queue: np.ndarray, topics: list[str], places: np.ndarray | None = None
) -> dict[Queue, int]:
    """Count rows, or add up their `places`, per (topic, queue id), given dictionary-encoded topics."""
    pairs, pair_of_row = np.unique(codes.astype(np.int64) << 32 | (queue + 2**31), return_inverse=True)
    counts = np.bincount(pair_of_row, places).astype(np.int64)
    return {
        (topics[pair >> 32], (pair & 0xFFFFFFFF) - 2**31): rows
        for pair, rows in zip(pairs.tolist(), counts.tolist(), strict=True)
    }


def extra_digits(queue: np.ndarray) -> np.ndarray:
    """Return each queue id's number of decimal digits minus one, or 0 for NO_QUEUE."""
    return (np.floor(np.log10(np.maximum(queue, 1)) + 1e-9)).astype(np.int64)


def _count_units(counted: CountedSplit, rows: pa.Table, rules: CountRules) -> _RunSizes:
    """Recount a file that contains producer batches, treating each batch as one item with one queue.

    `rows` must be the whole file, so that no batch is incomplete.
    """
    counted.turns.clear()
    counted.wide_topics.clear()
    for queues in (counted.rows_by_queue, counted.parked, counted.parked_for, counted.parked_turns):
        queues.clear()
    units, bad = units_of(
        rows, rules.queue_nums.of, rules.max_message_bytes, rules.split_batches, rules.max_unit_bytes
    )
    _count_rejected(counted, bad)
    counted.has_batches = True
    counted.good_rows = sum(unit.rows for unit in units)
    counted.size_bytes = sum(unit.size_bytes for unit in units)
    continues, turns = np.zeros(rows.num_rows, bool), Counter[str]()
    for unit in units:
        continues[unit.first_row + 1 : unit.first_row + unit.rows] = True
        if unit.queue_id is None:
            if unit.rows > 1:
                position = turns[unit.topic] % rules.queue_nums.of(unit.topic)
                counted.batched_turns[unit.topic, position] += unit.rows - 1
            turns[unit.topic] += 1
    counted.continues = np.packbits(continues, bitorder="little")
    return _count_queues(counted, as_rows(units), rules)


def _count_rejected(counted: CountedSplit, bad: list[BadRange]) -> None:
    """Add the rows that are invalid only because their message batch is."""
    if not bad:
        return
    ranges: list[list[int]] = []
    for start, end, reason in bad:
        counted.bad_rows += end - start
        counted.bad.extend((row, reason) for row in range(start, end))
        if ranges and ranges[-1][1] == start:
            ranges[-1][1] = end
        else:
            ranges.append([start, end])
    counted.bad = sorted(counted.bad)[:BAD_ROWS_SHOWN]
    counted.rejected = _narrowed(np.array(ranges))


def topic_codes(topics: pa.Array) -> tuple[np.ndarray, list[str]]:
    """Dictionary-encode topics. Return each row's code and the dictionary."""
    encoded = pc.dictionary_encode(topics)
    return encoded.indices.to_numpy(zero_copy_only=False), encoded.dictionary.to_pylist()


def chosen_queues(
    run: pa.RecordBatch, codes: np.ndarray, topics: list[str], queues: Callable[[str], int]
) -> np.ndarray | None:
    """Return each row's explicit or hashed queue id, with NO_QUEUE for round robin. Return None if all rows use that.

    Hashing follows RocketMQ's SelectMessageQueueByHash, which takes the absolute value of the remainder
    (docs/rocketmq/consume-filter-ha.md 1.4).
    """
    queue = None
    if "queue_id" in run.schema.names and run.column("queue_id").null_count < run.num_rows:
        queue = run.column("queue_id").cast(pa.int64()).fill_null(NO_QUEUE).to_numpy()
    if "shard" in run.schema.names and run.column("shard").null_count < run.num_rows:
        shard = run.column("shard")
        sharded = pc.is_valid(shard).to_numpy(zero_copy_only=False)
        nums = np.array([queues(topic) for topic in topics], np.int64)[codes]
        by_hash = np.abs(np.fmod(shard.fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64), nums))
        queue = (
            np.where(sharded & (queue == NO_QUEUE), by_hash, queue)
            if queue is not None
            else np.where(sharded, by_hash, NO_QUEUE)
        )
    return queue
