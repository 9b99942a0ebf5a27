"""When half messages are checked and discarded."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.messaging.transaction import operation
from commitlake.pipelines.storage.store.progress import seen_by
from commitlake.schemas import PROGRESS
from tests.harness import DISCARDED, HALF, START_MS, StoreHarness, lineage, place, raw
from tests.messaging.transaction.test_transactions import ANSWERS, checked, half
from tests.model.log import read_properties
from tests.races import killed_before_writing
from tests.storage.store.earlier_versions import keep_clocks_as_rows


@pytest.fixture
def answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "answers_of_a_test.py").write_text(ANSWERS)
    monkeypatch.syspath_prepend(str(tmp_path))


@pytest.fixture
def asked(harness: Callable[..., StoreHarness], answers: None) -> StoreHarness:
    """Two half messages: one born at 0 s and checked at 33 s, and one born at 30 s."""
    store = harness()
    store.put(START_MS, half("u0", born_timestamp=START_MS))
    store.put(START_MS + 30_000, half("u30", born_timestamp=START_MS + 30_000))
    assert checked(store, START_MS + 33_000) == 1
    return store


def times_asked(store: StoreHarness, *keys: str) -> list[int]:
    return [sum(row.purpose == "check" for row in store.by_key(key)) for key in keys]


@pytest.mark.slow
@pytest.mark.parametrize(
    "upgraded_by", ["dispatch", pytest.param("check_transactions", marks=pytest.mark.nightly)]
)
def test_clock_of_an_earlier_version_causes_no_repeated_check(asked: StoreHarness, upgraded_by: str) -> None:
    store = asked
    keep_clocks_as_rows(store.store)
    before = seen_by(store.store.snapshot(), "check_transactions")
    assert before.clock_ms == START_MS + 33_000
    assert checked(store, START_MS + 33_000) == 0
    if upgraded_by == "dispatch":
        store.job("dispatch", START_MS + 33_000)
        assert seen_by(store.store.snapshot(), "check_transactions") == before
    assert checked(store, START_MS + 33_000) == 0
    assert (
        checked(store, START_MS + 63_000) == 2
    )  # u30 is over its six seconds, u0 was asked about an interval ago
    assert times_asked(store, "u0", "u30") == [2, 1]
    assert store.store.progress.columns == PROGRESS.names
    assert checked(store, START_MS + 63_000) == 0
    store.assert_log_invariants()


@pytest.mark.slow
def test_check_killed_before_its_progress_commit_runs_once(
    asked: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = asked
    killed_before_writing(monkeypatch, PROGRESS.name)
    checker = ("--checker", "*=answers_of_a_test:unknown")
    assert store.run("check_transactions", START_MS + 63_000, *checker).exit_status == 1
    monkeypatch.undo()
    monkeypatch.syspath_prepend(str(store.directory))
    assert times_asked(store, "u0", "u30") == [2, 1]
    assert checked(store, START_MS + 63_000) == 0
    assert checked(store, START_MS + 93_000) == 2
    store.assert_log_invariants()


@pytest.mark.slow
def test_oversized_half_message_blocks_no_other_check(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    """An import can bring such a message. A check adds a property, and a commit or rollback removes some."""
    store = harness(mappedFileSizeCommitLog=4096)
    properties = raw(UNIQ_KEY="a", REAL_TOPIC="T", REAL_QID=0, TRAN_MSG="true", PGROUP="pg")
    body = b"x" * (4096 - 8 - 91 - len(HALF) - len(properties))
    store.append({"topic": HALF, "properties": properties, "body": body, "due_ms": START_MS + 6_000})
    store.put(START_MS, half("b", born_timestamp=START_MS))
    assert store.rows()[0].size_bytes == 4096 - 8
    for second in (33, 63):  # each run finds it again
        run = store.job(
            "check_transactions", START_MS + second * 1_000, "--checker", "*=answers_of_a_test:unknown"
        )
        assert run.result["checked"] == 2
        assert f"rolled back: the message at offset 0 of queue 0 of {HALF} (byte 0)" in run.stderr
    assert times_asked(store, "a", "b") == [0, 2]
    outcomes = store.input({"unique_key": "a", "state": "COMMIT"})
    assert (
        store.job(
            "check_transactions", START_MS + 64_000, "--producer-group", "*", "--outcomes", outcomes
        ).result["committed"]
        == 1
    )


@pytest.mark.slow
def test_progress_is_ignored_if_the_log_lacks_the_checks(asked: StoreHarness) -> None:
    store = asked
    copy = store.copied("copy")
    assert checked(store, START_MS + 63_000) == 2
    shutil.rmtree(copy.store.path(PROGRESS))  # as in a copy made table by table while jobs run
    shutil.copytree(store.store.path(PROGRESS), copy.store.path(PROGRESS))
    copy.put(START_MS + 64_000, {"topic": "T"})
    assert checked(copy, START_MS + 65_000) == 2
    copy.assert_log_invariants()


@pytest.mark.slow
def test_half_message_is_checked_then_discarded_vectors_32_and_33(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    immune = {"properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "600"}}
    store.put(
        START_MS, half("v32", flag=5, born_timestamp=START_MS), half("v33", born_timestamp=START_MS, **immune)
    )

    def check(now: int) -> tuple[int, int, int]:
        result = store.job("check_transactions", now, "--checker", "*=answers_of_a_test:unknown").result
        return result["checked"], result["unknown"], result["discarded"]

    assert check(START_MS + 3_000) == (0, 0, 0)
    assert check(START_MS + 33_000) == (1, 1, 0)
    assert check(START_MS + 33_000) == (0, 0, 0)  # again at the same clock
    for passed in range(1, 15):
        assert check(START_MS + 33_000 + 30_000 * passed) == (1, 1, 0)
    assert check(START_MS + 483_000) == (1, 0, 1)
    first, *questions, given_up = store.by_key("v32")
    assert [
        (read_properties(row.properties)["TRANSACTION_CHECK_TIMES"], row.store_timestamp) for row in questions
    ] == [(str(times), START_MS + 3_000 + 30_000 * times) for times in range(1, 16)]
    assert {(place(row), row.flag, row.due_ms) for row in questions} == {((HALF, 0), 0, START_MS + 6_000)}
    sources = [first, *questions]
    assert [lineage(row) for row in questions] == [
        (source.physical_offset, "check", "settle") for source in sources[:-1]
    ]
    assert (place(given_up), given_up.flag) == ((DISCARDED, 0), 0)
    assert lineage(given_up) == (questions[-1].physical_offset, "discard", "settle")
    assert all(row.topic != "T" for row in store.rows())
    assert len(store.by_key("v33")) == 1  # its immunity used up no question
    assert check(START_MS + 600_001) == (1, 1, 0)
    store.assert_log_invariants()


@pytest.mark.slow
def test_half_message_born_in_the_future_is_checked_at_once_vector_37(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    immune = {"properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "60"}}
    store.put(
        START_MS,
        half("v37", "rollback", born_timestamp=START_MS + 50_000),
        half("immune", born_timestamp=START_MS + 50_000, **immune),
        half("young", born_timestamp=START_MS - 100),
        half("old", born_timestamp=START_MS - 6_001),
    )

    def check(now: int) -> tuple[int, int]:
        result = store.job("check_transactions", now, "--checker", "*=answers_of_a_test:by_body").result
        return result["checked"], result["rolled_back"]

    assert check(START_MS) == (0, 0)  # what is stored at this clock waits for the next run
    assert check(START_MS + 1) == (2, 1)  # v37 and old; its immunity delays the first question
    assert check(START_MS + 1) == (0, 0)
    store.put(START_MS + 2, half("later", "rollback", born_timestamp=START_MS + 3))
    assert check(START_MS + 2) == (0, 0)  # old was asked about lately; later was stored at this clock
    store.put(START_MS + 50_000, half("last", "rollback", born_timestamp=START_MS + 90_000))
    store.put(START_MS + 50_001, half("next", born_timestamp=START_MS + 50_001))
    assert check(START_MS + 50_001) == (4, 2)  # old, young, later, last


@pytest.mark.slow
def test_frequent_runs_check_once_per_interval(harness: Callable[..., StoreHarness], answers: None) -> None:
    store = harness()
    immune = {"properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "40"}}
    store.put(
        START_MS,
        half("h", born_timestamp=START_MS),
        half("immune", born_timestamp=START_MS, **immune),
        half("later", born_timestamp=START_MS + 5_000),
    )
    assert [checked(store, START_MS + seconds * 1_000) for seconds in (6, 10, 15, 39)] == [0, 1, 1, 0]
    # Due at the clock of a run that wrote something: older than its limit only after it.
    assert checked(store, START_MS + 40_000) == 1
    assert times_asked(store, "h", "immune", "later") == [2, 0, 1]
    assert checked(store, START_MS + 40_001) == 1
    # Each interval counts from its own copy.
    assert [checked(store, START_MS + seconds) for seconds in (45_000, 70_000, 70_001, 75_000)] == [
        1,
        1,
        1,
        1,
    ]
    assert times_asked(store, "h", "immune", "later") == [3, 2, 3]
    store.assert_log_invariants()


@pytest.mark.slow
def test_check_interval_is_configurable_and_age_discards_nothing(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness(transactionCheckInterval="1000", transactionCheckMax="2", fileReservedTime="1")
    store.put(START_MS, half("h", born_timestamp=START_MS), half("aged", born_timestamp=0))
    assert [checked(store, START_MS + clock) for clock in (6_001, 7_000, 7_001, 8_000)] == [2, 0, 2, 0]
    outcomes = store.input({"unique_key": "h", "state": "UNKNOWN"}, {"unique_key": "aged", "state": "COMMIT"})
    result = store.job(
        "check_transactions", START_MS + 8_001, "--producer-group", "*", "--outcomes", outcomes
    ).result
    assert (result["checked"], result["committed"], result["discarded"]) == (2, 1, 1)
    assert [[row.purpose for row in store.by_key(key)[1:]] for key in ("h", "aged")] == [
        ["check", "check", "discard"], ["check", "check", "commit"],
    ]  # fmt: skip


@pytest.mark.slow
def test_checks_span_several_appends(
    harness: Callable[..., StoreHarness], answers: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    keys = [f"h{n}" for n in range(3)]
    store.put(START_MS, *[half(key, born_timestamp=START_MS) for key in keys])
    monkeypatch.setattr(operation, "CHECKS_PER_APPEND", 2)
    assert checked(store, START_MS + 7_000) == 3
    assert [row.append_seq for row in store.rows()[3:]] == [1, 1, 2]
    assert [checked(store, START_MS + 36_999), checked(store, START_MS + 37_000)] == [0, 3]
    assert times_asked(store, *keys) == [2, 2, 2]


@pytest.mark.slow
def test_clock_moved_back_finds_future_half_messages(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    store.put(
        START_MS, half("now", born_timestamp=START_MS), half("future", born_timestamp=START_MS + 50_000)
    )
    assert checked(store, START_MS + 50_000) == 1
    assert checked(store, START_MS + 10_000) == 1
    assert times_asked(store, "now", "future") == [1, 1]


@pytest.mark.slow
def test_clock_behind_the_log_checks_nothing_at_the_timeout_boundary(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    born = {"now": 0, "at its limit": 4_000, "born at the clock": 10_000, "future": 50_000}
    store.put(START_MS, *[half(key, born_timestamp=START_MS + born_ms) for key, born_ms in born.items()])
    store.put(START_MS + 60_000, half("late", born_timestamp=START_MS + 60_000))
    assert checked(store, START_MS + 10_000) == 2
    assert times_asked(store, *born) == [1, 0, 0, 1]


def test_half_message_is_checked_after_its_timeout(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    store.put(START_MS, half("h", born_timestamp=START_MS))
    assert (
        store.job("check_transactions", START_MS + 6_000, "--checker", "*=answers_of_a_test:unknown").result[
            "checked"
        ]
        == 0
    )
    assert (
        store.job("check_transactions", START_MS + 6_001, "--checker", "*=answers_of_a_test:unknown").result[
            "checked"
        ]
        == 1
    )
