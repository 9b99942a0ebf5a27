"""Run a group's own processes: start with one, add more while they fall behind, and replace those that end."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from commitlake.pipelines.engine.plugins.call_runner import CallSeries
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.child import Load
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED
from commitlake.pipelines.engine.plugins.supervisor import ChildProcess, Process, SeriesRun
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.consume.listeners.batch_job import MESSAGES_PER_TASK
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.push.chunk_calls import SERIES_SECONDS, ChunkCalls
from commitlake.pipelines.messaging.consume.push.listener import ListenerFacts, NamedListener
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.work import CallSettings, Chunk, ProcessState
from commitlake.pipelines.messaging.consume.run import Tally

# A process is added once the others have been behind for this long, and ends once it was not needed for this long.
GROW_SECONDS, IDLE_SECONDS = 1.0, 60.0
# The first process could have made a shorter series too, without a noticeable delay.
NEEDED_SECONDS = 0.1
# Each series keeps files open, and a slow call keeps its series.
_MAX_SERIES = 100
_POLL_SECONDS, _SERIAL_POLL_SECONDS = 0.05, 0.3


@dataclass(frozen=True)
class Launcher:
    """Starts processes that have imported a listener."""

    named: NamedListener
    start: Callable[[Channel, Channel], Process]

    def launch(self, settings: CallSettings) -> tuple[ChildProcess, ListenerFacts]:
        """Start the first process. Raises StoreError if it cannot load the listener."""
        reports: deque[ListenerFacts] = deque(maxlen=1)
        process = ChildProcess(self.start, reports.append)
        self.load(process, settings, 0)
        return process, reports[0]

    def load(self, process: ChildProcess, settings: CallSettings, number: int) -> None:
        """Import the listener in a process if necessary, and apply the settings. Raises StoreError if that fails."""
        named = replace(self.named, worker=replace(self.named.worker, number=number))
        limit_seconds = settings.options.timeout_seconds or math.inf
        try:
            process.load(Load(partial(named.load, settings.fixed_now_ms), limit_seconds, named.facts))
        except BaseException:
            process.kill()
            raise
        if process.ending is not None:
            raise process.load_error(f"--listener {named.listener}")


class GroupProcesses:
    """The processes that call a pool's messages. Any thread may use it.

    Args:
        first: A process that has loaded the listener.
        cores: The most processes at a time.
        record: Called before a series starts, and after calls have ended. See `DeathWatch.record`.
    """

    def __init__(
        self,
        pool: MessagePool,
        tally: Tally,
        launcher: Launcher,
        first: ChildProcess,
        facts: ListenerFacts,
        cores: int,
        warn: Callable[[str], None],
        record: Callable[[], None],
    ) -> None:
        self.pool = pool
        self.tally = tally
        self.launcher = launcher
        self.facts = facts
        self._cores = cores
        self._warn = warn
        self.record = record
        # Guards the feeders, which share it. Its holder may call the pool.
        self._lock = threading.RLock()
        self.is_closing = self.is_killed = False
        self.feeders = [_Feeder(self, self._lock, 0, first)]
        self._behind_since = math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a call of the listener or the hook is running, or will start without another poll."""
        with self._lock:
            # In this order, because a listener's call adds the hook's calls as it ends.
            return (
                self.pool.has_calls_left
                or (self.pool.has_hook_calls and self.feeders[0].thread.is_alive())
                or any(each.hook_run for each in self.feeders)
            )

    def wait_until_idle(self, seconds: float) -> bool:
        """Wait up to some time, and return False if the processes are still busy."""
        deadline = time.monotonic() + seconds
        while True:
            seen = self.pool.changes
            if not self.is_busy:
                return True
            if (left := deadline - time.monotonic()) <= 0:
                return False
            self.pool.wait_for_change(seen, left)

    def oldest_call_seconds(self) -> float:
        """Return how long the oldest running call has lasted, or 0."""
        with self._lock:
            calls = [calls for feeder in self.feeders for calls in feeder.calls]
        starts = [since for each in calls for since in each.running_since.values()]
        return time.monotonic() - min(starts) if starts else 0.0

    def start_calls(self, seconds: float) -> None:
        """Let calls start for some time, unless the pool has a failure. Replaces a first process that has failed."""
        with self._lock:
            if not self.pool.open(seconds):
                return
            if self.feeders[0].has_failed:
                self.feeders[0] = _Feeder(self, self._lock, 0)
            if self.feeders[0].thread.ident is None:
                self.feeders[0].thread.start()

    def kill(self) -> None:
        """End the running calls now, and ignore their results."""
        with self._lock:
            self.is_closing = self.is_killed = True
            self.pool.halt(KeyboardInterrupt())
            for feeder in self.feeders:
                if feeder.process is not None and (feeder.calls or feeder.hook_run or not feeder.has_loaded):
                    feeder.process.interrupt()

    def close(self) -> None:
        """Let the processes exit, and wait for that. Their calls must have ended or been killed."""
        with self._lock:
            self.is_closing = True
            feeders = list(self.feeders)
        self.pool.notify()
        for feeder in feeders:
            if feeder.thread.ident is not None:
                feeder.thread.join()
            elif feeder.process is not None:
                feeder.process.close()

    def grow_if_behind(self) -> None:
        pool, now = self.pool, time.monotonic()
        with self._lock:
            backlog = pool.backlog()
            most = min(self._cores, len(backlog)) if pool.settings.options.is_serial else self._cores
            is_behind = (
                now < pool.calls_until
                and not pool.is_stopping
                and pool.could_use_process
                and len(self.feeders) < most
                and sum(backlog.values()) >= MESSAGES_PER_TASK
                and all(each.has_loaded for each in self.feeders)
            )
            self._behind_since = min(self._behind_since, now) if is_behind else math.inf
            if now - self._behind_since >= GROW_SECONDS and not self.is_closing:
                self.grow()

    def grow(self) -> None:
        """Add a process. There must be a core left for it."""
        with self._lock:
            number = min(set(range(self._cores)) - {each.number for each in self.feeders})
            self.feeders.append(_Feeder(self, self._lock, number))
            self.feeders[-1].thread.start()

    def ended(self, feeder: _Feeder, failure: Exception | None) -> None:
        with self._lock:
            if feeder.number:
                self.feeders.remove(feeder)
            self.pool.note_processes(sum(each.has_loaded for each in self.feeders))
            if failure is not None and not self.is_killed:
                if feeder.number and not feeder.has_loaded:  # its module may, for example, listen on a port
                    self._cores = len(self.feeders)
                    self._warn(f"Group {self.tally.group} cannot add a process. {describe_failure(failure)}")
                else:
                    feeder.has_failed = True
                    self.pool.halt(failure)
        self.pool.notify()


class _Feeder:
    """The thread that gives one process its calls, and supervises it."""

    def __init__(
        self,
        owner: GroupProcesses,
        lock: AbstractContextManager[bool],
        number: int,
        process: ChildProcess | None = None,
    ) -> None:
        self._owner = owner
        self._pool = owner.pool
        self._lock = lock
        self.number = number
        self.process = process
        self._settings = None if process is None else owner.pool.settings
        self.calls: list[ChunkCalls] = []
        # Unlike `calls`, this changes only under the lock, and has a chunk from the moment that it is taken.
        self.chunks: list[Chunk] = []
        self.hook_run: SeriesRun | None = None
        self.has_failed = self._is_leaving = False
        self._needed_at = time.monotonic()
        self._finished_at = -math.inf
        self._deaths = 0
        self.thread = threading.Thread(target=self._run, name=f"listener of {owner.tally.group}", daemon=True)

    @property
    def has_loaded(self) -> bool:
        return self._settings is not None

    @property
    def is_ready(self) -> bool:
        """Whether the process runs, with the current settings."""
        return self.process is not None and self._settings == self._pool.settings

    @property
    def state(self) -> ProcessState:
        process = self.process
        accepts_more = (
            process is not None
            and self.is_ready
            and not (process.is_retiring or self.hook_run or self._is_leaving)
            and len(self.chunks) < _MAX_SERIES
            # Only series with threads may overlap.
            and all(each.options.threads > 1 and not each.are_suspects for each in self.chunks)
        )
        is_advancing = time.monotonic() - self._finished_at < SERIES_SECONDS
        return ProcessState(self.chunks, accepts_more, is_advancing)

    def _run(self) -> None:
        failure = None
        try:
            while self._await_work():
                self._load()
                self._submit()
                self._supervise()
        except Exception as error:
            failure = error
        self._is_leaving = True
        if self.process is not None:
            self.process.close()
        with self._lock:
            ended = self.chunks
            self._pool.abandon(ended)
            self.calls = []
            self.chunks = []
            self.hook_run = None
        self._release(ended)
        self._owner.ended(self, failure)

    def _release(self, ended: list[Chunk]) -> None:
        """Update the record first, so that it cannot blame one of these chunks for another's call."""
        if not self._owner.is_killed:
            self._owner.record()
        for chunk in ended:
            GATE.leave(chunk)

    def _await_work(self) -> bool:
        """Wait until there is something to start or supervise. Return False if the process is no longer needed."""
        owner, pool = self._owner, self._pool
        while True:
            seen = pool.changes
            with self._lock:
                if owner.is_closing:
                    return False
                owner.grow_if_behind()
                if self.calls or self.hook_run or (self.number and not self.has_loaded):
                    return True
                if self.number and time.monotonic() - self._needed_at >= IDLE_SECONDS:
                    return False
                has_messages = pool.has_takeable
                if pool.has_hook_calls or (self._take() if self.is_ready else has_messages):
                    return True
            pool.wait_for_change(seen, _POLL_SECONDS if self.number or has_messages else IDLE_SECONDS)

    def _take(self) -> bool:
        """Take the process's part of the waiting messages, if it has one."""
        feeders = self._owner.feeders
        if (chunk := self._pool.take(feeders.index(self), [each.state for each in feeders])) is not None:
            self.chunks = [*self.chunks, chunk]
        return chunk is not None

    def _load(self) -> None:
        pool, settings = self._pool, self._pool.settings
        if self.process is None:
            self.process = ChildProcess(self._owner.launcher.start, lambda _: None)
        if self._settings != settings and not self.chunks and not self.hook_run and not self._owner.is_killed:
            self._owner.launcher.load(self.process, settings, self.number)
            with self._lock:
                self._settings = settings
                self._needed_at = time.monotonic()
                pool.note_processes(sum(each.has_loaded for each in self._owner.feeders))

    def _submit(self) -> None:
        """Start a series for the hook or for a new chunk, if there is one."""
        pool = self._pool
        assert self.process is not None
        with self._lock:
            if len(self.chunks) == len(self.calls):
                if self.state.accepts_more and (hook_calls := pool.take_hook_calls()):
                    bind, numbers = hook_calls
                    self.hook_run = self.process.submit(
                        CallSeries(bind, numbers, pool.settings.options.threads)
                    )
                    return
                if not self._take():
                    return
        self._owner.record()
        self.calls = [*self.calls, ChunkCalls(pool, self._owner.tally, self.chunks[-1], self.process)]

    def _supervise(self) -> None:
        process, tells_hook = self.process, "consume_message_after" in self._owner.facts.hook_methods
        assert process is not None
        if process.ending is None:
            # Only a process with threads can take new messages while it has calls. A stopped series returns its own.
            is_closing = any(
                each.chunk.stop_at == -math.inf and not each.run.is_closed for each in self.calls
            )
            has_threads = self._pool.settings.options.threads > 1
            seconds = _POLL_SECONDS if has_threads or is_closing else _SERIAL_POLL_SECONDS
            process.supervise(seconds if self.calls or self.hook_run else 0)
        if self._owner.is_killed:
            return
        for each in self.calls:
            each.collect(tells_hook)
        has_called = any(each.has_called for each in self.calls) or (
            self.hook_run is not None and (self.hook_run.results().states != NOT_CALLED).any()
        )
        with self._lock:
            now = time.monotonic()
            self._finished_at = max([self._finished_at, *(each.finished_at for each in self.calls)])
            if any(now - each.began >= NEEDED_SECONDS for each in self.calls):
                self._needed_at = now
            ended = [each.chunk for each in self.calls if each.run.has_ended]
            self.calls = [each for each in self.calls if not each.run.has_ended]
            self.chunks = [each.chunk for each in self.calls]
            if self.hook_run is not None and self.hook_run.has_ended:
                self._end_hook_run(self.hook_run)
            if process.ending is not None:
                self.process = self._settings = None
        self._pool.notify()
        self._release(ended)
        # An idle process may have died since its last call, but its replacement must not.
        self._deaths = 0 if has_called else self._deaths + (process.ending is not None)
        if self._deaths > 1:
            raise process.load_error(f"--listener {self._owner.launcher.named.listener}")

    def _end_hook_run(self, run: SeriesRun) -> None:
        numbers, self.hook_run = run.series.numbers, None
        if left := int(np.count_nonzero(run.results().states[numbers.start :] == NOT_CALLED)):
            self._pool.add_hook_calls((run.series.bind, numbers[-left:]), is_first=True)
