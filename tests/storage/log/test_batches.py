"""Grouping messages into atomic units, and invalid batches (docs/rocketmq/store.md 1.14, consume-filter-ha.md 1.3)."""

from typing import Any

import pyarrow as pa
import pytest

from commitlake.pipelines.storage.log.batches import BadRange, SendUnit, units_of

pytestmark = pytest.mark.quick

# On the wire each takes 22 bytes more.
ROW = {"topic": "T", "size_bytes": 100, "wire_bytes": 28, "batch": "b"}
TYPES = {
    "topic": pa.string(), "size_bytes": pa.int32(), "wire_bytes": pa.int32(), "batch": pa.string(),
    "queue_id": pa.int32(), "shard": pa.int32(), "reason": pa.string(), "parked_topic": pa.string(),
    "parked_queue": pa.int32(),
}  # fmt: skip


def units(
    *rows: dict[str, Any], on_wire: int = 1_000, in_log: int = 1_000, split: bool = False
) -> tuple[list[SendUnit], list[BadRange]]:
    given = [ROW | row for row in rows]
    names = [name for name in TYPES if any(name in row for row in given)]
    table = pa.table({name: pa.array([row.get(name) for row in given], TYPES[name]) for name in names})
    return units_of(table, lambda topic: 4, on_wire, split, in_log)


def test_adjacent_rows_with_one_batch_name_form_a_unit() -> None:
    assert units({}, {}, {"batch": None}, {"batch": "c"}) == (
        [SendUnit(0, 2, "T", None, 200), SendUnit(2, 1, "T", None, 100), SendUnit(3, 1, "T", None, 100)],
        [],
    )


def test_nonadjacent_rows_with_one_name_are_separate_batches() -> None:
    assert [unit.rows for unit in units({}, {"batch": None}, {})[0]] == [1, 1, 1]


def test_unbatched_messages_stay_separate_and_invalid_ones_are_excluded() -> None:
    alone = {"batch": None}
    assert units(alone, {**alone, "reason": "bad"}, alone) == (
        [SendUnit(0, 1, "T", None, 100), SendUnit(2, 1, "T", None, 100)],
        [],
    )


@pytest.mark.parametrize(
    ("more", "queue"),
    [({"queue_id": 3}, 3), ({"shard": -6}, 2), ({"queue_id": 0, "shard": 2}, 0), ({}, None)],
)
def test_unit_takes_the_queue_of_its_messages(more: dict[str, Any], queue: int | None) -> None:
    [unit] = units(more, more)[0]
    assert unit.queue_id == queue


def test_parked_message_keeps_its_parking_queue() -> None:
    [unit] = units({"batch": None, "parked_topic": "W", "parked_queue": 2, "queue_id": 1})[0]
    assert unit == SendUnit(0, 1, "T", 1, 100, ("W", 2))


@pytest.mark.parametrize(
    ("rows", "complaint"),
    [
        ([{}, {"topic": "U"}], r"batch 'b' spans 2 topics (T, U); expected one"),
        ([{"queue_id": 0}, {"queue_id": 1}], "batch 'b' has messages for different queues or priorities; expected one"),
        ([{"shard": 1}, {"shard": 2}], "batch 'b' has messages for different queues or priorities; expected one"),
        ([{"topic": "%RETRY%g"}, {"topic": "%RETRY%g"}],
         "batch 'b' is for the retry topic %RETRY%g, which accepts only single messages"),
    ],
    ids=["two topics", "two queues", "two keys", "retry topic"],
)  # fmt: skip
def test_invalid_batch_is_rejected_whole(rows: list[dict[str, Any]], complaint: str) -> None:
    assert units(*rows) == ([], [(0, 1, complaint), (1, 2, complaint)])


def test_every_message_of_a_rejected_batch_gets_a_reason() -> None:
    assert units({}, {"reason": "bad"}, {}) == (
        [],
        [
            (0, 1, "another message in batch 'b' is invalid"),
            (2, 3, "another message in batch 'b' is invalid"),
        ],
    )


def test_batch_of_exactly_the_limit_is_put_whole() -> None:
    assert units({}, {}, on_wire=100, in_log=200)[0] == [SendUnit(0, 2, "T", None, 200)]


@pytest.mark.parametrize(
    ("limits", "said"),
    [
        ({"on_wire": 99}, "is 100 bytes; at most 99 (maxMessageSize)"),
        ({"in_log": 199}, "is 200 bytes in the log; at most 199 (mappedFileSizeCommitLog minus 8)"),
    ],
)
def test_batch_over_the_limit_is_rejected_or_split(limits: dict[str, int], said: str) -> None:
    found, bad = units({}, {}, **limits)
    assert found == []
    assert [each for _, _, each in bad] == [f"batch 'b' {said}: make it smaller or pass --split-batches"] * 2
    assert units({}, {}, split=True, **limits) == (
        [SendUnit(0, 1, "T", None, 100), SendUnit(1, 1, "T", None, 100)],
        [],
    )


def test_batch_is_split_into_the_fewest_parts() -> None:
    found, _ = units(*[{}] * 5, on_wire=100, split=True)
    assert [(unit.first_row, unit.rows, unit.size_bytes) for unit in found] == [
        (0, 2, 200), (2, 2, 200), (4, 1, 100),
    ]  # fmt: skip


def test_oversized_message_gets_its_own_part() -> None:
    found, bad = units({}, {"wire_bytes": 500}, {}, on_wire=100, split=True)
    assert ([unit.rows for unit in found], bad) == ([1, 1, 1], [])
