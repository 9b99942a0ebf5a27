"""A backlog in the inbox holds back the timers, which it could cancel, and nothing else."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from commitlake.api.method import OperationMethod
from commitlake.pipelines.messaging.delay.checkpoint import DeferredCheckpoint
from commitlake.pipelines.messaging.inbox import operation
from commitlake.pipelines.workflows.cycle.rounds import Cycle, CycleMode
from commitlake.pipelines.workflows.cycle.waiting_timers import WaitingTimers
from tests.harness import START_MS
from tests.messaging.inbox.drains import DrainingStore, drop
from tests.stored import log_records


def run_once(context, cycle):
    return cycle.run(context)


class CyclingStore(DrainingStore):
    cycle = OperationMethod(run_once, "run_cycle")


@pytest.mark.slow
def test_backlog_holds_back_only_timers(spark, opened, inbox, monkeypatch):
    store = CyclingStore(spark, opened().uri)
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

    cycle, seen = Cycle(inbox=str(inbox), mode=CycleMode.SERVICE_REPEATING), []
    # A service with groups keeps its checkpoint in memory, once the store has one.
    deferral = SimpleNamespace(checkpoint=DeferredCheckpoint(), on_append=lambda: None, dispatched_to=0)
    for _ in range(3):
        delivered = store.cycle(replace(cycle, deferral=deferral), now_ms=START_MS + 20_000).deliver.delivered
        seen.append((delivered, cycle.waiting_timers.due_ms))
    assert seen == [(2, START_MS + 8_000), (0, START_MS + 8_000), (1, None)]
    assert store.deliver(now_ms=START_MS + 30_000).delivered == 0
    bodies = [bytes(row.body) for row in log_records(store) if row.topic == "T"]
    assert bodies == [b"1", b"early", b"level", b"2", b"held"]


def test_log_says_when_timers_start_and_stop_waiting():
    held, lines = WaitingTimers(), []
    for second, due_ms in [(0, None), (10, 5_000), (69, 5_000), (70, 5_000), (71, None), (72, None)]:
        held.note(SimpleNamespace(now_ms=second * 1_000, info=lambda _: lines.append(second)), due_ms)  # noqa: B023
    assert lines == [10, 70, 71]
