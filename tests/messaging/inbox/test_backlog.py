"""A backlog in the inbox holds back the timers, which it could cancel, and nothing else."""

from types import SimpleNamespace

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.delay.operation import DeliverResult
from commitlake.pipelines.messaging.inbox import operation
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.cycle.deferral import Dispatcher
from commitlake.pipelines.workflows.cycle.reporter import CycleReporter
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.harness import START_MS
from tests.messaging.inbox.drains import DrainingStore, drop
from tests.stored import log_records


@pytest.mark.slow
def test_backlog_holds_back_only_timers(spark, opened, inbox, monkeypatch):
    store = DrainingStore(spark, opened().uri)
    timers = {"early": 1_000, "cancelled": 8_000, "held": 9_000}
    for number, (key, wait_ms) in enumerate(timers.items()):
        timer = {"body": key, "unique_key": key, "deliver_at_ms": START_MS + wait_ms}
        drop(inbox, f"shop-{number}.jsonl", timer, modified_ms=START_MS)
    drop(inbox, "shop-3.jsonl", {"body": "level", "delay_level": 3}, modified_ms=START_MS)
    store.drain(inbox, now_ms=START_MS)
    monkeypatch.setattr(operation, "MAX_FILES", 1)
    for number, message in enumerate(
        [{"body": "1"}, {"body": "2"}, {"cancel_unique_key": "cancelled", "body": ""}]
    ):
        drop(inbox, f"shop-{4 + number}.jsonl", message, modified_ms=START_MS + 2_000)

    # A service with groups keeps its checkpoint in memory, once the store has one.
    monkeypatch.setattr(Dispatcher, "can_defer", lambda _: True)
    monkeypatch.setattr(Dispatcher, "after_cycle", lambda _: SimpleNamespace(is_due=False))
    run, seen = Run("run_cycle", store.uri, START_MS + 20_000), []
    with run.at_end:
        service = QueueService(run, Schedule(1), CycleArguments(inbox=str(inbox), maintain=False))
        with service.running():
            for _ in range(3):
                seen.append((service.run_round().result.deliver.delivered, service.readings().held_due_ms))
    assert seen == [(2, START_MS + 8_000), (0, START_MS + 8_000), (1, None)]
    assert store.deliver(now_ms=START_MS + 30_000).delivered == 0
    bodies = [bytes(row.body) for row in log_records(store) if row.topic == "T"]
    assert bodies == [b"1", b"early", b"level", b"2", b"held"]


def test_log_says_when_timers_start_and_stop_waiting():
    lines = []
    context = SimpleNamespace(now_ms=0, info=lambda _: lines.append(context.now_ms // 1_000))
    reporter = CycleReporter(context, 1, ())
    for second, due_ms in [(0, None), (10, 5_000), (69, 5_000), (70, 5_000), (71, None), (72, None)]:
        context.now_ms = second * 1_000
        reporter.note_step("deliver", DeliverResult(0, 0, None, due_ms))
    assert lines == [10, 70, 71]
