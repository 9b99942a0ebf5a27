"""A very busy table is checkpointed less often, until it calms down."""

import pytest

from commitlake.pipelines.maintenance.maintain import checkpoint_interval
from commitlake.pipelines.maintenance.maintain.checkpoint_interval import (
    INTERVAL,
    fit_checkpoint_interval,
    suitable_interval,
)
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, PROGRESS
from tests.harness import START_MS


@pytest.mark.parametrize(
    ("current", "commits", "expected"),
    [
        ("50", 9_999, "50"),
        ("50", 10_000, "1000"),
        ("1000", 5_000, "1000"),
        ("1000", 4_999, "50"),
        ("7", 86_400, "7"),
        (None, 86_400, None),
    ],
)
def test_interval_follows_the_commits_of_a_day(current, commits, expected):
    assert suitable_interval(current, lambda count: commits >= count) == expected


@pytest.mark.slow
def test_jobs_continue_when_the_interval_changes(harness, monkeypatch):
    monkeypatch.setattr(checkpoint_interval, "BUSY_COMMITS", 1)
    scenario, tables = harness(), (COMMITLOG, CONSUME_QUEUE, PROGRESS)
    store = scenario.store

    def put_and_dispatch():
        scenario.put(START_MS, {"topic": "T"})
        return scenario.job("dispatch", START_MS).result["queue_entries"]

    put_and_dispatch()
    for table in tables:
        fit_checkpoint_interval(store, table)
    assert {store.snapshot().table_property(table, INTERVAL) for table in tables} == {"1000"}
    assert put_and_dispatch() == 1
    monkeypatch.setattr(checkpoint_interval, "BUSY_COMMITS", 100)
    fit_checkpoint_interval(store, COMMITLOG)
    assert store.snapshot().table_property(COMMITLOG, INTERVAL) == "50"
    scenario.assert_log_invariants()
