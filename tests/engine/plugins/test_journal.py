"""The journal of a series of calls."""

import os

import pytest

from commitlake.pipelines.engine.plugins.journal import NOT_CALLED, REPORTED, RUNNING, Journal

pytestmark = pytest.mark.quick


def test_repeated_result_is_stored_once() -> None:
    journal, failure = Journal.create(1_000), "x" * 10_000
    for number in range(1_000):
        journal.record(number, 7 if number % 2 else failure)
    results = journal.results()
    assert results.reported == dict.fromkeys(range(0, 1_000, 2), failure)
    assert results.states.tolist() == [REPORTED, 7] * 500
    assert os.fstat(journal.file.descriptor).st_size < 30_000


def test_replacing_a_shared_result_leaves_the_other_calls() -> None:
    journal = Journal.create(4)
    for number, result in [(0, "failed"), (1, "failed"), (0, "timed out")]:
        journal.record(number, result)
    journal.states[2] = RUNNING
    assert journal.results().reported == {0: "timed out", 1: "failed"}
    ended = journal.results("crashed")
    assert ended.reported == {0: "timed out", 1: "failed", 2: "crashed"}
    assert ended.states.tolist() == [REPORTED, REPORTED, REPORTED, NOT_CALLED]


def test_incompletely_written_result_counts_as_unfinished() -> None:
    journal = Journal.create(1)
    journal.record(0, "failed")
    os.ftruncate(journal.file.descriptor, os.fstat(journal.file.descriptor).st_size - 1)
    assert journal.results("crashed").reported == {0: "crashed"}
