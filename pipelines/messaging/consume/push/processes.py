"""Run a group's own processes: start with one, add more while they fall behind, and replace those that end."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from commitlake.pipelines.engine.plugins.call_runner import CallSeries
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.child import Load
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED
from commitlake.pipelines.engine.plugins.supervisor import ChildProcess, Process, SeriesRun
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.consume.listeners.delivery import MESSAGES_PER_TASK
from commitlake.pipelines.messaging.consume.push.assignment import ProcessLoad
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.push.chunk_calls import SERIES_SECONDS, ChunkCalls
from commitlake.pipelines.messaging.consume.push.listener import ListenerFacts, NamedListener
from commitlake.pipelines.messaging.consume.push.pool import CallSettings, Chunk, MessagePool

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
    """The processes that call a pool's messages. Hold the pool's lock, except for `close`.

    Args:
        first: A process that has loaded the listener.
        cores: The most processes at a time.
        record: Called before a series starts, and after calls have ended. See `DeathWatch.record`.
    """

    def __init__(
        self,
        pool: MessagePool,
        launcher: Launcher,
        first: ChildProcess,
        facts: ListenerFacts,
        cores: int,
        warn: Callable[[str], None],
        record: Callable[[], None],
    ) -> None:
        self.pool, self.launcher, self.facts = pool, launcher, facts
        self._cores = cores
        self._warn = warn
        self.record = record
        self.is_closing = self.is_killed = False
        self.feeders = [_Feeder(self, 0, first)]
        self._behind_since = math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a call of the listener or the hook is running, or will start without another poll."""
        has_hook_calls = bool(self.pool.hook_calls) and self.feeders[0].thread.is_alive()
        return self.pool.has_calls_left or has_hook_calls or any(each.hook_run for each in self.feeders)

    def oldest_call_seconds(self) -> float:
        """Return how long the oldest running call has lasted, or 0."""
        now = time.monotonic()
        calls = [calls for feeder in self.feeders for calls in feeder.calls]
        return now - min((since for each in calls for since in each.running_since.values()), default=now)

    def start(self) -> None:
        """Start to feed the first process, or resume that after it has failed to load."""
        if self.feeders[0].has_failed:
            self.feeders[0] = _Feeder(self, 0)
        if self.feeders[0].thread.ident is None:
            self.feeders[0].thread.start()

    def grow_if_behind(self) -> None:
        pool, options, now = self.pool, self.pool.settings.options, time.monotonic()
        buffers = [each.buffer for each in pool.queues.values() if each.buffer.messages]
        is_behind = (
            now < pool.calls_until
            and not pool.is_stopping
            and len(self.feeders) < (min(self._cores, len(buffers)) if options.is_serial else self._cores)
            and sum(each.waiting_messages for each in buffers) >= MESSAGES_PER_TASK
            and all(each.has_loaded for each in self.feeders)
        )
        self._behind_since = min(self._behind_since, now) if is_behind else math.inf
        if now - self._behind_since >= GROW_SECONDS and not self.is_closing:
            number = min(set(range(self._cores)) - {each.number for each in self.feeders})
            self.feeders.append(_Feeder(self, number))
            self.feeders[-1].thread.start()

    def ended(self, feeder: "_Feeder", failure: Exception | None) -> None:
        if feeder.number:
            self.feeders.remove(feeder)
        self.pool.processes = max(sum(each.has_loaded for each in self.feeders), 1)
        if failure is not None and not self.is_killed:
            if feeder.number and not feeder.has_loaded:  # its module may, for example, listen on a port
                self._cores = len(self.feeders)
                self._warn(f"Group {self.pool.group} cannot add a process. {describe_failure(failure)}")
            else:
                feeder.has_failed = True
                self.pool.halt(failure)
        self.pool.changed.notify_all()

    def kill(self) -> None:
        """End the running calls now, and ignore their results."""
        self.is_closing = self.is_killed = True
        self.pool.halt(KeyboardInterrupt())
        for feeder in self.feeders:
            if feeder.process is not None and (feeder.calls or feeder.hook_run or not feeder.has_loaded):
                feeder.process.interrupt()

    def close(self) -> None:
        """Let the processes exit, and wait for that. Their calls must have ended or been killed."""
        with self.pool.changed:
            self.is_closing, feeders = True, list(self.feeders)
            self.pool.changed.notify_all()
        for feeder in feeders:
            if feeder.thread.ident is not None:
                feeder.thread.join()
            elif feeder.process is not None:
                feeder.process.close()


class _Feeder:
    """The thread that gives one process its calls, and supervises it."""

    def __init__(self, owner: GroupProcesses, number: int, process: ChildProcess | None = None) -> None:
        self._owner, self._pool = owner, owner.pool
        self.number = number
        self.process = process
        self._settings = None if process is None else owner.pool.settings
        self.calls: list[ChunkCalls] = []
        # Unlike `calls`, this changes only under the pool's lock, and has a chunk from the moment that it is taken.
        self.chunks: list[Chunk] = []
        self.hook_run: SeriesRun | None = None
        self.has_failed = self._is_leaving = False
        self._needed_at = time.monotonic()
        self._finished_at = -math.inf
        self._deaths = 0
        self.thread = threading.Thread(target=self._run, name=f"listener of {owner.pool.group}", daemon=True)

    @property
    def has_loaded(self) -> bool:
        return self._settings is not None

    @property
    def is_ready(self) -> bool:
        """Whether the process runs, with the current settings."""
        return self.process is not None and self._settings == self._pool.settings

    @property
    def load(self) -> ProcessLoad:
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
        return ProcessLoad(sum(each.demand for each in self.chunks), accepts_more, is_advancing)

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
        with self._pool.changed:
            # Their buffers are dropped, because some of their results may be missing.
            for chunk in self._pool.chunks.intersection(self.chunks):
                self._pool.chunks.remove(chunk)
                for queue in chunk.queues:
                    self._pool.discard(queue)
            ended, self.calls, self.chunks, self.hook_run = self.chunks, [], [], None
        self._release(ended)
        with self._pool.changed:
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
        with pool.changed:
            while not owner.is_closing:
                owner.grow_if_behind()
                if self.calls or self.hook_run or (self.number and not self.has_loaded):
                    return True
                if self.number and time.monotonic() - self._needed_at >= IDLE_SECONDS:
                    break
                has_messages = any(pool.takeable())
                if pool.hook_calls or (self._take() if self.is_ready else has_messages):
                    return True
                pool.changed.wait(_POLL_SECONDS if self.number or has_messages else IDLE_SECONDS)
        return False

    def _take(self) -> bool:
        """Take the process's part of the waiting messages, if it has one."""
        feeders = self._owner.feeders
        loads, chunks = [each.load for each in feeders], [each.chunks for each in feeders]
        if (chunk := self._pool.take(feeders.index(self), loads, chunks)) is not None:
            self.chunks = [*self.chunks, chunk]
            self._pool.changed.notify_all()  # the other processes' parts may have changed
        return chunk is not None

    def _load(self) -> None:
        pool, settings = self._pool, self._pool.settings
        if self.process is None:
            self.process = ChildProcess(self._owner.launcher.start, lambda _: None)
        if self._settings != settings and not self.chunks and not self.hook_run and not self._owner.is_killed:
            self._owner.launcher.load(self.process, settings, self.number)
            with pool.changed:
                self._settings, self._needed_at = settings, time.monotonic()
                pool.processes = sum(each.has_loaded for each in self._owner.feeders)

    def _submit(self) -> None:
        """Start a series for the hook or for a new chunk, if there is one."""
        pool = self._pool
        assert self.process is not None
        with pool.changed:
            if len(self.chunks) == len(self.calls):
                if pool.hook_calls and self.load.accepts_more:
                    bind, numbers = pool.hook_calls.popleft()
                    self.hook_run = self.process.submit(
                        CallSeries(bind, numbers, pool.settings.options.threads)
                    )
                    return
                if not self._take():
                    return
        self._owner.record()
        self.calls = [*self.calls, ChunkCalls(pool, self.chunks[-1], self.process)]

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
        with self._pool.changed:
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
            self._pool.changed.notify_all()
        self._release(ended)
        # An idle process may have died since its last call, but its replacement must not.
        self._deaths = 0 if has_called else self._deaths + (process.ending is not None)
        if self._deaths > 1:
            raise process.load_error(f"--listener {self._owner.launcher.named.listener}")

    def _end_hook_run(self, run: SeriesRun) -> None:
        numbers, self.hook_run = run.series.numbers, None
        if left := int(np.count_nonzero(run.results().states[numbers.start :] == NOT_CALLED)):
            self._pool.hook_calls.appendleft((run.series.bind, numbers[-left:]))
