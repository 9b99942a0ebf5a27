"""Supervise a child process that calls user code, so that a call that crashes or hangs fails alone.

The supervisor sends the child series of calls, and watches the deadline of the latest call. A call within its limit gets no
signal. At the limit, the call is interrupted. If it does not end, or if programs are still running, the child is killed
with its programs.
"""

import math
import os
import signal
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Protocol

from commitlake.pipelines.engine.plugins.call_runner import (
    GRACE_SECONDS,
    INTERRUPT_SIGNAL,
    CallFailure,
    CallSeries,
    Reply,
)
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.child import EXIT_SECONDS, Load
from commitlake.pipelines.engine.plugins.journal import RUNNING, CallResults, Journal, SharedFile
from commitlake.pipelines.engine.plugins.permits import Permit
from commitlake.pipelines.engine.plugins.process_groups import ProcessGroup
from commitlake.pipelines.errors import StoreError

# Loading has the time limit of a call, but at least this.
MIN_LOAD_SECONDS = 30.0


class Process(Protocol):
    """The part of `subprocess.Popen` that a supervisor needs. The process leads its own process group."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...


@dataclass(eq=False)
class SeriesRun:
    """A series that a child has been given.

    Attributes:
        is_closed: No further call will start.
        unfinished: Set once the series has ended, to the result of any call that was still running.
    """

    series: CallSeries
    journal: Journal
    is_closed: bool = False
    unfinished: CallFailure | None = None
    _was_stopped: bool = False

    @property
    def has_ended(self) -> bool:
        return self.unfinished is not None

    def results(self) -> CallResults:
        return self.journal.results(self.unfinished)

    def close_if_overdue(self) -> None:
        """Close a series without threads whose time is over, although its process is still in a call. Poll this."""
        if self.series.threads > 1 or self.is_closed:
            return
        is_in_call = RUNNING in self.results().states
        # The process checks the journal before each call, so it has seen the stop once it is in one.
        self.is_closed = is_in_call and self._was_stopped
        if is_in_call and time.monotonic() >= min(self.series.stop_at, self.journal.stop_at[0]):
            self.journal.stop()
            self._was_stopped = True


class ChildProcess:
    """A process that runs `serve`. One thread at a time may use it, but any thread may call `interrupt`.

    Args:
        start: Starts the process, given its end of the channel and the supervisor's.
        on_report: Receives the child's report after each request.

    Attributes:
        ending: How the process ended; None while it runs.
        is_retiring: It starts no further call, and will be killed once its other calls have finished.
    """

    def __init__(
        self, start: Callable[[Channel, Channel], Process], on_report: Callable[[Any], None]
    ) -> None:
        self.ending: str | None = None
        self.is_retiring = False
        self._on_report = on_report
        self._limit_seconds = math.inf
        self._active: dict[int, SeriesRun] = {}
        self._ids = count()
        self._is_loading = self._has_timed_out = False
        self._interrupted: float | None = None
        self._pipe, child_end = Channel.pair()
        try:
            self._process = start(child_end, self._pipe)
        finally:
            child_end.close()
        self._group = ProcessGroup(self._process.pid)
        deadline = SharedFile.of(struct.pack("d", math.inf))
        self._deadline: Any = deadline.memory.cast("d")
        with suppress(OSError):  # `load` notices that the process has died
            self._pipe.send_file(deadline.descriptor)

    def load(self, request: Load | None) -> None:
        """Load code, or unload it. Afterwards, `ending` tells whether the process has survived that.

        Raises:
            StoreError: If the code cannot be loaded.
        """
        if request is not None:
            self._limit_seconds = request.limit_seconds
        self._pipe.limit_sends(self._load_seconds + GRACE_SECONDS)
        self._is_loading, self._deadline[0] = True, time.monotonic() + self._load_seconds
        self._send(request)
        while self._is_loading and self.ending is None:
            self.supervise(1)

    def load_error(self, code: str) -> StoreError:
        """Explain that the process has ended outside a call. No message is at fault, so none may fail."""
        text = (
            f"Loading {code} took longer than {self._load_seconds:g} s. Check the connections that its module's top-level "
            "code opens, or raise the time limit of its calls."
            if self._has_timed_out
            else f"The Python process died ({self.ending}) while loading {code}. Check the module's top-level code and "
            "the available memory."
        )
        return StoreError(text, code="USER_CODE_FAILED_ON_WORKER")

    def submit(self, series: CallSeries, stop_at: float = math.inf) -> SeriesRun:
        """Start a series, none of whose calls may start after `stop_at`. Only series with threads may overlap."""
        series_id = next(self._ids)
        run = self._active[series_id] = SeriesRun(series, Journal.create(series.numbers.stop, stop_at))
        self._send((series_id, series), run.journal)
        return run

    def run(self, series: CallSeries, permit: Permit | None = None) -> CallResults:
        """Make a series of calls. If the process or the permit ends, the remaining calls are not made."""
        run = self.submit(series)
        while self.ending is None and (self._active or self.is_retiring):
            if (seconds := 1 if permit is None else permit.seconds_left()) <= 0:
                run.journal.stop()
            self.supervise(seconds if seconds > 0 else 1)
        return run.results()

    def supervise(self, seconds: float) -> None:
        """Enforce the time limit, and wait up to some time for the child's next message.

        Raises:
            StoreError: If loading or a Call has raised one.
        """
        # Read the clock first: a call that is still running afterwards has certainly exceeded its deadline.
        now, deadline = time.monotonic(), self._deadline[0]
        if now >= deadline + GRACE_SECONDS:
            self.kill(has_timed_out=True)
            return
        is_alone = any(run.series.threads == 1 for run in self._active.values())
        if is_alone and now >= deadline and deadline != self._interrupted:
            os.kill(self._process.pid, INTERRUPT_SIGNAL)
            self._interrupted = deadline
        # A call that starts in the meantime cannot time out sooner than a whole limit from now.
        seconds = min(deadline - now + GRACE_SECONDS * (now >= deadline), self._limit_seconds, seconds)
        if self._pipe.poll(max(seconds, 0.005)):
            self._receive()
        elif self._process.poll() is not None:  # a process that the user's code forked may keep the pipe open
            self.kill()

    def interrupt(self) -> None:
        """Kill the process. The thread that uses it then sees it end."""
        if self.ending is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """End the process. If it is idle, it runs its exit handlers and closes its files, and its programs continue."""
        self._pipe.close()
        if not self._active and not self._is_loading:
            deadline = time.monotonic() + EXIT_SECONDS
            while self._process.poll() is None and time.monotonic() < deadline:
                time.sleep(0.005)
            if (code := self._process.poll()) is not None and code >= 0:
                self._group.release()
        self.kill()

    def kill(self, has_timed_out: bool = False) -> None:
        """End the process and its programs now. Its running calls fail."""
        if self.ending is not None:
            return
        self.interrupt()
        self._group.kill()
        code = self._process.wait()
        self.ending = f"exit status {code}" if code >= 0 else f"signal {-code}, {signal.strsignal(-code)}"
        self._has_timed_out = has_timed_out
        self._pipe.close()
        for series_id in list(self._active):
            self._end(series_id)

    @property
    def _load_seconds(self) -> float:
        return max(self._limit_seconds, MIN_LOAD_SECONDS)

    def _send(self, request: Any, journal: Journal | None = None) -> None:
        self._group.set_busy(True)
        try:
            self._pipe.send(request)
            if journal is not None:
                self._pipe.send_file(journal.file.descriptor)
        except OSError as failure:
            self.kill(has_timed_out=isinstance(failure, BlockingIOError))

    def _receive(self) -> None:
        try:
            reply, series_id, value = self._pipe.recv()
        except EOFError, OSError:
            self.kill()
            return
        if reply is Reply.FAILED:
            self.kill()
            raise value
        if reply is Reply.OVERRAN:
            self.kill(has_timed_out=True) if value else self._send(None)
        elif reply is Reply.CLOSED:
            self._active[series_id].is_closed = True
        else:
            self._on_report(value)
            self._apply(reply, series_id)

    def _apply(self, reply: Reply, series_id: int | None) -> None:
        if reply is Reply.RETIRING:
            self.is_retiring = True
        elif reply is Reply.STUCK:
            self.kill(has_timed_out=True)
        elif series_id is None:
            self._is_loading, self._deadline[0] = False, math.inf
        else:
            self._end(series_id)
        if self.ending is None:
            self._group.set_busy(bool(self._active))

    def _end(self, series_id: int) -> None:
        run = self._active.pop(series_id)
        is_alone = run.series.threads == 1
        run.is_closed = True
        run.unfinished = (
            CallFailure.timeout(self._limit_seconds, is_alone)
            if self._has_timed_out
            else CallFailure(f"Python worker crashed ({self.ending})", is_crash=True, is_certain=is_alone)
        )
