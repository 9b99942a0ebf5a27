"""`run_cycle` runs the maintenance that is due, but not while the scheduled `maintain` does."""

import time
from pathlib import Path

import pytest

from commitlake import PartialFailureError, Store
from commitlake.jobs.launch import size_of_work
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.maintain import lease
from commitlake.pipelines.maintenance.maintain.lease import (
    is_maintained_elsewhere,
    maintenance_lease,
    sole_maintenance,
)
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.storage.store.leases import LOCK_MS, MAX_CLOCK_SKEW_MS, RENEWALS, renew
from commitlake.pipelines.workflows import daily_maintenance
from tests.harness import START_MS

DAY_MS = 86_400_000
NEXT_DAY_MS = START_MS + DAY_MS


@pytest.fixture
def due(harness, monkeypatch):
    """A store whose maintenance is due on the next day. It reports seven compacted files."""
    monkeypatch.setattr(daily_maintenance, "maintain_as_scheduled", lambda _: MaintainResult(0, 0, 7, 0))
    store = harness()
    store.append({})
    return store


def test_only_the_first_run_is_alone(store):
    run = Run("maintain", store.uri)
    with maintenance_lease(run) as is_first_alone, maintenance_lease(run) as is_second_alone:
        assert (is_first_alone, is_second_alone, is_maintained_elsewhere(store)) == (True, False, True)
    assert not is_maintained_elsewhere(store)


def test_lease_of_a_killed_run_lapses_and_is_deleted(store):
    renew(store, "maintenance-killed-", time.time_ns() // 1_000_000 - LOCK_MS - MAX_CLOCK_SKEW_MS)
    with maintenance_lease(Run("maintain", store.uri)) as is_alone:
        assert is_alone
    assert list(Path(store.uri, RENEWALS).iterdir()) == []


def test_scheduled_run_waits_for_another(store, monkeypatch):
    run, pauses = Run("maintain", store.uri), []
    other = maintenance_lease(run)
    other.__enter__()
    monkeypatch.setattr(
        lease.random, "uniform", lambda *_: pauses.append(other.__exit__(None, None, None)) or 0
    )
    with sole_maintenance(run):
        assert len(pauses) == 1


def test_running_job_merges_no_files_during_a_maintenance(store):
    with (
        maintenance_lease(Run("maintain", store.uri)),
        daily_maintenance.unless_maintaining(store) as is_free,
    ):
        assert not is_free
    with daily_maintenance.unless_maintaining(store) as is_free:
        assert is_free


@pytest.mark.slow
def test_cycle_maintains_once_unless_it_is_told_not_to_or_another_job_does(due):
    assert "maintain" not in due.job("run_cycle", NEXT_DAY_MS, "--no-maintain").result
    with maintenance_lease(Run("maintain", due.store.uri)):
        assert "maintain" not in due.job("run_cycle", NEXT_DAY_MS).result
    assert due.job("run_cycle", NEXT_DAY_MS).result["maintain"]["files_compacted"] == 7
    assert "maintain" not in due.job("run_cycle", NEXT_DAY_MS + 1).result


@pytest.mark.slow
def test_small_cycle_of_a_large_store_maintains_it(due, monkeypatch):
    monkeypatch.setattr(size_of_work, "is_small", lambda job, uri, options: not options["maintain"])
    result = due.job("run_cycle", NEXT_DAY_MS, "--input", due.input({"topic": "T", "body": "b"})).result
    assert (result["dispatch"]["queue_entries"], result["maintain"]["files_compacted"]) == (2, 7)


@pytest.mark.slow
def test_clock_that_is_ahead_starts_no_maintenance(due):
    now_ms = time.time_ns() // 1_000_000
    assert [
        daily_maintenance.is_due_in_cycle(due.store.snapshot(), now_ms + days * DAY_MS) for days in (0, 2)
    ] == [
        True,
        False,
    ]


@pytest.mark.slow
def test_failed_maintenance_keeps_the_result_of_the_cycle(due, monkeypatch):
    monkeypatch.setattr(daily_maintenance, "maintain_as_scheduled", lambda _: 1 / 0)
    with pytest.raises(PartialFailureError) as raised:
        Store(due.store.spark, due.store.uri).run_cycle(now_ms=NEXT_DAY_MS)
    assert raised.value.result.dispatch.queue_entries == 1
    assert due.job("run_cycle", NEXT_DAY_MS, exit_status=1).result["error_code"] == "STEP_FAILED"
