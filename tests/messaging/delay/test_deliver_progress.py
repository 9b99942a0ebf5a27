"""The progress and clock of `deliver`: kills, restores and clock skew."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.messaging.delay import operation as deliver
from commitlake.pipelines.messaging.delay.deliver import plan_deliver
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import ClockProgress, seen_by
from commitlake.schemas import PROGRESS
from tests.conftest import write_jsonl
from tests.harness import START_MS, WHEEL, StoreHarness
from tests.messaging.delay.test_deliver import timed
from tests.races import killed_before_writing
from tests.storage.store.earlier_versions import keep_clocks_as_rows
from tests.stored import table_rows


@pytest.mark.slow
def test_late_put_with_a_slow_clock_is_delivered(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "unique_key": "first", "deliver_at_ms": START_MS + 10_000})
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    store.put(START_MS + 5_000, {"topic": "T", "unique_key": "late", "deliver_at_ms": START_MS + 20_000})
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    store.job("dispatch", START_MS + 60_000)
    store.put(START_MS + 5_000, {"topic": "T", "unique_key": "later", "deliver_at_ms": START_MS + 20_000})
    store.job("dispatch", START_MS + 60_000)
    assert store.deliver(START_MS + 61_000)["delivered"] == 1
    assert [row.topic for row in store.by_key("later")] == [WHEEL, "T"]


def deliver_one_of_two(store: StoreHarness) -> None:
    store.put(START_MS, timed("k10", 10), timed("k60", 60))
    assert store.deliver(START_MS + 20_000)["delivered"] == 1


@pytest.fixture
def with_a_clock(prepared: Callable[..., StoreHarness]) -> StoreHarness:
    """Two timed messages, of which the one due at 10 s was delivered at 20 s; the other is due at 60 s."""
    return prepared(deliver_one_of_two)


def times_delivered(store: StoreHarness, *keys: str) -> list[int]:
    return [sum(row.purpose == "deliver" for row in store.by_key(key)) for key in keys]


@pytest.mark.slow
@pytest.mark.parametrize("upgraded_by", ["dispatch", pytest.param("deliver", marks=pytest.mark.nightly)])
def test_clock_stored_by_an_earlier_version_is_used(with_a_clock: StoreHarness, upgraded_by: str) -> None:
    store = with_a_clock
    keep_clocks_as_rows(store.store)
    before = seen_by(store.store.snapshot(), "deliver")
    assert before == ClockProgress(0, START_MS + 20_000)
    assert store.deliver(START_MS + 20_000)["delivered"] == 0
    if upgraded_by == "dispatch":
        store.job("dispatch", START_MS + 20_000)
        assert store.store.progress.columns == PROGRESS.names
        assert seen_by(store.store.snapshot(), "deliver") == before
    store.put(START_MS + 5_000, timed("late", 15))  # by a slower clock, when its time was over
    assert store.deliver(START_MS + 59_999)["delivered"] == 1
    assert times_delivered(store, "k10", "late", "k60") == [1, 1, 0]
    assert "deliver:clock_ms" not in {row.follower for row in table_rows(store.store, "progress")}
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    assert store.deliver(START_MS + 90_000)["delivered"] == 0
    assert times_delivered(store, "k10", "late", "k60") == [1, 1, 1]
    store.assert_log_invariants()


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_deliver_killed_before_its_progress_commit_delivers_once(
    with_a_clock: StoreHarness, monkeypatch: pytest.MonkeyPatch, is_old: bool
) -> None:
    store = with_a_clock
    if is_old:
        keep_clocks_as_rows(store.store)
    before = seen_by(store.store.snapshot(), "deliver")
    killed_before_writing(monkeypatch, PROGRESS.name)
    assert store.run("deliver", START_MS + 60_000).exit_status == 1
    monkeypatch.undo()
    assert times_delivered(store, "k10", "k60") == [1, 1]
    assert seen_by(store.store.snapshot(), "deliver") == before
    store.put(START_MS + 60_000, timed("k70", 70))
    assert store.deliver(START_MS + 69_999)["delivered"] == 0
    assert store.deliver(START_MS + 70_000)["delivered"] == 1
    assert times_delivered(store, "k10", "k60", "k70") == [1, 1, 1]
    store.assert_log_invariants()


@pytest.mark.slow
def test_older_clock_neither_skips_nor_repeats(
    with_a_clock: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = with_a_clock
    store.put(START_MS + 5_000, timed("k15", 15), timed("k40", 40))
    plans: list[int] = []

    def plan(at: Any, now_ms: int, *given: Any) -> Plan:
        plans.append(now_ms)
        planned = plan_deliver(at, now_ms, *given)
        if len(plans) == 1:  # a driver with a newer clock is faster
            assert store.deliver(START_MS + 60_000)["delivered"] == 3
            store.put(START_MS + 5_000, timed("new15", 15), timed("new40", 40))
        return planned

    monkeypatch.setattr(deliver, "plan_deliver", plan)
    assert store.deliver(START_MS + 20_000)["delivered"] == 1
    monkeypatch.undo()
    assert times_delivered(store, "k15", "k40", "k60", "new15", "new40") == [1, 1, 1, 1, 0]
    assert seen_by(store.store.snapshot(), "deliver").clock_ms == START_MS + 20_000
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    assert store.deliver(START_MS + 60_000)["delivered"] == 0
    assert times_delivered(store, "k10", "k15", "k40", "k60", "new15", "new40") == [1] * 6
    store.assert_log_invariants()


@pytest.mark.slow
def test_progress_is_ignored_if_the_log_lacks_the_deliveries(
    with_a_clock: StoreHarness,
) -> None:
    store = with_a_clock
    copy = store.copied("copy")
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    shutil.rmtree(copy.store.path(PROGRESS))  # as in a copy made table by table while jobs run
    shutil.copytree(store.store.path(PROGRESS), copy.store.path(PROGRESS))
    copy.put(START_MS + 61_000, timed("k70", 70))
    assert copy.deliver(START_MS + 70_000)["delivered"] == 2
    assert times_delivered(copy, "k10", "k60", "k70") == [1, 1, 1]
    copy.assert_log_invariants()


@pytest.mark.slow
def test_each_plan_of_a_run_reads_the_clock(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    waits = [10_000, 10_000, 10_000, 20_000]
    store.put(
        START_MS,
        *[
            {"topic": "T", "unique_key": f"k{n}", "deliver_at_ms": START_MS + wait}
            for n, wait in enumerate(waits)
        ],
    )
    clock = [START_MS + 10_000]

    def plan_slowly(*arguments: Any) -> Any:
        clock.append(START_MS + 20_000)
        return plan_deliver(*arguments, limit=2)

    monkeypatch.setattr(Run, "now_ms", property(lambda _: clock[-1]))
    monkeypatch.setattr(deliver, "plan_deliver", plan_slowly)
    run = store.commitlake("deliver", "--store", store.store.uri, "--quiet")
    assert (run.exit_status, run.result["delivered"]) == (0, 3), run.stderr
    assert run.result["next_due_ms"] == START_MS + 20_000  # it has fallen due during the run
    delivered = [row.store_timestamp - START_MS for row in store.rows() if row.topic == "T"]
    assert delivered == [20_000] * 3
    assert store.commitlake("deliver", "--store", store.store.uri, "--quiet").result["delivered"] == 1


@pytest.mark.slow
def test_fast_clock_delivers_nothing_early(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    store, inbox = harness(), tmp_path / "inbox"
    half_hour = {"topic": "orders", "body": "b", "delay_level": 16}
    store.put(START_MS + 8 * HOUR_MS, {"topic": "other"})
    store.put(START_MS, {**half_hour, "unique_key": "put"})
    store.put(START_MS + 9 * HOUR_MS, {"topic": "other"})
    inbox.mkdir()
    write_jsonl(inbox / "shop-1.jsonl", [{**half_hour, "unique_key": "inbox", "born_timestamp": START_MS}])
    early = store.job("run_cycle", START_MS + HOUR_MS // 2 - 1, "--inbox", inbox).result
    assert (early["inbox"]["appended"], early["deliver"]["delivered"]) == (1, 0)
    store.deliver(START_MS + HOUR_MS // 2)
    assert times_delivered(store, "inbox", "put") == [1, 0]
    store.deliver(START_MS + 9 * HOUR_MS)
    assert times_delivered(store, "inbox", "put") == [1, 1]
    store.assert_log_invariants()


@pytest.mark.slow
def test_delayed_jobs_warn_while_the_log_is_ahead(harness: Callable[..., StoreHarness]) -> None:
    store, log_ms = harness(), START_MS + 8 * HOUR_MS
    store.put(log_ms, {"topic": "other"})
    outcomes = store.input({"unique_key": "none", "state": "COMMIT"})
    for job, *arguments in (
        ["deliver"],
        ["run_cycle"],
        ["check_transactions", "--producer-group", "*", "--outcomes", outcomes],
    ):
        assert store.job(job, START_MS, *arguments).stderr.count("is 8 h ahead") == 1
    assert store.job("deliver", log_ms - 60_000).stderr == ""
