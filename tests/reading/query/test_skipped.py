"""The counts of messages that a group has passed without a call."""

from functools import partial

import pytest
from pyspark.sql import Row

from commitlake.pipelines.messaging.consume.offsets.committed import plan_reset
from commitlake.pipelines.reading.query.skipped import count_skipped, passed_over
from commitlake.pipelines.storage.encodings.offset_changes import Cursor
from commitlake.pipelines.storage.store.commit import commit
from tests.harness import START_MS
from tests.reading.query.test_key_positions import leave_behind, positions_of

Change = Row("cause", "read_from", "read_to", "next_offset", "generation")
START, BACK = Change("start", 0, 0, 10, 0), Change("reset", 10, 20, 4, 0)


@pytest.mark.parametrize(
    ("history", "cursor", "min_offset", "expected"),
    [
        ([], Cursor(10), 0, {}),
        ([START], Cursor(10), 0, {"start": 10}),
        ([START], Cursor(10), 7, {"start": 3}),
        ([START], Cursor(15), 12, {}),
        ([START, Change("filter", 10, 15, 15, 0)], Cursor(20), 0, {"start": 10}),
        ([START, BACK], Cursor(8, 1), 0, {"start": 4}),
        ([START, BACK], Cursor(20, 0), 0, {"start": 10}),
        ([START, BACK, Change("reset", 4, 6, 25, 1)], Cursor(25, 2), 0, {"start": 4, "reset": 9}),
    ],
)
def test_offsets_count_as_passed_over_until_they_are_read(history, cursor, min_offset, expected):
    assert passed_over(history, cursor, min_offset) == expected


@pytest.mark.slow
def test_messages_that_a_reset_found_unfinished_count_until_they_are_read_again(harness):
    scenario = harness()
    scenario.fill(START_MS, *[{"topic": "T", "queue_id": 0}] * 10)
    leave_behind(scenario.store, "g", ("T", 0), positions_of(7, listed=[1, 3, 5]))
    counts = []
    for target in (9, 2):
        commit(scenario.store, partial(plan_reset, group="g", targets={("T", 0): target}, now_ms=0))
        counts += count_skipped(scenario.store.snapshot())
    assert counts == [("g", "reset", 5), ("g", "reset", 1)]
