"""Crashes, time limits and coroutines of user code in a child process, without Spark."""

import asyncio
import ctypes
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from functools import cache, partial

import numpy as np
import pytest

from commitlake.pipelines.engine.plugins import call_runner, supervisor
from commitlake.pipelines.engine.plugins.call_runner import CallFailure
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode, stop_idle_processes
from commitlake.pipelines.engine.plugins.loading import load_driver_function, load_function
from commitlake.pipelines.errors import StoreError
from tests.engine.plugins.user_code import HANGS, LIMIT_SECONDS, Log

pytestmark = pytest.mark.quick

TIMED_OUT = CallFailure.timeout(LIMIT_SECONDS)


@pytest.fixture(autouse=True)
def own_process(monkeypatch):
    """Give each test a new child process, which is killed soon after its limit."""
    for module in (call_runner, supervisor):
        monkeypatch.setattr(module, "GRACE_SECONDS", 1)
    yield
    stop_idle_processes()


def bind(function, runner):
    return partial(runner.invoke, function)


def call_each(function, count, limit_seconds=0):
    return list(IsolatedCode.of("function", function, limit_seconds).call_each(bind, count))


@cache
def connection():
    database = sqlite3.connect(":memory:")
    database.execute("create table calls (n)")
    return database


def count_calls(_):
    return connection().execute("insert into calls values (1)").lastrowid


@pytest.mark.parametrize("hang", HANGS)
def test_limit_ends_any_call(hang, tmp_path):
    log = Log(tmp_path)

    def function(number):
        log.add(number)
        return hang() if number == 1 else number

    assert call_each(function, 3, LIMIT_SECONDS) == [0, TIMED_OUT, 2]
    assert log.lines() == ["0", "1", "2"]


def test_result_after_a_swallowed_interruption_does_not_count():
    def function(_):
        try:
            time.sleep(600)
        except BaseException:
            return 1

    assert call_each(function, 1, LIMIT_SECONDS) == [TIMED_OUT]


@pytest.mark.parametrize("is_async", [False, True])
def test_interrupted_call_cleans_up_and_keeps_its_connection(is_async, monkeypatch):
    monkeypatch.setattr(supervisor, "GRACE_SECONDS", 600)

    def function(number):
        try:
            time.sleep(600 * (number == 0))
        finally:
            calls = count_calls(number)
        return calls

    async def coroutine(number):
        try:
            await asyncio.sleep(600 * (number == 0))
        finally:
            calls = count_calls(number)
        return calls

    assert call_each(coroutine if is_async else function, 2, LIMIT_SECONDS) == [TIMED_OUT, 2]


def test_no_signal_reaches_a_call_within_its_limit():
    # poll returns -1 if a signal interrupts it.
    assert call_each(lambda _: ctypes.CDLL(None).poll(None, 0, 1_200), 1, 900) == [0]


def test_user_code_may_set_its_own_alarm():
    def function(_):
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(600)

    assert call_each(function, 1, 900) == [CallFailure("KeyboardInterrupt: ")]


def test_crash_repeats_no_call(tmp_path):
    log = Log(tmp_path)

    def function(number):
        log.add(number)
        {1: partial(os._exit, 7), 2: partial(os.kill, os.getpid(), 9), 4: partial(sys.exit, 3)}.get(
            number, int
        )()
        return f"result {number}"

    results = call_each(function, 6)
    assert [each if isinstance(each, str) else (each.is_crash, each.error) for each in results] == [
        "result 0",
        (True, "Python worker crashed (exit status 7)"),
        (True, f"Python worker crashed (signal 9, {signal.strsignal(9)})"),
        "result 3",
        (False, "SystemExit: 3"),
        "result 5",
    ]
    assert log.lines() == list("012345")


def test_crash_is_noticed_while_a_forked_process_lives_on(tmp_path):
    log = Log(tmp_path)

    def function(_):
        if os.fork() == 0:
            log.wait_for("noticed")
        os._exit(7)

    (failure,) = call_each(function, 1)
    log.add("noticed")
    assert failure.is_crash


def test_connection_lasts_from_task_to_task():
    assert call_each(count_calls, 2) + call_each(count_calls, 1) == [1, 2, 3]


@pytest.mark.parametrize("is_same_task", [False, True])
def test_death_between_calls_fails_no_call(is_same_task):
    code = IsolatedCode.of("function", lambda _: os.getpid())
    (first,) = code.call_each(bind, 1)
    os.kill(first, signal.SIGKILL)
    os.waitid(os.P_PID, first, os.WEXITED | os.WNOWAIT)
    (second,) = code.call_each(bind, 1) if is_same_task else call_each(lambda _: os.getpid(), 1)
    assert isinstance(second, int)
    assert second != first


@pytest.mark.parametrize("failure", [(os._exit, (3,)), (sys.exit, (3,)), (int, ("x",))])
def test_failure_to_load_blames_no_call(failure):
    class Unloadable:
        def __reduce__(self):
            return failure

    with pytest.raises(StoreError) as raised:
        call_each(Unloadable(), 1)
    assert raised.value.code == "USER_CODE_FAILED_ON_WORKER"


def test_call_and_its_program_do_not_outlive_their_worker():
    worker = (
        "import os, time; from commitlake.pipelines.engine.plugins.isolation import IsolatedCode\n"
        "def bind(code, runner): os.system('sleep 6000 &'); os.kill(os.getppid(), 9); time.sleep(6000)\n"
        "list(IsolatedCode.of('function', None).call_each(bind, 1))"
    )
    # The output ends only when the child and its program have ended too.
    assert subprocess.run([sys.executable, "-c", worker], capture_output=True).returncode == -signal.SIGKILL


def test_loading_has_a_time_limit(monkeypatch):
    class Hangs:
        def __reduce__(self):
            return time.sleep, (6000,)

    monkeypatch.setattr(supervisor, "MIN_LOAD_SECONDS", 0)
    with pytest.raises(StoreError, match="took longer") as raised:
        call_each(Hangs(), 1, LIMIT_SECONDS)
    assert raised.value.code == "USER_CODE_FAILED_ON_WORKER"


def test_forked_processes_have_their_own_numpy_numbers():
    numbers = set()
    for _ in range(2):
        numbers.update(call_each(lambda _: str(np.random.randint(2**62)), 1))
        stop_idle_processes()
    assert len(numbers) == 2


@pytest.mark.parametrize(
    ("source", "warns"),
    [
        ("from random import random as draw", False),
        ("from random import randint; draw = lambda: randint(0, 2**62)", False),
        ("from numpy.random import random as draw", False),
        ("import random; draw = random.Random().random", True),
        ("import numpy; draw = numpy.random.default_rng().random", True),
        ("import numpy; draw = numpy.random.RandomState(7).random", True),
    ],
)
def test_pickled_code_repeats_no_random_numbers(source, warns, caplog):
    names = {}
    exec(f"{source}\ndef function(_): return str(draw())", names)
    for _ in range(2):
        function = load_function(source, names["function"])
    assert (len({*call_each(function, 2), *call_each(function, 2)}), len(caplog.records)) == (4, warns)


LOOPS = set()


async def loop_id(*_):
    await asyncio.sleep(0)
    LOOPS.add(asyncio.get_running_loop())  # keeps its id from being reused
    return f"loop {id(asyncio.get_running_loop())}"


class AsyncObject:
    async def __call__(self, _):
        return await loop_id()


async def returns_a_coroutine(_):
    return loop_id()


AWAITABLE = (loop_id, partial(loop_id, 1), AsyncObject(), lambda *given: loop_id(*given), returns_a_coroutine)


def test_all_coroutines_share_one_loop():
    (loop,) = {result for function in AWAITABLE for result in call_each(function, 2)}
    assert loop.startswith("loop ")


def test_coroutine_failures_are_call_failures():
    async def function(number):
        raise [ValueError("no"), SystemExit(1), asyncio.CancelledError(), TimeoutError("own")][number]

    errors = ["ValueError: no", "SystemExit: 1", "CancelledError: ", "TimeoutError: own"]
    assert call_each(function, 4, 900) == [CallFailure(error) for error in errors]


def test_plain_function_may_run_its_own_loop():
    assert call_each(lambda number: asyncio.run(asyncio.sleep(0, number)), 2) == [0, 1]


def test_driver_awaits_on_one_loop_also_inside_a_running_loop():
    def loops():
        return {load_driver_function("--listener", function)(None) for function in AWAITABLE}

    async def notebook_cell():
        return loops()

    outside = loops()
    assert (len(outside), asyncio.run(notebook_cell())) == (1, outside)


def test_driver_threads_await_concurrently():
    barrier, results = threading.Barrier(2), []

    async def function():
        return barrier.wait()

    call = load_driver_function("--listener", function)
    other = threading.Thread(target=lambda: results.append(call()))
    other.start()
    results.append(call())
    other.join()
    assert sorted(results) == [0, 1]


def test_unloading_flushes_the_files_of_the_code(tmp_path):
    names = {"path": tmp_path / "out", "out": None}
    exec("def write(n):\n    global out\n    out = out or path.open('a')\n    out.write(str(n))", names)
    code = IsolatedCode.of("function", names["write"])
    for expected in ("012", "012012"):
        list(code.call_each(bind, 3))
        code.unload()
        assert names["path"].read_text() == expected
