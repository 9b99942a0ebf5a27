"""Fetch batches: how much of each queue a run reads at once."""

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.messaging.consume.fetching.batches import (
    POSITIONS,
    FetchBatch,
    QueueRange,
    fetch_batch,
    limit_ranges,
    next_ranges,
)
from commitlake.pipelines.messaging.consume.fetching.pacing import (
    FIRST_DIRECT_BYTES,
    FIRST_ENTRIES,
    MAX_ENTRIES,
    MAX_SORTED_BYTES,
    Pace,
)
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from tests.storage.dispatch.log_rows import append, properties

A, C, D = ("T", 0), ("T", 1), ("U", 0)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        (100, {A: (5, 8), C: (0, 10), D: (2, 4)}),
        (9, {A: (5, 8), C: (0, 4), D: (2, 4)}),
        (3, {A: (5, 6), C: (0, 1), D: (2, 3)}),
        (2, {D: (2, 3), A: (5, 6)}),
        (0, {}),
    ],
    ids=["all", "short queues to their end", "one each", "not even one each", "none"],
)
def test_consecutive_ranges_share_a_batch(
    messages: int, expected: dict[tuple[str, int], tuple[int, int]]
) -> None:
    starts, ends = {A: 5, C: 0, D: 2, ("T", 9): 4}, {A: 8, C: 10, D: 4, ("T", 9): 4}
    parts = next_ranges(starts, ends, {C: 3}, messages)
    assert {part.queue: (part.from_offset, part.to_offset) for part in parts} == expected
    assert all(part.generation == (3 if part.queue == C else 0) for part in parts)


@pytest.mark.quick
def test_consecutive_batches_deliver_each_message_once() -> None:
    starts, ends, read = {A: 0, C: 3, D: 0}, {A: 50, C: 4, D: 7}, []
    while parts := next_ranges(starts, ends, {}, 8):
        assert sum(part.messages for part in parts) <= 8
        for part in parts:
            assert part.from_offset == starts[part.queue]
            starts[part.queue] = part.to_offset
            read += [(part.queue, offset) for offset in range(part.from_offset, part.to_offset)]
    assert (starts, len(read), len(set(read))) == (ends, 58, 58)


@pytest.mark.quick
def test_batch_size_follows_the_observed_rate() -> None:
    assert Pace().entries(10, 100) == FIRST_ENTRIES
    slow = Pace().after(400, 10.0, 0.05)
    assert (slow.entries(10, 100), slow.entries(5, 100), slow.entries(0.1, 100), slow.is_direct) == (
        400,
        200,
        100,
        False,
    )
    fast = Pace().after(20_000, 0.0, 1e-6)
    assert (fast.entries(10, 100), fast.is_direct) == (MAX_ENTRIES, True)
    assert fast.after(500_000, 1.0, 1e-6).entries(10, 100) == MAX_ENTRIES
    assert not fast.after(500_000, 1.0, None).is_direct


@pytest.mark.quick
def test_batches_are_limited_in_bytes_until_a_direct_one_has_timed_the_scan() -> None:
    fast = Pace().after(20_000, 0.0, 1e-6)
    assert (Pace().max_bytes, fast.max_bytes) == (MAX_SORTED_BYTES, FIRST_DIRECT_BYTES)
    assert fast.after(500_000, 1.0, 1e-6).max_bytes == float("inf")
    assert fast.after(500_000, 1.0, 0.05).max_bytes == MAX_SORTED_BYTES


def page(spark: SparkSession) -> FetchBatch:
    """Four messages of queue 0 and two of queue 1, of 10, 20, … bytes; a filter has left out the first of queue 1."""
    rows = [(0, 5, 10), (0, 6, 20), (0, 7, 30), (0, 8, 40), (1, 1, 50), (1, 2, 60)]
    frame = spark.createDataFrame(rows, "queue int, queue_offset long, size_bytes int")
    return FetchBatch((QueueRange(A, 5, 9), QueueRange(C, 0, 3, 2)), frame, 60, pa.table({}))


@pytest.mark.parametrize(
    ("messages", "size_bytes", "ends", "left"),
    [
        (None, None, (9, 3), 210),
        (6, None, (9, 3), 210),
        (3, None, (7, 2), 80),
        (2, None, (7, 1), 30),
        (1, None, (6, 1), 10),
        (None, 80, (7, 2), 80),
        (None, 79, (7, 1), 30),
        (None, 1, (6, 1), 10),
        (2, 1_000, (7, 1), 30),
    ],
    ids=[
        "no limit", "all of it", "half", "before a message of queue 1", "one message", "bytes that fit", "a byte less",
        "one message at least", "the smaller limit counts",
    ],
)  # fmt: skip
def test_batch_is_limited_by_messages_and_bytes(
    spark: SparkSession, messages: int | None, size_bytes: int | None, ends: tuple[int, int], left: int
) -> None:
    parts, bytes_left = limit_ranges(page(spark), messages, size_bytes)
    assert (tuple(part.to_offset for part in parts), bytes_left) == (ends, left)
    assert [part.from_offset for part in parts] == [5, 0]


SENT_BACK = {"source_offset": 100, "origin_offset": 100, "purpose": "retry", "topic": "%RETRY%g"}


@pytest.mark.slow
@pytest.mark.parametrize("expression", ["*", "a"])
@pytest.mark.parametrize(
    ("claim", "handed", "already"),
    [("group:g#0", [0, 2], 1), ("group:g#1", [0, 1, 2], 0), ("group:g2#0", [0, 1, 2], 0)],
    ids=["by this group", "before the queue was reset", "by another group"],
)
def test_retried_messages_are_not_delivered_again(
    store: StoreTables, expression: str, claim: str, handed: list[int], already: int
) -> None:
    tagged = {"properties": properties(TAGS="a")}
    append(store, tagged, tagged, tagged, {**SENT_BACK, "claim": claim, "queue_offset": 0})
    commit(store, plan_dispatch)
    selection = Selection(Subscription("g", "orders", expression=expression), ("%RETRY%g",))
    part = QueueRange(("orders", 0), 0, 3)
    found = fetch_batch(store.snapshot(), [part], "g", selection)
    assert sorted(row.queue_offset for row in found.rows.collect()) == handed
    assert (found.already.num_rows, found.largest_size) == (already, 100)
    of_a_broadcasting_client = fetch_batch(store.snapshot(), [part], None, selection)
    assert sorted(row.queue_offset for row in of_a_broadcasting_client.rows.collect()) == [0, 1, 2]


def test_delivered_messages_are_excluded_after_a_queue_without_any(spark: SparkSession) -> None:
    rows = spark.range(3).selectExpr("int(id) AS queue", "0L AS queue_offset")
    batch = FetchBatch([QueueRange(queue, 0, 1) for queue in (A, C, D)], rows, 1, POSITIONS.empty_table())
    assert batch.without({A: np.array([0]), D: np.array([0])}).rows.collect() == [(1, 0)]


def test_message_that_is_excluded_twice_counts_once(spark: SparkSession) -> None:
    rows = spark.range(3).selectExpr("0 AS queue", "id AS queue_offset")
    batch = FetchBatch([QueueRange(A, 0, 3)], rows, 1, POSITIONS.empty_table())
    batch = batch.without({A: np.array([1])}).without({A: np.array([1, 2])})
    assert batch.already["queue_offset"].to_pylist() == [1, 2]
