"""Deadlines, threads and crash isolation of the listener task, without Spark."""

import asyncio
import os
import shlex
import signal
import sqlite3
import subprocess
import threading
import time
from collections import Counter
from dataclasses import replace
from functools import cache, partial
from typing import Any

import pyarrow as pa
import pytest

from commitlake.pipelines.engine.plugins import permits
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.permits import granting_permits
from commitlake.pipelines.engine.plugins.signatures import find_slot
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume import ConsumeStatus, Message
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange
from commitlake.pipelines.messaging.consume.listeners.calls import CONTEXT, Listener
from commitlake.pipelines.messaging.consume.listeners.plan import MessageSource
from commitlake.pipelines.messaging.consume.listeners.task import ListenerTask
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.queues import QUEUE_COLUMNS
from commitlake.pipelines.storage.log.message import STORED
from tests.engine.plugins.test_isolation import own_process  # noqa: F401
from tests.engine.plugins.user_code import HANGS, LIMIT_SECONDS, Log, restarts_after_signals

pytestmark = pytest.mark.quick

OK = ConsumeStatus.CONSUME_SUCCESS
RANGES = [QueueRange(("T", queue), 0, 6) for queue in range(2)]
BODIES = [f"{queue}:{offset}" for queue in range(2) for offset in range(6)]


@cache
def shared(factory: Any, *arguments: Any) -> Any:
    """Return one object per process, like a module-level value of the user's."""
    return factory(*arguments)


def deliver(
    listener: Any, options: CallOptions = CallOptions(), hook: Any = None, **task: Any
) -> BatchOutcome:
    """Deliver two queues of six messages, with bodies such as b"1:4", in two Arrow batches."""
    rows = [
        {name: 0 for name in STORED if name not in QUEUE_COLUMNS}
        | {"queue": queue, "queue_offset": offset, "size_bytes": 10}
        | {"stored_body": f"{queue}:{offset}".encode(), "stored_properties": ""}
        for offset in range(6)
        for queue in range(2)
    ]
    loaded = Listener(listener, find_slot("--listener", listener, CONTEXT), hook)
    code = IsolatedCode.of("listener", loaded, options.timeout_seconds)
    source = MessageSource("g", [each.queue for each in RANGES])
    parts = ListenerTask(code, options, source, **task).run(pa.Table.from_pylist(rows).to_batches(6))
    return BatchOutcome.combine(list(parts))


def offsets(outcome: BatchOutcome) -> list[int]:
    return list(outcome.next_offsets(RANGES).values())


def failed(outcome: BatchOutcome, column: str) -> dict[str, Any]:
    return {f"{row['queue']}:{row['queue_offset']}": row[column] for row in outcome.failed.to_pylist()}


@pytest.mark.parametrize(("threads", "expected"), [(1, [1, 0]), (3, [2, 1])])
def test_deadline_leaves_an_exact_prefix(threads: int, expected: list[int]) -> None:
    outcome = deliver(lambda _: OK, CallOptions(threads=threads), seconds=0)
    assert (offsets(outcome), outcome.delivered.num_rows, outcome.size_bytes) == (
        expected,
        threads,
        10 * threads,
    )


def test_task_that_starts_after_the_stop_time_delivers_nothing() -> None:
    assert offsets(deliver(lambda _: OK, stop_time=time.time() - 1)) == [0, 0]


def test_threads_call_concurrently(tmp_path) -> None:
    log = Log(tmp_path)

    def listener(message: Message) -> ConsumeStatus:
        log.add(message.body.decode())
        log.wait_for(*BODIES[:3], *BODIES[6:9])
        return OK

    outcome = deliver(listener, CallOptions(threads=6))
    assert (offsets(outcome), outcome.failed.num_rows) == ([6, 6], 0)


def test_threads_share_one_loop_on_the_importing_thread() -> None:
    async def listener(_: Message) -> ConsumeStatus | None:
        shared(sqlite3.connect, ":memory:").execute("select 1")
        await shared(asyncio.Barrier, 6).wait()
        return OK if threading.current_thread() is threading.main_thread() else None

    outcome = deliver(listener, CallOptions(threads=6))
    assert (offsets(outcome), outcome.failed.num_rows) == ([6, 6], 0)


def test_orderly_threads_keep_each_queue_in_order(tmp_path) -> None:
    log = Log(tmp_path)

    def listener(message: Message) -> ConsumeStatus | None:
        log.add(message.body.decode())
        if message.queue_offset < 2:
            log.wait_for(f"0:{message.queue_offset}", f"1:{message.queue_offset}")
        log.add(message.body.decode())
        return None if message.body == b"1:1" else OK

    outcome = deliver(listener, CallOptions(threads=8, orderly=True))
    assert sorted(log.lines(), key=lambda body: body[0]) == sorted(BODIES[:8] * 2)
    assert (offsets(outcome), failed(outcome, "is_suspended")) == ([6, 1], {"1:1": True})


@pytest.mark.parametrize("hang", HANGS)
def test_hang_in_a_thread_fails_only_its_message(hang) -> None:
    async def answer() -> ConsumeStatus:
        return OK

    def listener(message: Message) -> Any:
        return hang() if message.body == b"0:1" else answer()

    outcome = deliver(listener, CallOptions(threads=3, timeout_seconds=LIMIT_SECONDS))
    assert (offsets(outcome), failed(outcome, "return_type")) == ([6, 6], {"0:1": "TIME_OUT"})


@pytest.mark.parametrize("threads", [1, 2])
def test_hung_calls_end_before_later_ones_and_are_not_repeated(threads: int, tmp_path) -> None:
    log = Log(tmp_path)

    def listener(message: Message) -> ConsumeStatus:
        log.add(f"{message.body.decode()} {os.getpid()}")
        if message.body == b"0:0":
            restarts_after_signals()
        return OK

    options = CallOptions(threads=threads, orderly=True, timeout_seconds=LIMIT_SECONDS, max_reconsume_times=0)
    outcome = deliver(listener, options)
    processes = dict(line.split() for line in log.lines())
    assert (len(log.lines()), sorted(processes), list(failed(outcome, "error"))) == (12, BODIES, ["0:0"])
    assert processes["0:0"] != processes["0:1"]
    with pytest.raises(ProcessLookupError):
        os.kill(int(processes["0:0"]), 0)


def crashes(argument: Any) -> ConsumeStatus:
    for message in argument if isinstance(argument, list) else [argument]:
        if message.body == b"0:1":
            os._exit(7)
        if message.body == b"1:4":
            os.kill(os.getpid(), signal.SIGKILL)
    return OK


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("batch_size", [1, 3])
@pytest.mark.parametrize(
    ("orderly", "retries", "expected"), [(False, 16, [6, 6]), (True, 16, [1, 4]), (True, 0, [6, 6])]
)
def test_crash_fails_only_its_message(
    threads: int, batch_size: int, orderly: bool, retries: int, expected: list[int]
) -> None:
    outcome = deliver(crashes, CallOptions(batch_size, threads, orderly, max_reconsume_times=retries))
    errors = failed(outcome, "error")
    assert (sorted(errors), offsets(outcome)) == (["0:1", "1:4"], expected)
    assert "exit status 7" in errors["0:1"]
    assert "signal 9" in errors["1:4"]


def test_crash_repeats_no_finished_call(tmp_path) -> None:
    log = Log(tmp_path)

    def listener(messages: list[Message]) -> ConsumeStatus:
        for message in messages:
            log.add(message.body.decode())
        return crashes(messages)

    deliver(listener, CallOptions(batch_size=2))
    repeated = {body for body, calls in Counter(log.lines()).items() if calls > 1}
    assert (sorted(set(log.lines())), repeated) == (BODIES, {"0:0", "0:1", "1:3", "1:4"})


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("misbehaves", [lambda: os._exit(7), restarts_after_signals], ids=["crash", "hang"])
def test_hook_after_a_call_cannot_fail_a_message(misbehaves: Any, threads: int) -> None:
    class Hook:
        def consume_message_after(self, context: Any) -> None:
            if context.messages[0].body == b"0:1":
                misbehaves()

    outcome = deliver(lambda _: OK, CallOptions(threads=threads, timeout_seconds=LIMIT_SECONDS), Hook())
    assert (offsets(outcome), outcome.failed.num_rows) == ([6, 6], 0)


def test_async_hook_hears_of_every_call(tmp_path) -> None:
    log = Log(tmp_path)

    class Hook:
        async def consume_message_after(self, context: Any) -> None:
            log.add(f"{context.messages[0].body.decode()} {context.return_type}")

    def listener(message: Message) -> ConsumeStatus:
        return restarts_after_signals() if message.body == b"0:3" else crashes(message)

    deliver(listener, CallOptions(timeout_seconds=LIMIT_SECONDS), Hook())
    ended = {"0:1": "EXCEPTION", "1:4": "EXCEPTION", "0:3": "TIME_OUT"}
    assert sorted(log.lines()) == [f"{body} {ended.get(body, 'SUCCESS')}" for body in BODIES]


def test_listener_keeps_its_default_and_gets_a_later_context() -> None:
    def ship(message: Message, dry_run: bool = False, context: Any = None) -> ConsumeStatus | None:
        return OK if dry_run is False and context.queue_id == message.queue_id else None

    assert deliver(ship).failed.num_rows == 0


def test_crash_while_loading_blames_no_message() -> None:
    class DiesOnLoad:
        def __reduce__(self) -> Any:
            return os._exit, (3,)

    with pytest.raises(StoreError) as raised:
        deliver(crashes, hook=DiesOnLoad())
    assert raised.value.code == "USER_CODE_FAILED_ON_WORKER"


@pytest.mark.parametrize(
    ("task", "expected"), [({}, [2, 1]), ({"stop_time": 2.0**40}, [6, 6])], ids=["sorted", "direct"]
)
def test_invalid_result_fails_its_message_and_leaves_no_gap(
    task: dict[str, float], expected: list[int]
) -> None:
    outcome = deliver(lambda message: True if message.body == b"0:1" else OK, **task)
    assert (offsets(outcome), failed(outcome, "return_type")) == (expected, {"0:1": "EXCEPTION"})
    assert (outcome.delivered.num_rows, "True" in outcome.invalid_result) == (sum(expected), True)


def test_first_exception_from_each_place_has_a_traceback() -> None:
    def look_up(order: dict[str, int]) -> int:
        return order["carrier"]

    outcome = deliver(lambda message: look_up({}) if message.queue_offset < 2 else OK)
    (traceback,) = filter(None, failed(outcome, "traceback").values())
    assert ("in look_up" in traceback, "call_runner" in traceback, outcome.failed.num_rows) == (
        True,
        False,
        4,
    )


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("run", [os.system, partial(subprocess.run, shell=True)], ids=["system", "run"])
def test_timeout_ends_the_programs_of_the_call(run: Any, threads: int, tmp_path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    reading = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    def listener(message: Message) -> ConsumeStatus:
        if message.body == b"0:0":
            run(f"sleep 6000 > {shlex.quote(str(pipe))}; true")
        return OK

    outcome = deliver(listener, CallOptions(threads=threads, timeout_seconds=LIMIT_SECONDS))
    assert (offsets(outcome), failed(outcome, "return_type")) == ([6, 6], {"0:0": "TIME_OUT"})
    os.set_blocking(reading, True)
    with open(reading, "rb") as output:
        assert output.read() == b""  # it ends once the program has


@pytest.mark.parametrize("threads", [1, 2])
def test_no_call_starts_after_the_permit_has_ended(threads: int, tmp_path) -> None:
    def listen(message: Message) -> ConsumeStatus:
        (tmp_path / "stop").touch()
        time.sleep(1.5)
        return OK

    def seconds_left() -> float:
        return 0 if (tmp_path / "stop").exists() else 60

    with granting_permits("127.0.0.1", "127.0.0.1", seconds_left) as driver:
        outcome = deliver(listen, CallOptions(threads=threads), driver=driver)
        assert (outcome.delivered.num_rows, sum(offsets(outcome))) == (threads, threads)
        assert offsets(deliver(listen, CallOptions(threads=threads), driver=driver)) == [0, 0]


def test_task_that_gets_no_answer_makes_calls_for_a_short_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(permits, "UNANSWERED_SECONDS", 1.0)
    with granting_permits("127.0.0.1", "127.0.0.1", lambda: 60) as driver:
        outcome = deliver(lambda _: time.sleep(0.5) or OK, driver=replace(driver, token=b"of another job"))
    assert 0 < outcome.delivered.num_rows == sum(offsets(outcome)) <= 3


def test_permit_that_lapses_unnoticed_is_renewed_but_a_reported_end_is_final() -> None:
    with granting_permits("127.0.0.1", "127.0.0.1", iter([0.3, 60, 0, 60]).__next__) as driver:
        permit, is_valid = permits.Permit(driver), []
        for _ in range(4):
            is_valid.append(permit.seconds_left() > 0)
            time.sleep(0.4)
    assert is_valid == [True, True, False, False]
