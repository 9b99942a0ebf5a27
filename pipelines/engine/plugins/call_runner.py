"""Make a series of calls to user code, in the child process that `supervisor.py` watches.

The child makes the whole series on its own, and notes its progress in a Journal. A successful call therefore needs no
system call, and the supervisor still knows which call was running if the child dies.
"""

import math
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from inspect import isawaitable
from time import monotonic, sleep
from typing import Any, NamedTuple

from commitlake.pipelines.engine.plugins.awaiting import awaited
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.journal import RUNNING, Journal
from commitlake.pipelines.engine.plugins.process_groups import has_programs
from commitlake.pipelines.engine.plugins.turns import KeyedCalls, Turns
from commitlake.pipelines.times import system_time_ms

# Not SIGALRM, which user code may need for its own timeouts.
INTERRUPT_SIGNAL = signal.SIGUSR2
# How long a call may clean up after its time limit, before its process is killed.
GRACE_SECONDS = 2.0
# A call that waits for its rate looks for a stop this often.
STOP_CHECK_SECONDS = 0.05

# The caller's own function for call number N. An int of at least 0 is the cheapest result, and NOT_CALLED skips the call.
Call = Callable[[int], Any]
# Builds a Call in the child, from the loaded user code. It must be picklable.
Bind = Callable[[Any, "CallRunner"], Call]


class CallTimeout(BaseException):
    """Ends a call at its time limit. Not an Exception, so that the user's `except Exception` lets it pass."""


@dataclass(frozen=True)
class CallFailure:
    """The result of a call that raised, timed out or killed its process.

    Attributes:
        is_certain: False if the process ended during concurrent calls, so that another call may be at fault.
    """

    error: str
    is_timeout: bool = False
    is_crash: bool = False
    is_certain: bool = True

    @classmethod
    def timeout(cls, seconds: float, is_certain: bool = True) -> CallFailure:
        return cls(f"took longer than {seconds:g} s", is_timeout=True, is_certain=is_certain)


@dataclass(frozen=True)
class CallSeries:
    """Numbered calls, which start in ascending order.

    Attributes:
        threads: The number of concurrent calls.
        lanes: A key per call. Calls with the same key never overlap.
        stop_at: Start no call after this `time.monotonic`, except those numbered below `at_least`.
        try_start: Given a call's number, admits it and returns 0, or returns how long it must wait. See `RateLimit`.
        keyed: The calls belong to keys that take turns. A call may then start before one with a lower number.
    """

    bind: Bind
    numbers: range
    threads: int = 1
    lanes: Sequence[int] | None = None
    stop_at: float = math.inf
    at_least: int = 0
    try_start: Callable[[int], float] | None = None
    keyed: KeyedCalls | None = None

    def turns(self) -> Turns | None:
        return None if self.keyed is None else Turns(self.keyed, self.threads, self.stop_at, self.try_start)


class Reply(Enum):
    """The kinds of message that the child sends. Each comes with the id of its series, and a value."""

    OVERRAN = "a call has ended late; has whether programs are running, and the child waits for an answer"
    CLOSED = "no further call of the series will start"
    DONE = "the request is complete; has the child's report"
    RETIRING = "a thread is stuck in a call that timed out, so the child starts no further call"
    STUCK = "only such threads are left; has the child's report"
    FAILED = "the request raised; has the exception"


class Supervision(NamedTuple):
    """The child's link to its supervisor.

    Attributes:
        deadline: One shared value, the `time.monotonic` at which the latest call times out.
    """

    limit_seconds: float
    pipe: Channel
    deadline: Any


class CallRunner:
    """Makes a series of calls on the main thread, which also imported the user's module and so owns its connections."""

    def __init__(self, supervision: Supervision, journal: Journal) -> None:
        self.limit_seconds, self._pipe, self._deadline = supervision
        self._journal = journal
        # A Call may record its result early, so that a crash in its last steps cannot undo it.
        self.record = journal.record
        self.stop = journal.stop
        self._now = monotonic()
        self._is_awaiting = False
        self._turns: Turns | None = None
        # The type of the last result that was not awaitable. Finding that out costs as much as a fast listener.
        self._plain_type: type = type(None)

    def run(self, code: Any, series: CallSeries) -> None:
        signal.signal(INTERRUPT_SIGNAL, self._interrupt)
        call, states, seconds = series.bind(code, self), self._journal.states, self._journal.seconds
        stop_at, at_least, last_start = series.stop_at, series.at_least, self._journal.stop_at
        self._now = monotonic()
        self._turns = turns = series.turns()
        if series.keyed is not None and series.keyed.are_independent:
            turns = None
        is_paced = series.try_start is not None and turns is None
        for number in series.numbers if turns is None else self._in_turns(series, turns):
            if is_paced and not self._await_start(series, number):
                break
            began = self._now
            if (began >= stop_at and number >= at_least) or began >= last_start[0]:
                break
            states[number] = RUNNING
            result = call(number)
            seconds[number] = self._now - began
            if type(result) is int:
                states[number] = result
            else:
                self.record(number, result)

    def stop_after(self, number: int) -> None:
        """Start no further call of this call's key, or of the whole series if it has no keys."""
        self.stop() if self._turns is None else self._turns.drop_key(number)

    def invoke(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a user's function under the time limit, and await its result if necessary.

        Raises:
            CallTimeout: If the function ended after the limit, even if it caught the interruption and returned a value.
        """
        shared, deadline = self._deadline, monotonic() + self.limit_seconds
        try:
            try:
                shared[0] = deadline
                result = function(*arguments)
                if type(result) is self._plain_type:
                    return result
                return self._await(result, deadline)
            finally:
                shared[0] = math.inf
        finally:
            now = self._now = monotonic()
            if now >= deadline:
                shared[0] = math.inf  # the signal may have interrupted the assignment above
                # The supervisor may be about to send its signal. Waiting for it keeps that from hitting the next call.
                self._pipe.send((Reply.OVERRAN, None, has_programs()))
                self._pipe.recv()
                raise CallTimeout

    def noting_starts(self, call: Call) -> Call:
        """Wrap a Call, so that the journal has its start times even if it ends the process."""
        start_ms = self._journal.start_ms

        def noted(number: int) -> Any:
            start_ms[number] = system_time_ms()
            return call(number)

        return noted

    def notify(self, hook_method: Callable[[Any], Any] | None, context: Any) -> None:
        """Invoke a hook's method if there is one, ignoring its exceptions as RocketMQ does."""
        if hook_method is not None:
            with suppress(BaseException):
                self.invoke(hook_method, context)

    def _in_turns(self, series: CallSeries, turns: Turns) -> Iterator[int]:
        while True:
            now = self._now = monotonic()
            number, seconds = turns.start(now)
            if number is not None:
                turns.end(number)  # no other call can start meanwhile
                yield number
            elif seconds == math.inf or now >= min(series.stop_at, self._journal.stop_at[0]):
                return
            else:
                sleep(min(seconds, STOP_CHECK_SECONDS))

    def _await_start(self, series: CallSeries, number: int) -> bool:
        """Wait until the rate admits a call, outside its time limit. Return False if the series ends first."""
        assert series.try_start is not None
        while True:
            now = self._now = monotonic()
            if (now >= series.stop_at and number >= series.at_least) or now >= self._journal.stop_at[0]:
                return False
            if not (seconds := series.try_start(number)):
                return True
            sleep(min(seconds, STOP_CHECK_SECONDS))

    def _await(self, result: Any, deadline: float) -> Any:
        if not isawaitable(result):
            self._plain_type = type(result)
            return result
        self._is_awaiting = True
        try:
            return awaited(result, finite(deadline))
        finally:
            self._is_awaiting = False

    def _interrupt(self, *_: object) -> None:
        # A coroutine is cancelled instead, because an exception at an arbitrary point could corrupt the event loop.
        if monotonic() >= self._deadline[0] and not self._is_awaiting:
            raise CallTimeout


def finite(seconds: float) -> float | None:
    """Return a time limit as asyncio takes it."""
    return None if seconds == math.inf else seconds
