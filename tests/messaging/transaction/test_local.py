"""The slices in which a put runs its local transactions, and the counts of its result."""

import numpy as np
import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.transaction.slices import next_slice, tally

pytestmark = pytest.mark.quick


def test_next_slice_is_twice_as_wide_and_deep_as_the_last() -> None:
    tasks = np.repeat(np.arange(6), 5_000)
    has_run = np.zeros(len(tasks), bool)
    has_run[:600] = has_run[5_000:5_700] = True
    starts = (600, 5_700, 10_000, 15_000)
    expected = [index for start in starts for index in range(start, start + 1_400)]
    assert next_slice(tasks, has_run, ~has_run).tolist() == expected


def test_next_slice_takes_all_of_a_small_batch() -> None:
    has_run = np.arange(600) < 1
    assert next_slice(np.zeros(600, int), has_run, ~has_run).tolist() == list(range(1, 600))


@pytest.mark.parametrize(
    ("answer", "ended_as", "was_checked", "is_appended", "count", "is_reported"),
    [
        ("COMMIT", "commit", False, True, "committed", False),
        ("COMMIT", "commit", True, False, "committed", False),
        ("COMMIT", "rollback", True, True, "refused", False),
        ("COMMIT", "discard", True, True, "refused", False),
        ("ROLLBACK", "rollback", False, True, "rolled_back", False),
        ("ROLLBACK", "commit", False, True, "refused", False),
        ("ROLLBACK", None, False, True, "refused", False),
        ("UNKNOWN", None, False, True, "unknown", False),
        ("UNKNOWN", "commit", True, True, "committed", False),
        (None, "commit", False, True, "committed", False),
        (None, "rollback", False, True, "rolled_back", True),
        (None, "discard", True, True, "rolled_back", True),
        # A repeated put
        (None, "commit", False, False, None, False),
        (None, "rollback", False, False, None, False),
        (None, "rollback", True, False, None, True),
    ],
)
def test_message_counts_as_it_ended(answer, ended_as, was_checked, is_appended, count, is_reported) -> None:
    ended = pa.array([ended_as], pa.string())
    outcomes = pa.table(
        {"physical_offset": [7], "unique_key": ["k"], "ended_as": ended, "was_checked": [was_checked]}
    )
    answers = pa.table({"physical_offset": [7], "state": pa.array([answer], pa.string())}).drop_null()
    found = tally(outcomes, answers, 7 if is_appended else None)
    assert found.counts == ({count: 1} if count else {})
    assert found.not_run.to_pylist() == ["k"] * is_reported
