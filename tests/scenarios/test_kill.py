"""Killed transaction ends, cycles and repairs resume and keep every invariant."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.maintenance.recovery.truncation import is_append_only
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.storage.store import commit as committing
from tests.harness import START_MS, StoreHarness
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment
from tests.scenarios.test_redelivery import abort_at_each_moment
from tests.storage.store.test_planned import has_every_row_twice, written


@pytest.mark.nightly
def test_killed_end_transactions_ends_each_half_message_once(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    keys = [f"k{n}" for n in range(20)]
    halves = [{"topic": "T", "unique_key": key, "transaction": True, "producer_group": "p"} for key in keys]
    store.put(START_MS, *halves)
    ends = store.input(
        *[
            {"producer_group": "p", "physical_offset": row.physical_offset, "queue_offset": row.queue_offset,
             "state": "COMMIT" if number % 2 else "ROLLBACK"}
            for number, row in enumerate(store.rows())
        ]
    )  # fmt: skip
    abort_at_each_moment(store, "end_transactions", START_MS + 1_000, "--input", ends)
    store.job("end_transactions", START_MS + 2_000, "--input", ends)
    counts = Counter(row.purpose for row in store.rows() if row.topic == "T")
    assert counts == {"commit": 10}
    settled = [row.source_offset for row in store.rows() if row.claim == "settle"]
    assert len(settled) == len(set(settled)) == 20
    again = store.job("end_transactions", START_MS + 3_000, "--input", ends).result
    assert (again["committed"], again["rolled_back"]) == (0, 0)
    checked = store.job("check_transactions", START_MS + 10_000_000, "--checker", "*=builtins:print").result
    assert checked["checked"] == checked["discarded"] == 0
    store.assert_log_invariants()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "moment", "nth"),
    [
        ("commitlog", Moment.AFTER, 1),
        pytest.param("commitlog", Moment.BEFORE, 2, marks=pytest.mark.nightly),
        pytest.param("progress", Moment.BEFORE, 2, marks=pytest.mark.nightly),
    ],
    ids=["after its put", "before its delivery", "before its delivery is recorded"],
)
def test_killed_cycle_resumes(
    harness: Callable[..., StoreHarness], table: str, moment: Moment, nth: int
) -> None:
    store = harness()
    store.put(START_MS, *[{"topic": "T", "unique_key": f"k{n}", "delay_level": 1} for n in range(5)])
    source = store.input(*[{"topic": "U", "unique_key": f"u{n}", "body": "b"} for n in range(5)])
    arguments = ("--input", source, "--batch-id", "round", "--until-quiet")
    command = ("run_cycle", "--store", store.store.uri, "--now", START_MS + 5_000, *arguments)
    abort_at(moment, Path(store.store.uri) / table, *command, nth=nth)
    round_ = store.job("run_cycle", START_MS + 5_000, *arguments).result
    assert round_["put_messages"]["appended"] + round_["put_messages"]["already"] == 5
    assert Counter(row.topic for row in store.rows() if row.purpose == "deliver") == {"T": 5}
    assert Counter(row.topic for row in store.rows() if row.purpose is None) == {
        "SCHEDULE_TOPIC_XXXX": 5,
        "U": 5,
    }
    entries = store.store.consume_queue.where("topic IN ('T', 'U')")
    assert entries.count() == entries.select("physical_offset").distinct().count() == 10
    store.assert_log_invariants()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("table", "moment", "altered"),
    [("cut_rows", Moment.BEFORE, 0), ("cuts", Moment.AFTER, 0), ("commitlog", Moment.BEFORE, 1)],
    ids=["before rows are set aside", "they are set aside", "the log is open, before they are taken out"],
)
def test_killed_repair_resumes(
    harness: Callable[..., StoreHarness],
    monkeypatch: pytest.MonkeyPatch,
    table: str,
    moment: Moment,
    altered: int,
) -> None:
    store = harness()
    store.put(START_MS, {"topic": "other"})
    with monkeypatch.context() as killed:
        written(killed, put.Put, "log_rows", has_every_row_twice)
        killed.setattr(committing, "expect_as_planned", lambda *_: None)
        store.put(START_MS, {"topic": "orders"}, {"topic": "orders"})
    repair = ("validate", "--store", store.store.uri, "--suite", "log", "--repair", "--now", START_MS)
    abort_at(moment, Path(store.store.uri) / table, *repair, altered=altered)
    result = store.job("validate", START_MS, "--suite", "log", "--repair").result
    assert result["broken"] == 0
    assert (store.store.commitlog.count(), store.store.cut_rows.count(), store.store.cuts.count()) == (
        1,
        4,
        1,
    )
    assert is_append_only(store.store.snapshot())
    assert store.put(START_MS, {"topic": "orders"})["appended"] == 1
    store.assert_log_invariants()
