"""Which queues several tasks share, and what a task returns to the driver."""

import pickle
from collections import defaultdict
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from pyspark import TaskContext

from commitlake.pipelines.messaging.consume import ConsumeStatus
from commitlake.pipelines.messaging.consume.batch_outcome import FAILED, BatchOutcome
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, QueueRange
from commitlake.pipelines.messaging.consume.listeners import task_results
from commitlake.pipelines.messaging.consume.listeners.distribution import Split
from commitlake.pipelines.messaging.consume.options import CallOptions
from tests.harness import START_MS, raw
from tests.messaging.consume.test_unattended import run

RETRIES = "%RETRY%g"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("lengths", "retries", "options", "most_tasks", "expected"),
    [
        ([10], 990, CallOptions(), 8, Split(8, [], [1])),
        ([990], 10, CallOptions(), 8, None),
        ([990], 10, CallOptions(threads=4), 8, Split(8, [0], [])),
        ([500], 500, CallOptions(threads=4, orderly=True), 8, None),
        ([250] * 4, 0, CallOptions(threads=4), 4, None),
        ([250] * 4, 0, CallOptions(threads=10, batch_size=5), 400, Split(20, [0, 1, 2, 3], [])),
        ([], 1_000, CallOptions(), 1, None),
        ([7], 0, CallOptions(threads=4), 8, None),
    ],
)
def test_only_long_unordered_queues_are_split(lengths, retries, options, most_tasks, expected):
    ranges = [QueueRange(("T", queue), 0, length) for queue, length in enumerate(lengths)]
    assert (
        Split.of([*ranges, QueueRange((RETRIES, 0), 0, retries)], [RETRIES], options, most_tasks) == expected
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "tasks"),
    [
        ({}, {"retry": 2, "redrive": 1, "new": 1}),
        ({"consume_threads": 2}, {"retry": 2, "redrive": 1, "new": 1}),
        ({"max_rate": 10_000}, {"retry": 1, "redrive": 1, "new": 1}),
    ],
)
def test_tasks_share_retries_but_not_redrives(harness, monkeypatch, tmp_path, options, tasks):
    store, notes = harness(), tmp_path / "notes"
    failed = {"topic": RETRIES, "properties": raw(RETRY_TOPIC="T")}
    kinds = [failed | {"body": b"retry", "reconsume_times": 1}] * 2 + [failed | {"body": b"redrive"}]
    store.job("topics", START_MS, "create", "T")
    store.append(*[{"body": b"new"}] * 4, *kinds * 8)
    store.job("dispatch", START_MS)
    monkeypatch.setattr(pacing, "FIRST_ENTRIES", 2)
    monkeypatch.setattr(pacing, "FAST_SECONDS", 0)
    monkeypatch.setattr(pacing.Pace, "entries", lambda pace, *_: 100 if pace.entries_per_second else 2)

    def listen(message):
        with notes.open("a") as file:
            file.write(
                f"{message.body.decode()} {message.queue_offset} {TaskContext.get().taskAttemptId()}\n"
            )
        return ConsumeStatus.CONSUME_SUCCESS

    assert (run(store, listen, **options).consumed, run(store, listen).consumed) == (28, 0)
    calls, seen_by = [line.split() for line in notes.read_text().splitlines()], defaultdict(set)
    for kind, _, task in calls[2:]:
        seen_by[kind].add(task)
    assert ({kind: len(each) for kind, each in seen_by.items()}, len(calls)) == (tasks, 28)
    if "consume_threads" not in options:
        assert [int(offset) for kind, offset, _ in calls if kind == "redrive"] == list(range(2, 24, 3))


def failing(first: int, count: int) -> BatchOutcome:
    """Return the outcome of a range of messages that have all failed, each with its own error."""
    offsets = np.arange(first, first + count)
    known = {"queue": offsets % 4, "queue_offset": offsets // 4, "source_offset": offsets * 300}
    known |= {"is_suspended": [False] * count, "return_type": ["EXCEPTION"] * count}
    known |= {"error": [f"KeyError: {offset}" for offset in offsets]}
    failed = pa.table({name: known.get(name, pa.nulls(count)) for name in FAILED.names}).cast(FAILED)
    return replace(BatchOutcome.combine([]), delivered=failed.select(POSITIONS.names), failed=failed)


@pytest.mark.quick
@pytest.mark.parametrize(("count", "staged"), [(3, 0), (20_000, 60_000)])
def test_task_returns_a_summary_of_many_failures(count, staged):
    parts = [failing(number * count, count) for number in range(3)]
    *rows, last = task_results._run_task(lambda _: parts, 10_000, [])
    result = last.column("result")[0].as_py()
    outcome = pickle.loads(result).unpacked()
    assert (sum(each.num_rows for each in rows), outcome.staged.count) == (staged, staged)
    assert (outcome.failed.num_rows, outcome.statistics.failures) == (3 * count - staged, 3 * count)
    assert outcome.delivered == BatchOutcome.combine(parts).delivered
    assert outcome.before_send_backs().next_offsets([QueueRange(("T", n), 0, 10**6) for n in range(4)]) == {
        ("T", n): 0 for n in range(4)
    }
    assert len(result) < 100_000
