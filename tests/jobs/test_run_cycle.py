"""`commitlake run_cycle`: rounds with an advancing clock, and validation before the first write."""

import os
import signal
from collections.abc import Callable
from contextlib import nullcontext
from itertools import chain, count, repeat
from pathlib import Path
from typing import Any

import pytest

from commitlake import BadInput, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.delay.operation import DeliverResult, deliver_due
from commitlake.pipelines.messaging.produce.operation import PutResult, put_messages
from commitlake.pipelines.workflows.repeating import runner
from tests.blocking import press_ctrl_c_in
from tests.harness import HALF, SCHEDULE, START_MS, StoreHarness, place

NOTHING_DUE = DeliverResult(0, 0, None)


@pytest.mark.slow
def test_rounds_use_an_advancing_clock(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness(messageDelayLevel="1s 5s 10s")
    store.put(
        START_MS,
        {"topic": "T", "unique_key": "now", "delay_level": 1},
        {"topic": "T", "unique_key": "soon", "delay_level": 2},
        {"topic": "T", "unique_key": "later", "delay_level": 3},
    )
    # The second message falls due while the first round works, the third after the last round.
    clock = chain([START_MS + 1_000] * 4, repeat(START_MS + 5_000))
    monkeypatch.setattr(Run, "now_ms", property(lambda _: next(clock)))
    source = store.input({"topic": "T", "body": "b", "unique_key": "put", "delay_level": 2})
    run = store.commitlake(
        "run_cycle", "--store", store.store.uri, "--input", source, "--until-quiet", "--quiet"
    )
    assert run.exit_status == 0, run.stderr
    assert run.result["deliver"]["delivered"] == 2
    assert run.result["rounds"] >= 2
    topics = {key: [row.topic for row in store.by_key(key)] for key in ("now", "soon", "later", "put")}
    assert topics == {"now": [SCHEDULE, "T"], "soon": [SCHEDULE, "T"], "later": [SCHEDULE], "put": [SCHEDULE]}
    store.assert_log_invariants()
    # What waits is delivered once each by later rounds.
    monkeypatch.undo()
    later = store.job("run_cycle", START_MS + 20_000, "--until-quiet").result
    assert later["deliver"]["delivered"] == 2
    assert store.job("run_cycle", START_MS + 30_000, "--until-quiet").result["deliver"]["delivered"] == 0
    assert {place(row)[0] for row in store.rows() if row.purpose == "deliver"} == {"T"}
    store.assert_log_invariants()


ANSWERS = """
from commitlake.pipelines.messaging.transaction import TransactionState

def by_body(message):
    return {b"commit": TransactionState.COMMIT, b"rollback": TransactionState.ROLLBACK}.get(message.body)
"""


@pytest.mark.slow
def test_producer_outcomes_take_precedence_over_checker_and_file(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "answers_of_a_cycle.py").write_text(ANSWERS)
    monkeypatch.syspath_prepend(str(tmp_path))
    store = harness()
    bodies = {"ended": "b", "taken back": "b", "asked": "commit", "refused": "rollback", "open": "b"}
    half = {"topic": "T", "transaction": True, "producer_group": "p", "born_timestamp": START_MS}
    store.put(START_MS, *[{**half, "unique_key": key, "body": body} for key, body in bodies.items()])
    ended, taken_back, *_, still_open = (row.physical_offset for row in store.rows())
    ends = store.input(
        {"producer_group": "p", "physical_offset": ended, "state": "COMMIT"},
        {"producer_group": "p", "physical_offset": taken_back, "state": "ROLLBACK"},
        {"producer_group": "of others", "physical_offset": still_open, "state": "COMMIT"},
    )
    source = store.input({"topic": "T", "body": "put first"})
    cycle = ("--input", source, "--ends", ends, "--checker", "*=answers_of_a_cycle:by_body", "--until-quiet")
    found = store.job("run_cycle", START_MS + 10_000, *cycle).result
    assert found["put_messages"]["appended"] == 1
    assert found["end_transactions"] == {"committed": 1, "rolled_back": 1, "refused": 1}
    # The two that were ended before are not asked about, and none twice at one clock.
    expected = {"checked": 3, "committed": 1, "rolled_back": 1, "unknown": 1, "discarded": 0}
    assert found["check_transactions"] == expected
    assert found["rounds"] == 2
    # What the last round appended is dispatched: the message put, and the two committed.
    assert store.store.consume_queue.where("topic = 'T'").count() == 3
    assert [row.topic for row in store.by_key("asked")] == [HALF, "T"]

    outcomes = ("--producer-group", "*", "--outcomes", store.input({"unique_key": "open", "state": "COMMIT"}))
    later = store.job("run_cycle", START_MS + 40_000, "--ends", ends, *outcomes).result
    assert later["end_transactions"] == {"committed": 0, "rolled_back": 0, "refused": 1}
    assert (later["check_transactions"]["checked"], later["check_transactions"]["committed"]) == (1, 1)
    assert [row.topic for row in store.by_key("open")] == [HALF, HALF, "T"]
    assert store.store.half_messages.isEmpty()
    store.assert_log_invariants()


@pytest.mark.slow
def test_ends_changed_after_validation_run_as_validated(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    store.put(
        START_MS, {"topic": "T", "transaction": True, "producer_group": "p", "born_timestamp": START_MS}
    )
    ends = store.input({"producer_group": "p", "physical_offset": 0, "state": "COMMIT"})

    def put_while_the_producer_writes(*arguments: Any, **options: Any) -> PutResult:
        ends.write_text(ends.read_text().replace("COMMIT", "COMMITTED"))
        return put_messages(*arguments, **options)

    monkeypatch.setattr(
        "commitlake.pipelines.workflows.cycle.cycle.put_messages", put_while_the_producer_writes
    )
    source = store.input({"topic": "T", "body": "put first"})
    found = store.job("run_cycle", START_MS + 1_000, "--input", source, "--ends", ends).result
    assert found["end_transactions"] == {"committed": 1, "rolled_back": 0, "refused": 0}
    store.assert_log_invariants()


@pytest.mark.slow
def test_each_tick_of_a_session_checks_an_open_half_once(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    # A second passes wherever the clock is read, so by the interval alone each round and each part would check again.
    store = harness(transactionCheckInterval="1")
    clock = count(START_MS + 10_000, 1_000)
    monkeypatch.setattr("commitlake.pipelines.messaging.transaction.operation.CHECKS_PER_APPEND", 1)
    half = {"topic": "T", "transaction": True, "producer_group": "p", "born_timestamp": START_MS}
    store.put(START_MS, *[{**half, "unique_key": key} for key in ("h1", "h2")])
    monkeypatch.setattr(Run, "now_ms", property(lambda _: next(clock)))
    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat",
        lambda _, run, tick, is_idle: [tick(), tick()],
    )
    ticks = (
        "--until-quiet",
        "--every",
        1,
        "--producer-group",
        "*",
        "--outcomes",
        store.input(*({"unique_key": key, "state": "UNKNOWN"} for key in ("h1", "h2"))),
    )
    found = store.job("run_cycle", START_MS, *ticks).result
    assert (found["ticks"], found["rounds"]) == (2, 4)
    assert (found["check_transactions"]["checked"], found["check_transactions"]["unknown"]) == (4, 4)
    assert [[row.purpose for row in store.by_key(key)] for key in ("h1", "h2")] == [
        [None, "check", "check"]
    ] * 2
    store.assert_log_invariants()


def test_session_runs_many_rounds(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness(messageDelayLevel="1s")
    ticks = []

    def a_tick(*of_tick: Any) -> DeliverResult:
        ticks.append(of_tick)
        if len(ticks) > 1 and len(store.rows()) == 2:
            os.kill(os.getpid(), signal.SIGTERM)
        return deliver_due(*of_tick)

    monkeypatch.setattr("commitlake.pipelines.workflows.cycle.cycle.deliver_due", a_tick)
    source = store.input({"topic": "T", "body": "b", "delay_level": 1})
    run = store.commitlake(
        "run_cycle", "--store", store.store.uri, "--input", source, "--every", 0.5, "--for", 120, "--quiet"
    )
    assert run.exit_status == 0, run.stderr
    assert run.result["ticks"] == len(ticks) > 1
    assert (run.result["put_messages"]["appended"], run.result["deliver"]["delivered"]) == (1, 1)
    assert [row.topic for row in store.rows()] == [SCHEDULE, "T"]
    alone = store.run("run_cycle", START_MS, "--for", 8)
    assert (alone.exit_status, "needs --every SECONDS" in alone.stderr) == (2, True)


def test_next_round_uses_a_changed_setting(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    seen = []

    def a_round(run: Run, *_: object) -> DeliverResult:
        seen.append(run.store.settings["transactionCheckMax"])
        store.job("settings", START_MS, "set", "transactionCheckMax=3")
        return NOTHING_DUE

    monkeypatch.setattr("commitlake.pipelines.workflows.cycle.cycle.deliver_due", a_round)
    store.job("run_cycle", START_MS, "--every", 0.1, "--for", 4)
    assert seen[:2] == [15, 3]


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGINT])
def test_repeating_cycle_stops_on_a_signal(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch, sent: signal.Signals
) -> None:
    store = harness()
    calls = []

    def a_round(run: Run, *_: object) -> DeliverResult:
        calls.append(run)
        if sent == signal.SIGTERM:  # which the step at hand survives
            os.kill(os.getpid(), sent)
        else:
            press_ctrl_c_in("repeat")
        return NOTHING_DUE

    monkeypatch.setattr("commitlake.pipelines.workflows.cycle.cycle.deliver_due", a_round)
    before = signal.getsignal(signal.SIGTERM)
    run = store.commitlake("run_cycle", "--store", store.store.uri, "--every", 600)
    assert run.exit_status == 0, run.stderr
    assert (run.result["ticks"], len(calls)) == (1, 1)
    assert "stopped by" in run.stderr
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.slow
def test_every_tick_reads_new_files_and_outcomes(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, landing = harness(), tmp_path / "landing"
    landing.mkdir()
    store.put(
        START_MS,
        {"topic": "T", "body": "half", "unique_key": "h", "transaction": True, "producer_group": "p"},
    )
    outcomes = store.input({"unique_key": "h", "state": "UNKNOWN"})

    def three_ticks(_, run, tick, is_idle):
        tick()
        run.fixed_now_ms = START_MS + 50_000
        outcomes.write_text(outcomes.read_text() + '{"unique_key": "h", "state": "COMMIT"}\n')
        (landing / "a.jsonl").write_text('{"topic": "T", "bo')
        tick()  # the half-written file must not block the check
        (landing / "a.jsonl").write_text('{"topic": "T", "body": "arrived"}\n')
        tick()

    monkeypatch.setattr("commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat", three_ticks)
    successes = []
    monkeypatch.setattr(
        runner, "serve_metrics", lambda *_, **__: nullcontext(lambda ok, _: successes.append(ok))
    )
    run = store.job(
        "run_cycle",
        START_MS + 10_000,
        "--every",
        1,
        "--input",
        landing,
        "--producer-group",
        "*",
        "--outcomes",
        outcomes,
    )
    assert (run.result["ticks"], run.result["put_messages"]["appended"], "a.jsonl" in run.stderr) == (
        3,
        1,
        True,
    )
    assert [bytes(row.body) for row in store.rows() if row.topic == "T"] == [b"half", b"arrived"]
    assert successes[:3] == [True, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "code"),
    [("--input", "INVALID_ROWS"), ("--ends", "INVALID_REQUESTS"), ("--outcomes", "INVALID_REQUESTS")],
)
def test_invalid_input_fails_after_due_messages_are_delivered(
    harness: Callable[..., StoreHarness], option: str, code: str
) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "body": "due", "delay_level": 1})
    invalid = {
        "--input": {"topic": "no good", "body": "b"},
        "--ends": {"producer_group": "p", "physical_offset": 0, "state": "PERHAPS"},
        "--outcomes": {"unique_key": "u", "state": "PERHAPS"},
    }
    inputs = ("--input", store.input({"topic": "T", "body": "valid"}), option, store.input(invalid[option]))
    if option == "--outcomes":
        inputs += ("--producer-group", "p")
    run = store.job("run_cycle", START_MS + 1_000, *inputs, exit_status=2)
    assert run.result["error_code"] == code
    assert [(row.topic, bytes(row.body)) for row in store.rows()] == [(SCHEDULE, b"due"), ("T", b"due")]
    assert store.store.consume_queue.where("topic = 'T'").count() == 1


@pytest.mark.slow
def test_missing_input_does_not_hold_up_transactions(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "transaction": True, "producer_group": "p"})
    ends = store.input({"producer_group": "p", "physical_offset": 0, "state": "COMMIT"})
    with pytest.raises(BadInput) as failure:
        Store(store.store.spark, store.store.uri).run_cycle(tmp_path / "missing", ends=ends, now_ms=START_MS)
    assert failure.value.code == "PATH_NOT_FOUND"
    assert store.store.consume_queue.where("topic = 'T'").count() == 1


@pytest.mark.slow
def test_mistyped_clock_delivers_nothing(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "delay_level": 18})
    inputs = ("--input", store.input({"topic": "T", "body": "b"}), "--ends", tmp_path / "missing")
    run = store.job("run_cycle", 2 * START_MS, *inputs, exit_status=2)
    assert run.result["error_code"] == "CLOCK_AHEAD"
    assert [row.topic for row in store.rows()] == [SCHEDULE]
