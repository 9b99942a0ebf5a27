"""Checks whose survey, answers and failures stay on the executors."""

import pytest

from commitlake.pipelines.messaging.transaction import TransactionState, half_rows, operation
from commitlake.pipelines.messaging.transaction.check_failures import read_check_failures
from commitlake.pipelines.messaging.transaction.operation import check_transactions, run_check_pass
from commitlake.pipelines.messaging.transaction.state_source import state_source
from commitlake.pipelines.storage.store.progress import seen_by
from tests.harness import START_MS
from tests.messaging.produce.puts import context_of
from tests.messaging.transaction.test_checkers import committed, half
from tests.messaging.transaction.test_many_ends import (
    after_staging,
    ended,
    log_of,
    reported,
    request,
    staged_files,
)

pytestmark = pytest.mark.slow


def checked(store, later_ms, **source):
    """Return a pass's result and messages, and the failures and the watermark's clock after it."""
    report = reported(
        store, later_ms, lambda context: check_transactions(context, producer_group="pg", **source)
    )
    snapshot = store.store.snapshot()
    return *report, read_check_failures(snapshot), seen_by(snapshot, "check_transactions").clock_ms


def by_key(calls):
    def check(message):
        with calls.open("a") as lines:
            lines.write(f"{message.unique_key}\n")
        if message.unique_key.startswith("error"):
            raise ConnectionError("database is down")
        return TransactionState[message.unique_key[:-1].upper()]

    return check


def test_executors_check_as_the_driver_does(harness, monkeypatch):
    store = harness(transactionCheckMax="1")
    keys = ["unknown1", "commit1", "error1", "rollback1", "error2", "unknown2", "commit2"]
    store.put(START_MS, *map(half, keys), half("other", "shipping"))
    monkeypatch.setattr(operation, "CHECKS_PER_APPEND", 4)

    def passes(each):
        checker = by_key(each.directory / "calls")
        first = checked(each, 7_000, checker=checker)
        ended(each, request(each.by_key("error2")[0].physical_offset, "ROLLBACK"))
        second = checked(each, 40_000, checker=checker)
        outcomes = each.input({"unique_key": "error1", "state": "COMMIT"})
        third = checked(each, 41_000, outcomes=outcomes)
        return [first, second, third], sorted((each.directory / "calls").read_text().split()), log_of(each)

    expected = passes(store.copied("few"))
    reports, calls, _ = expected
    assert [(result["checked"], result["committed"], result["discarded"]) for result, *_ in reports] == [
        (7, 2, 0),
        (3, 0, 2),
        (1, 1, 0),
    ]
    assert [[each.failures for each in failures.values()] for _, _, failures, _ in reports] == [
        [1, 1],
        [2],
        [],
    ]
    assert calls == sorted([*keys, "error1", "unknown1", "unknown2"])
    monkeypatch.setattr(half_rows, "FEW_COPIES", 0)
    assert passes(store) == expected
    assert not staged_files(store)


def test_staged_answer_follows_its_message_and_is_asked_for_once(harness, monkeypatch):
    store = harness()
    store.put(START_MS, half("commit1"), half("commit2"))
    unsure, calls = store.input({"unique_key": "commit1", "state": "UNKNOWN"}), store.directory / "calls"
    monkeypatch.setattr(half_rows, "FEW_COPIES", 1)
    after_staging(
        monkeypatch,
        lambda: check_transactions(context_of(store, START_MS + 7_000), outcomes=unsure, producer_group="pg"),
    )
    result, *_ = checked(store, 7_000, checker=by_key(calls))
    assert (result["committed"], committed(store)) == (2, ["commit2", "commit1"])
    assert sorted(calls.read_text().split()) == ["commit1", "commit2"]
    store.assert_log_invariants()


def test_timed_pass_takes_the_oldest_of_many(harness, monkeypatch):
    store = harness()
    store.put(START_MS, *map(half, ("error1", "commit1", "commit2")))
    monkeypatch.setattr(half_rows, "FEW_COPIES", 2)
    monkeypatch.setattr(operation, "CHECKS_PER_TIMED_PASS", 2)
    context, calls = context_of(store, START_MS + 7_000), store.directory / "calls"
    source = state_source(context, by_key(calls), None, "pg", 60)
    assert [run_check_pass(context, source, 60).has_more for _ in range(2)] == [True, False]
    assert calls.read_text().split() == ["error1", "commit1", "commit2"]
    assert committed(store) == ["commit1", "commit2"]
