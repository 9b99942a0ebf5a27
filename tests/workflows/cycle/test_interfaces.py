"""The command, the library and the `Runner` report a cycle's failure alike."""

import json
import shutil
import threading
import traceback

import pytest

from commitlake import BadInput, PartialFailureError, Runner, Store, StoreError
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.messaging.inbox import operation as inbox_operation
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.cycle import cycle
from commitlake.pipelines.workflows.housekeeping import Housekeeping
from commitlake.schemas import JOB_RUNS
from tests.harness import START_MS
from tests.lake.scenario import Scenario
from tests.messaging.inbox.drains import drop
from tests.workflows.cycle.queue import Project


@pytest.mark.slow
def test_failed_refresh_fails_the_run(harness, tmp_path, caplog):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    orders.materialize()
    shutil.rmtree(orders.to)
    store, file = orders.api, Project(tmp_path).with_groups(g={}).file
    options = {"materialize": True, "maintain": False, "now_ms": START_MS}

    def failed_runs():
        runs = store.snapshot().rows(JOB_RUNS)
        return [json.loads(run.result)["error_code"] for run in runs if run.status == "failed"]

    for _ in range(2):  # the second has nothing to write
        with pytest.raises(PartialFailureError) as raised:
            store.run_cycle(**options)
        assert (raised.value.code, raised.value.result.materialize.failed_targets) == ("TARGET_NOT_FOUND", 1)
    assert failed_runs() == ["TARGET_NOT_FOUND"] * 2
    assert str(orders.to) in "".join(traceback.format_exception(raised.value))
    assert "Create it again with --topic" in caplog.text

    for call in (
        lambda: store.run_cycle(consumers=file, **options),
        lambda: Runner(every=1, for_seconds=0).run(store.run_cycle, **options),
    ):
        with pytest.raises(PartialFailureError) as raised:
            call()
        assert (raised.value.code, raised.value.result.materialize.failed_targets) == ("TARGET_NOT_FOUND", 1)

    for more in ((), ("--consumers", file), ("--every", 1, "--for", 0)):
        run = orders.harness.job(
            "run_cycle", START_MS, "--materialize", "--no-maintain", *more, exit_status=1
        )
        assert (run.result["error_code"], run.result["materialize"]["failed_targets"]) == (
            "TARGET_NOT_FOUND",
            1,
        )


@pytest.mark.slow
def test_single_cycle_maintains_last_despite_an_invalid_input(spark, new_store, tmp_path, monkeypatch):
    steps, refresh = [], cycle.refresh_registered

    def maintain(_):
        steps.append(("maintain", threading.current_thread()))
        return MaintainResult(0, 0, 0, 0)

    def noting_refresh(*arguments, **options):
        steps.append(("refresh", threading.current_thread()))
        return refresh(*arguments, **options)

    monkeypatch.setattr(daily_maintenance, "is_maintenance_due", lambda *_: True)
    monkeypatch.setattr(daily_maintenance, "maintain_as_scheduled", maintain)
    monkeypatch.setattr(cycle, "refresh_registered", noting_refresh)
    with pytest.raises(BadInput) as raised:
        Store(spark, new_store().uri).run_cycle(tmp_path / "missing", materialize=True)
    assert raised.value.code == "PATH_NOT_FOUND"
    assert steps == [("refresh", threading.current_thread()), ("maintain", threading.current_thread())]


@pytest.mark.slow
def test_next_due_time_includes_a_message_that_falls_due_during_the_refresh(harness, monkeypatch):
    scenario, refresh = harness(messageDelayLevel="1s"), cycle.refresh_registered
    scenario.put(START_MS, {"topic": "T", "delay_level": 1})

    def slow_refresh(context, **options):
        context.fixed_now_ms = START_MS + 5_000
        return refresh(context, **options)

    monkeypatch.setattr(cycle, "refresh_registered", slow_refresh)
    delivered = scenario.job("run_cycle", START_MS, "--materialize", "--no-maintain").result["deliver"]
    assert (delivered["delivered"], delivered["next_due_ms"]) == (0, START_MS + 1_000)


@pytest.mark.slow
def test_next_due_time_includes_a_timer_that_waits_for_the_inbox(harness, tmp_path, monkeypatch):
    scenario, inbox = harness(), tmp_path / "inbox"
    inbox.mkdir()
    scenario.put(START_MS, {"topic": "T", "deliver_at_ms": START_MS + 8_000})
    for number in range(2):
        drop(inbox, f"shop-{number}.jsonl", {"body": "b"}, modified_ms=START_MS + 2_000)
    monkeypatch.setattr(inbox_operation, "MAX_FILES", 1)
    monkeypatch.setattr(cycle, "MAX_ROUNDS", 1)
    run = scenario.job("run_cycle", START_MS + 20_000, "--inbox", inbox, "--no-maintain")
    assert (run.result["deliver"]["delivered"], run.result["deliver"]["next_due_ms"]) == (0, START_MS + 8_000)


@pytest.mark.slow
def test_failed_compaction_fails_the_run_and_is_recorded_once(spark, new_store, tmp_path, monkeypatch):
    failure = StoreError("A file is missing.", code="PATH_NOT_FOUND")
    monkeypatch.setattr(Housekeeping, "failure", property(lambda _: failure))
    store, file = Store(spark, new_store().uri), Project(tmp_path).with_groups(g={}).file
    for _ in range(2):  # the second has nothing to write
        with pytest.raises(PartialFailureError, match="file is missing"):
            store.run_cycle(consumers=file, maintain=False)
    assert [run.status for run in store.snapshot().rows(JOB_RUNS) if run.job == "run_cycle"] == ["failed"] * 2
