"""A group's own processes call its buffered messages, without Spark."""

import math
import os
import signal
import sys
import time
from types import SimpleNamespace

import psutil
import pytest

from commitlake.pipelines.engine.plugins import supervisor
from commitlake.pipelines.engine.plugins.own_process import Interpreter
from commitlake.pipelines.engine.spark_internals.outside_tasks import WorkerState
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.push import chunk_calls, portions, processes
from commitlake.pipelines.messaging.consume.push.buffer import QueueBuffer
from commitlake.pipelines.messaging.consume.push.listener import ListenerFacts, NamedListener
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.processes import GroupProcesses, Launcher
from commitlake.pipelines.messaging.consume.push.suspects import MAX_DEATHS, CalledRange, Suspects
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, CallSettings
from commitlake.pipelines.messaging.consume.run import Tally
from tests.messaging.consume.push.rows import pulled

APP = """
import atexit, os, sys, time
from pathlib import Path
from commitlake import ConsumeStatus, Message

HERE = Path(__file__).parent

def note(text):
    with open(HERE / "calls", "a") as calls:
        calls.write(f"{os.getpid()} {text}\\n")

def listen(message: Message):
    body = message.body.decode()
    note(body)
    while body.startswith("slow") and not (HERE / "go").exists():
        time.sleep(0.01)
    if body == "crash":
        os._exit(7)
    if body.startswith("="):
        note(eval(body[1:]))
    return {"later": ConsumeStatus.RECONSUME_LATER, "invalid": False}.get(body, ConsumeStatus.CONSUME_SUCCESS)

class Hook:
    def consume_message_after(self, context):
        if not context.success:
            note(f"hook:{context.return_type}")
"""


def until(condition):
    while not condition():
        time.sleep(0.01)


class Group:
    def __init__(self, directory, top_level="", cores=1, hook=None, **options):
        self.directory, self.warnings = directory, []
        (directory / "app.py").write_text(APP + top_level)
        (directory / "calls").touch()
        named = NamedListener("app:listen", hook, (str(directory),), WorkerState(str(directory)))
        launcher = Launcher(named, Interpreter(sys.executable, dict(os.environ)).start)
        settings = CallSettings(CallOptions(**options), None, 1_000)
        first, self.facts = launcher.launch(settings)
        context = SimpleNamespace(warn=self.warnings.append, now_ms=0, fixed_now_ms=None)
        self.stopped_at = math.inf
        self.pool = MessagePool(settings, lambda: self.stopped_at)
        # Holding it makes several changes at once.
        self.atomically = self.pool._lock
        self.tally = Tally(context, "g")
        self.processes = GroupProcesses(
            self.pool, self.tally, launcher, first, self.facts, cores, context.warn, lambda: None
        )
        self.processes.start_calls(math.inf)

    def add(self, *bodies, queue=0, **attributes):
        with self.atomically:
            name = "T", queue
            each = self.pool.attach(BufferedQueue(name, name, QueueBuffer(0), **attributes))
            end = each.buffer.pulled_to + len(bodies)
            each.buffer.add(pulled(range(each.buffer.pulled_to, end), bodies), end)
            self.pool.notify()
        return each

    def notes(self):
        return [line.split(" ", 1) for line in (self.directory / "calls").read_text().split("\n")[:-1]]

    def calls(self):
        return [text for _, text in self.notes()]

    def offsets(self):
        return [self.pool.next_offset(each) for _, each in sorted(self.pool.queues().items())]

    def failures(self, queue=0):
        return {
            each["queue_offset"]: each["return_type"]
            for each in self.pool.queues()["T", queue].buffer.progress.failed
        }

    def settle(self):
        until(lambda: self.processes.wait_until_idle(1))
        self.failure = self.pool.take_failure()
        if self.failure is not None and not isinstance(self.failure, StoreError):
            raise self.failure

    def grow(self):
        """Add a second process, as a backlog does."""
        self.processes.grow()
        until(lambda: self.processes.feeders[1].has_loaded)

    def release(self):
        (self.directory / "go").touch()
        self.settle()

    def close(self):
        self.processes.kill()
        self.processes.close()


@pytest.fixture
def group(tmp_path):
    started = []
    yield lambda *given, **options: started.append(Group(tmp_path, *given, **options)) or started[-1]
    for each in started:
        each.close()


def test_module_is_imported_once_without_pyspark_and_exits_normally(group):
    own = group("note('imported'); atexit.register(note, 'exited'); numbers = iter(range(9))")
    for body in ("=next(numbers)", "=next(numbers)", "='pyspark' in sys.modules"):
        own.add(body)
        own.settle()
    own.close()
    assert [each for each in own.calls() if each[0] != "="] == ["imported", "0", "1", "False", "exited"]


def test_task_context_and_files_are_available(group, tmp_path):
    own = group()
    own.add(
        "=__import__('pyspark').TaskContext.get().attemptNumber()",
        "=__import__('pyspark').SparkFiles.get('a')",
    )
    own.settle()
    assert own.calls()[1::2] == ["0", str(tmp_path / "a")]


@pytest.mark.parametrize(
    ("top_level", "facts"),
    [
        (
            "from pyspark.sql import DataFrame\ndef listen(messages: DataFrame): pass",
            ListenerFacts(is_dataframe=True),
        ),
        (
            "from pyspark.sql import SparkSession\nSparkSession.builder.getOrCreate()",
            ListenerFacts(uses_spark=True),
        ),
        (
            "from pyspark.sql import SparkSession\nSparkSession.getActiveSession().range(1)",
            ListenerFacts(uses_spark=True),
        ),
    ],
)
def test_listener_that_needs_the_driver_is_recognized(group, top_level, facts):
    assert group(top_level).facts == facts


def test_free_threads_overtake_a_slow_call_but_the_offset_does_not(group, monkeypatch):
    monkeypatch.setattr(chunk_calls, "SLOW_SECONDS", 0)
    own = group(threads=3)
    own.add("a", "slow")
    until(lambda: any("key-1" in each for each in own.warnings))
    for count in (4, 6):
        own.add("b", "later")
        until(lambda count=count: own.tally.counts.delivered == count - 1)
    own.add("c", queue=1)
    until(lambda: own.offsets() == [1, 1])
    own.release()
    assert (own.offsets(), own.failures(), len(own.calls())) == ([6, 1], {3: "FAILED", 5: "FAILED"}, 7)


@pytest.mark.parametrize("options", [{"orderly": True, "threads": 3}, {"cores": 2}])
def test_queue_has_one_call_at_a_time_while_others_continue(group, options, monkeypatch):
    monkeypatch.setattr(processes, "GROW_SECONDS", 0)
    own, bodies = group(**options), [str(number) for number in range(80)]
    with own.atomically:
        own.add("slow", *bodies[:40])
        own.add(*bodies[40:], queue=1)
    until(lambda: own.offsets() == [0, 40])
    assert [each for each in own.calls() if each != "slow"] == bodies[40:]
    own.release()
    assert (own.calls()[41:], len({pid for pid, _ in own.notes()})) == (bodies[:40], options.get("cores", 1))


def test_orderly_failure_blocks_its_queue_and_drops_later_messages(group):
    own = group(orderly=True)
    buffer = own.add("a", "later", "b").buffer
    own.settle()
    assert (own.calls(), buffer.pulled_to, buffer.messages, buffer.is_blocked) == (["a", "later"], 1, 0, True)


@pytest.mark.parametrize("threads", [1, 2])
def test_dropped_messages_are_not_called_and_running_ones_are_not_repeated(group, threads):
    own = group(threads=threads)
    queue = own.add(*["slow"] * threads, "erased", "erased")
    until(lambda: len(own.calls()) == threads)
    own.pool.rewind(queue)
    until(lambda: queue.buffer.messages == threads)
    own.release()
    assert (own.calls(), queue.buffer.pulled_to, own.offsets()) == (["slow"] * threads, threads, [threads])


def test_call_from_before_a_reset_moves_no_offset_and_keeps_its_queue_busy(group):
    own = group(orderly=True, threads=2)
    before = own.add("slow", "a")
    until(own.calls)
    with own.atomically:
        own.pool.discard(before)
        own.add("again")
        assert not own.pool.has_takeable
    own.release()
    assert (own.calls(), own.offsets()) == (["slow", "again"], [1])


def test_no_call_starts_after_the_lease_has_ended(group):
    own, lease_ends = group(), time.monotonic() + 1
    own.add(f"=time.sleep(max({lease_ends} - time.monotonic(), 0))", "a", held_until=lambda: lease_ends)
    own.settle()
    assert "a" not in own.calls()


@pytest.mark.parametrize("options", [{}, {"threads": 3}])
def test_crash_fails_only_its_message(group, options):
    own = group(hook="app:Hook", **options)
    own.add("a", "crash", "b", "c")
    own.settle()
    assert (own.offsets(), own.failures(), own.calls().count("hook:EXCEPTION")) == ([4], {1: "EXCEPTION"}, 1)


@pytest.mark.parametrize("threads", [1, 2])
def test_timeout_fails_only_its_message(group, threads):
    own = group(threads=threads, orderly=True, timeout_seconds=1, max_reconsume_times=0)
    own.add("slow", "a")
    own.settle()
    assert (own.offsets(), own.failures(), own.calls()) == ([2], {0: "TIME_OUT"}, ["slow", "a"])


def test_message_that_kills_the_job_stops_only_its_queue_if_none_may_be_overtaken(group):
    own = group(orderly=True)
    stopped = own.add("a", "huge", "b", suspects=Suspects((CalledRange(("T", 0), 1, 2),), {1: MAX_DEATHS}))
    own.add("c", queue=1)
    own.settle()
    assert (sorted(own.calls()), own.offsets(), own.failures()) == (["a", "c"], [1, 1], {})
    assert (own.pool.stopped(), own.pool.backlog()) == ({stopped: 1}, {stopped: 0})


def test_invalid_result_fails_its_message_and_stops_the_calls(group):
    own = group()
    own.add("good", "invalid", "next")
    own.settle()
    assert (own.calls(), own.offsets(), own.failure.code) == (
        ["good", "invalid"],
        [2],
        "LISTENER_RESULT_INVALID",
    )


def test_import_that_hangs_after_a_crash_costs_no_attempt(group, monkeypatch):
    own = group("if (HERE / 'calls').read_text(): time.sleep(6000)", timeout_seconds=1)
    own.add("a")
    own.settle()
    monkeypatch.setattr(supervisor, "MIN_LOAD_SECONDS", 0)
    own.add("crash", "b")
    until(lambda: own.pool.has_failed)
    assert isinstance(failure := own.pool.take_failure(), StoreError)
    assert ("app:listen" in str(failure), own.offsets(), list(own.failures())) == (True, [2], [1])


def test_module_that_cannot_load_twice_keeps_its_one_process(group, monkeypatch):
    monkeypatch.setattr(processes, "GROW_SECONDS", 0)
    own = group("open(HERE / 'port', 'x')", cores=2, threads=2)
    own.add("slow", "slow", *"a" * 40)
    until(lambda: own.warnings)
    own.release()
    assert (own.offsets(), own.failure, len(own.warnings)) == ([42], None, 1)


@pytest.mark.parametrize("threads", [2, 4])
def test_orderly_group_uses_the_threads_of_all_processes(group, threads):
    own = group(cores=2, orderly=True, threads=threads)
    own.grow()
    with own.atomically:
        for queue in range(4):
            own.add("slow", queue=queue)
    until(lambda: len(own.calls()) == 4)
    own.release()
    assert own.offsets() == [1] * 4


def test_blocked_process_leaves_the_messages_to_an_idle_one(group):
    own = group(cores=2, threads=2)
    own.add("a", "slow", "slow")
    until(lambda: own.calls().count("slow") == 2)
    own.grow()
    own.add(*["quick"] * 100)
    until(lambda: own.calls().count("quick") == 100)
    own.release()
    assert (len(own.calls()), own.offsets()) == (103, [103])


def queue_behind_a_slow_call(group, monkeypatch):
    """Return a group whose first process has two queues and is stuck in one, while its second process is idle."""
    monkeypatch.setattr(chunk_calls, "SERIES_SECONDS", 3600)
    own = group(cores=2)
    with own.atomically:
        own.add("slow")
        own.add("quick", queue=1)
    until(own.calls)
    own.grow()
    return own


def test_idle_process_takes_over_a_queue_that_waits_behind_a_slow_call(group, monkeypatch):
    own = queue_behind_a_slow_call(group, monkeypatch)
    until(lambda: own.offsets() == [0, 1])
    assert own.calls() == ["slow", "quick"]


def test_series_is_recalled_only_once_it_has_lasted(group, monkeypatch):
    monkeypatch.setattr(portions, "RECALL_SECONDS", 3600)
    own = queue_behind_a_slow_call(group, monkeypatch)
    with own.processes._lock:
        [chunk] = own.pool.chunks()
        assert not own.processes.feeders[1]._take()
        assert chunk.stop_at == math.inf
        chunk.taken_at -= 3600
    until(lambda: own.offsets() == [0, 1])


def test_program_of_a_successful_call_outlives_an_added_process(group, monkeypatch):
    own = group("import subprocess", cores=2)
    own.add("slow")
    until(own.calls)
    own.grow()
    own.add("=subprocess.Popen(['sleep', '600']).pid", queue=1)
    until(lambda: own.offsets() == [0, 1])
    program = psutil.Process(int(own.calls()[-1]))
    monkeypatch.setattr(processes, "IDLE_SECONDS", 0)
    until(lambda: len(own.processes.feeders) == 1)
    program.send_signal(signal.SIGSTOP)
    until(lambda: program.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE))
    status = program.status()
    program.kill()
    assert status == psutil.STATUS_STOPPED


@pytest.mark.parametrize("threads", [1, 2])
def test_no_call_starts_after_the_last_start(group, threads, monkeypatch):
    monkeypatch.setattr(pacing, "WIND_DOWN_SECONDS", 3600)
    own = group(threads=threads)
    own.add("warm")
    own.settle()
    last_start = time.monotonic() + 0.5
    own.stopped_at = last_start - pacing.STOP_SECONDS
    own.add(*[f"=time.sleep(max({last_start} - time.monotonic(), 0))"] * threads, *["late"] * 10)
    own.settle()
    assert "late" not in own.calls()


def test_winding_down_calls_only_the_overtaken_messages(group, monkeypatch):
    monkeypatch.setattr(pacing, "STOP_SECONDS", 3600)
    own = group(threads=2)
    with own.atomically:
        buffer = own.add(*"abcde").buffer
        first = buffer.take("returns", 2)[0]
        buffer.finish("overtakes", buffer.take("overtakes", 1)[0]["queue_offset"].to_numpy(), [])
        buffer.give_back("returns", first, buffer.epoch)
        own.stopped_at = time.monotonic() - pacing.WIND_DOWN_SECONDS - 1
    own.settle()
    assert (sorted(own.calls()), own.offsets()) == (["a", "b"], [3])
