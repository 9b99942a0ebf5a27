"""Counting an input split: rows, queues, round-robin positions, sizes and arrival order."""

import pickle
from collections import Counter
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pytest

from commitlake.pipelines.storage.log.count import (
    BAD_ROWS_SHOWN,
    CountedSplit,
    CountRules,
    QueueNums,
    chosen_queues,
    extra_digits,
    split_counter,
    split_runs,
    topic_codes,
)

pytestmark = pytest.mark.quick

RULES = CountRules(QueueNums({"few": 3, "many": 12, "eleven": 11, "ten": 10}, 4), 1_000, max_unit_bytes=900)
COLUMNS = {
    "file_hash": pa.int64(), "block_start": pa.int64(), "topic": pa.string(), "size_bytes": pa.int32(),
    "queue_id": pa.int32(), "shard": pa.int32(), "arrival": pa.int64(), "reason": pa.string(),
    "parked_topic": pa.string(), "parked_queue": pa.int32(), "batch": pa.string(), "wire_bytes": pa.int32(),
}  # fmt: skip
ROW = {"file_hash": 1, "block_start": 0, "topic": "few", "size_bytes": 100}


def batch(*rows: dict[str, Any]) -> pa.RecordBatch:
    """Return one Arrow batch of projected rows, with the columns that any row has."""
    given = [ROW | row for row in rows]
    names = [name for name in COLUMNS if any(name in row for row in given)]
    return pa.RecordBatch.from_pylist(
        [{name: row.get(name) for name in names} for row in given],
        pa.schema([(name, COLUMNS[name]) for name in names]),
    )


def counted(*batches: pa.RecordBatch, rules: CountRules = RULES) -> list[CountedSplit]:
    found = split_counter(rules)(batches)
    return [pickle.loads(one.column(0)[0].as_py()) for one in found]


def test_arrow_batch_is_divided_at_split_boundaries() -> None:
    file_hash, block_start = pa.array([1, 1, 2, 2]), pa.array([0, 64, 64, 64])
    assert list(split_runs(file_hash, block_start)) == [(0, 1, (1, 0)), (1, 2, (1, 64)), (2, 4, (2, 64))]


def test_split_spanning_arrow_batches_is_counted_once_in_order() -> None:
    here, there = {"block_start": 0}, {"block_start": 64}
    first, second = counted(
        batch({**here, "size_bytes": 1}, {**here, "size_bytes": 2}),
        batch({**here, "size_bytes": 3}, {**there, "size_bytes": 4}),
    )
    assert (first.id, first.rows, first.size_bytes, list(first.sizes)) == ((1, 0), 3, 6, [1, 2, 3])
    assert (second.id, second.rows, second.size_bytes, list(second.sizes)) == ((1, 64), 1, 4, [4])


def test_split_over_the_carried_limit_returns_only_the_size() -> None:
    def carrying(block_start: int, rows: int) -> pa.RecordBatch:
        return batch(*[{"block_start": block_start}] * rows).append_column(
            "carried", pa.array([{"key": 1}] * rows)
        )

    batches = (carrying(0, 2), carrying(64, 2), carrying(64, 2), carrying(64, 1))
    within, over = counted(*batches, rules=replace(RULES, max_carried_bytes=40))
    assert [each.to_pylist() for each in within.carried] == [[{"key": 1, "row": 0}, {"key": 1, "row": 1}]]
    assert over.carried == []
    assert over.carried_bytes == counted(*batches)[1].carried_bytes >= 5 * 16


def test_splits_in_one_arrow_batch_are_counted_separately() -> None:
    splits = counted(batch({"block_start": 0}, {"block_start": 64}, {"block_start": 128}))
    assert [(split.id, split.rows) for split in splits] == [((1, 0), 1), ((1, 64), 1), ((1, 128), 1)]


def test_row_with_an_explicit_queue_keeps_its_size() -> None:
    [split] = counted(batch({"topic": "many", "queue_id": 11}, {}))
    assert list(split.sizes) == [100, 100]


def test_rows_without_a_queue_use_round_robin() -> None:
    [split] = counted(batch({"queue_id": 2}, {}, {"topic": "many"}, {}))
    assert split.turns == Counter({"few": 2, "many": 1})
    assert split.rows_by_queue == Counter({("few", 2): 1})
    assert split.topics == {"few", "many"}


@pytest.mark.parametrize(
    ("shard", "queue"),
    [(7, 1), (-7, 1), (2**31 - 1, 1), (-(2**31), 2)],
    ids=["7 % 3", "|-7 % 3|", "the largest", "the least, which has no absolute value of its own"],
)
def test_sharding_key_uses_the_absolute_remainder(shard: int, queue: int) -> None:
    run = batch({"shard": shard})
    codes, topics = topic_codes(run.column("topic"))
    chosen = chosen_queues(run, codes, topics, RULES.queue_nums.of)
    assert chosen is not None
    assert chosen.tolist() == [queue]


def test_keyless_rows_use_round_robin_among_keyed_rows() -> None:
    [split] = counted(batch({"shard": 1}, {"shard": None}))
    assert (split.rows_by_queue, split.turns) == (Counter({("few", 1): 1}), Counter({"few": 1}))


def test_explicit_queue_overrides_the_sharding_key() -> None:
    [split] = counted(batch({"queue_id": 0, "shard": 2}, {"shard": 2}))
    assert split.rows_by_queue == Counter({("few", 0): 1, ("few", 2): 1})
    assert split.turns == Counter()


@pytest.mark.parametrize(("topic", "queues"), [("few", 3), ("new", 4), ("%RETRY%g", 1), ("%DLQ%g", 1)])
def test_queue_counts_of_existing_and_new_topics(topic: str, queues: int) -> None:
    assert RULES.queue_nums.of(topic) == queues


def test_parked_row_uses_its_parking_queue_and_advances_round_robin() -> None:
    parked = {"parked_topic": "W", "parked_queue": 5}
    [split] = counted(batch({}, parked, parked, {**parked, "queue_id": 1}))
    assert split.parked == Counter({("W", 5): 3})
    assert split.turns == Counter({"few": 3})
    assert split.parked_turns == Counter({("few", 1): 1, ("few", 2): 1})
    assert split.parked_for == Counter({("few", 1): 1})
    assert split.rows_by_queue == Counter()


def test_parked_size_includes_extra_queue_digits() -> None:
    parked = {"topic": "many", "parked_topic": "W", "parked_queue": 0}
    [split] = counted(batch({**parked, "queue_id": 9}, {**parked, "queue_id": 10}, {"queue_id": 2}))
    assert list(split.sizes) == [100, 101, 100]
    assert extra_digits(pa.array([-1, 0, 9, 10, 99, 100, 999, 1000]).to_numpy()).tolist() == [
        0, 0, 0, 1, 1, 2, 2, 3,
    ]  # fmt: skip


def test_parked_rows_with_variable_queue_digits_keep_their_position() -> None:
    parked = {"parked_topic": "W", "parked_queue": 0}
    many = {"topic": "many"}
    [split] = counted(batch({}, many, {**many, **parked}), batch({**parked}, {**many, **parked}))
    assert split.wide_topics == {"many": 1}  # three queues have one digit
    assert split.wide.tolist() == [0, 0, 1 + 1, 0, 1 + 2]


def test_of_eleven_queues_one_has_two_digits() -> None:
    parked = {"parked_topic": "W", "parked_queue": 0}
    [split] = counted(batch({"topic": "ten", **parked}, {"topic": "eleven", **parked}))
    assert set(split.wide_topics) == {"eleven"}


def test_bad_rows_are_counted_but_take_no_queue_or_space() -> None:
    [split] = counted(
        batch({"size_bytes": 1}, {"size_bytes": 2, "reason": "bad"}),
        batch({"size_bytes": 3, "reason": "worse"}, {"size_bytes": 4, "reason": None}),
    )
    assert (split.rows, split.good_rows, split.bad_rows, split.size_bytes) == (4, 2, 2, 5)
    assert split.bad == [(1, "bad"), (2, "worse")]
    assert (split.turns, list(split.sizes)) == (Counter({"few": 2}), [1, 4])


def test_only_the_first_bad_rows_are_kept() -> None:
    bad = {"reason": "bad"}
    [split] = counted(batch(*[bad] * 15), batch(*[bad] * 15))
    assert split.bad_rows == 30
    assert [row for row, _ in split.bad] == list(range(BAD_ROWS_SHOWN))


@pytest.mark.parametrize(
    ("first", "second", "found"),
    [
        ([1, 2, 2], [2, 3], (1, 3, True)),
        ([2, 1], [3], (2, 3, False)),
        ([1, 3], [2, 4], (1, 4, False)),
        ([None, 1], [None, 2], (1, 2, True)),
        ([None], [None], None),
    ],
    ids=[
        "in order, equal ones too",
        "not in a batch",
        "not over its border",
        "none is not looked at",
        "none",
    ],
)
def test_arrival_order_is_detected(
    first: list[int | None], second: list[int | None], found: tuple[int, int, bool] | None
) -> None:
    [split] = counted(*[batch(*[{"arrival": each} for each in arrivals]) for arrivals in (first, second)])
    assert split.arrival == found
    assert split.without_arrival == (first + second).count(None)


def test_bad_rows_do_not_affect_arrival_order() -> None:
    bad = {"reason": "not a JSON object"}
    [split] = counted(batch({"arrival": 2}, bad, {"arrival": 1} | bad, {"arrival": 3}), batch(bad))
    assert (split.arrival, split.without_arrival) == ((2, 3, True), 0)
    assert [each for one in split.arrivals for each in one.tolist()] == [2]


def test_every_hundredth_arrival_is_sampled_across_batches() -> None:
    arrivals = [{"arrival": each} for each in range(250)]
    [split] = counted(batch(*arrivals[:70]), batch(*arrivals[70:130]), batch(*arrivals[130:]))
    assert [each for one in split.arrivals for each in one.tolist()] == [0, 100, 200]


def test_each_batch_advances_round_robin_once() -> None:
    rows = [{"wire_bytes": 50, "batch": name} for name in ("a", "a", None, "b", "b")]
    [split] = counted(batch(*rows[:1]), batch(*rows[1:]))  # a batch may lie in two of Arrow's
    assert (split.sizes.tolist(), split.continues.tolist()) == ([200, 100, 200], [0b10010])
    assert (split.turns, split.batched_turns) == ({"few": 3}, {("few", 0): 1, ("few", 2): 1})


def test_unused_batch_column_changes_nothing() -> None:
    [split] = counted(batch({"wire_bytes": 50, "batch": None}, {"wire_bytes": 50, "batch": None}))
    assert (split.has_batches, list(split.sizes), split.turns) == (False, [100, 100], Counter({"few": 2}))


def test_parked_message_among_batches_uses_its_parking_queue() -> None:
    alone = {"wire_bytes": 50, "batch": None, "queue_id": 1}
    parked = {**alone, "parked_topic": "W", "parked_queue": 0}
    [split] = counted(batch({**alone, "batch": "a"}, alone, parked))
    assert split.rows_by_queue == Counter({("few", 1): 2})
    assert split.parked_for == Counter({("few", 1): 1})


def test_rejected_batch_marks_all_its_rows() -> None:
    rows = [{"wire_bytes": 50, "batch": "a", "topic": topic} for topic in ("few", "many")]
    [split] = counted(batch(*rows, {"wire_bytes": 50, "batch": None}))
    assert (split.good_rows, split.bad_rows, split.size_bytes) == (1, 2, 100)
    assert [(row, "2 topics" in reason) for row, reason in split.bad] == [(0, True), (1, True)]
    assert split.rejected.tolist() == [[0, 2]]


def test_task_returns_arrays_only_up_to_its_limit() -> None:
    rows = [{"block_start": start, "size_bytes": 300} for start in (0, 0, 64, 64, 128)]
    splits = counted(batch(*rows), rules=replace(RULES, max_array_bytes=6))
    assert [split.sizes is not None for split in splits] == [True, False, True]
    assert [split.size_bytes for split in splits] == [600, 600, 300]


@pytest.mark.parametrize(
    ("row", "most_bytes"),
    [
        (lambda n: {}, 2),
        (lambda n: {"topic": "many", "parked_topic": "W", "parked_queue": 0}, 3),
        (lambda n: {"wire_bytes": 50, "batch": f"b{n // 2}" if n % 10 < 2 else None}, 2.2),
    ],
    ids=["plain", "timers in many queues", "batches among single messages"],
)
def test_each_further_row_adds_only_a_few_bytes(row: Any, most_bytes: float) -> None:
    few, many = (
        len(pickle.dumps(counted(batch(*[{"size_bytes": 300 + n % 7} | row(n) for n in range(rows)]))))
        for rows in (4_000, 8_000)
    )
    assert (many - few) / 4_000 <= most_bytes + 0.01
