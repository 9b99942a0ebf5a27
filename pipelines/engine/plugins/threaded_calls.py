"""Make calls to user code in threads. The main thread runs the event loop, which all their coroutines share.

Several series can be under way, so that free threads take the calls of a later one while a call is slow. Only the end of
its process can stop a thread. After a call has timed out, no further calls therefore start, and the running ones finish.
"""

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from time import monotonic, sleep
from typing import Any

from commitlake.pipelines.engine.plugins import call_runner
from commitlake.pipelines.engine.plugins.awaiting import ThreadLoop
from commitlake.pipelines.engine.plugins.call_runner import (
    STOP_CHECK_SECONDS,
    Call,
    CallFailure,
    CallRunner,
    CallSeries,
    CallTimeout,
    Reply,
    Supervision,
    finite,
)
from commitlake.pipelines.engine.plugins.journal import RUNNING, Journal
from commitlake.pipelines.engine.plugins.process_groups import has_programs
from commitlake.pipelines.engine.plugins.turns import Turns

# A series with its id and its journal.
Request = tuple[int, CallSeries, Journal]
_CHECK_SECONDS = 0.1


class CallThreads:
    """The threads of a process. They last from series to series, and with them the connections in a `threading.local`."""

    def __init__(self, count: int) -> None:
        self.count = count
        # A ThreadPoolExecutor hangs if gevent has patched its queue but not its threads.
        self._waiting: deque[tuple[Future[None], Callable[[], None]]] = deque()
        self._signals = threading.Semaphore(0)
        self._threads: list[threading.Thread] = []
        self._unfinished: set[Future[None]] = set()

    def submit(self, work: Callable[[], None]) -> Future[None]:
        """Run a function in the next free thread. A thread is started only if all others are busy."""
        future: Future[None] = Future()
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        self._waiting.append((future, work))
        self._signals.release()
        if len(self._threads) < min(self.count, len(self._unfinished)):
            name = f"consume_{len(self._threads)}"
            self._threads.append(threading.Thread(target=self._work, name=name))
            self._threads[-1].start()
        return future

    def close(self) -> None:
        """Let the threads end once they are idle."""
        self._signals.release(self.count)

    def _work(self) -> None:
        while self._signals.acquire():
            try:
                future, work = self._waiting.popleft()
            except IndexError:
                return
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as failure:
                    future.set_exception(failure)
            del future, work  # they refer to the code, which may be unloaded

    def run(
        self,
        code: Any,
        supervision: Supervision,
        first: Request,
        receive: Callable[[], Request],
        reply: Callable[[Reply, int | None], None],
    ) -> None:
        """Make the calls of a series, and of those that arrive before it ends. Each is answered as soon as it ends."""
        loop, changed, active = ThreadLoop.current().loop, asyncio.Event(), list[_ThreadedRunner]()
        is_retiring = False

        def start(request: Request) -> None:
            runner = _ThreadedRunner(supervision, *request)
            active.append(runner)
            if is_retiring:
                runner.close()
            for future in runner.start(code, self):
                future.add_done_callback(lambda _: loop.call_soon_threadsafe(changed.set))

        async def watch() -> None:
            # If a call holds the GIL or blocks the event loop, this cannot run. The supervisor then ends the process
            # without blaming any call, because that one call has held up all others.
            nonlocal is_retiring
            while True:
                changed.clear()
                while supervision.pipe.poll():
                    start(receive())
                for runner in active:
                    runner.check()
                if not is_retiring and any(runner.abandoned for runner in active):
                    is_retiring = True
                    reply(Reply.RETIRING, None)
                    for runner in active:
                        runner.close()
                ended = [runner for runner in active if runner.has_ended()]
                if is_last := len(ended) == len(active):
                    supervision.deadline[0] = math.inf
                for runner in (each for each in ended if not each.abandoned):
                    active.remove(runner)
                    reply(Reply.DONE, runner.series_id)
                if is_last:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(_CHECK_SECONDS):
                        await changed.wait()

        start(first)
        loop.add_reader(supervision.pipe.fileno(), changed.set)
        try:
            loop.run_until_complete(watch())
        finally:
            loop.remove_reader(supervision.pipe.fileno())
        if is_retiring:
            reply(Reply.STUCK, None)


class _ThreadedRunner(CallRunner):
    """Makes the calls of one series.

    Attributes:
        abandoned: The number of threads that are stuck in a call.
    """

    def __init__(
        self, supervision: Supervision, series_id: int, series: CallSeries, journal: Journal
    ) -> None:
        super().__init__(supervision, journal)
        self.series_id, self.abandoned = series_id, 0
        self._series = series
        self._main = ThreadLoop.current()
        self._thread = threading.local()
        lanes = dict[int, deque[int]]()
        self._turns = series.turns()
        for number in series.numbers if self._turns is None else ():
            lanes.setdefault(number if series.lanes is None else series.lanes[number], deque()).append(number)
        self._ready, self._unstarted = deque(lanes.values()), len(series.numbers)
        self._futures: list[Future[None]] = []
        # Once the supervisor hears that the series is closed, the journal must show every call that has started.
        self._starting, self._is_closed = threading.RLock(), False
        # The deadline and number of each running invocation. Whichever thread removes an entry decides its result.
        self._running: dict[tuple[float, int], bool] = {}

    def start(self, code: Any, threads: CallThreads) -> list[Future[None]]:
        call = self._series.bind(code, self)
        serve, most = partial(self._serve, call), len(self._ready)
        if self._turns is not None:
            serve, most = partial(self._serve_turns, call, self._turns), self._unstarted
        count = 0 if self._is_closed else min(self._series.threads, most)
        self._futures = [threads.submit(serve) for _ in range(count)]
        return self._futures

    def close(self) -> None:
        """Start no further call."""
        with self._starting:
            if not self._is_closed:
                self._is_closed = True
                self._pipe.send((Reply.CLOSED, self.series_id, None))

    def check(self) -> None:
        """Close the series if it is over, even if no thread is free to notice, and abandon the calls that are overdue."""
        now, series = monotonic(), self._series
        has_started_enough = len(series.numbers) - self._unstarted >= series.at_least
        if now >= self._journal.stop_at[0] or (now >= series.stop_at and has_started_enough):
            self.close()
        for future in self._futures if self._is_closed else ():
            future.cancel()  # only if it waits for a thread
        for deadline, number in self._running.copy():
            is_overdue = now >= deadline + call_runner.GRACE_SECONDS / 2
            if is_overdue and self._running.pop((deadline, number), False):
                self.abandoned += 1
                if self._journal.states[number] == RUNNING:
                    self._journal.seconds[number] = self.limit_seconds
                    self.record(number, CallFailure.timeout(self.limit_seconds))

    def has_ended(self) -> bool:
        """Return whether only abandoned calls are left. Raises the exception of a Call."""
        ended = [future for future in self._futures if future.done()]
        for future in ended:
            if not future.cancelled():
                future.result()
        return len(ended) + self.abandoned == len(self._futures)

    def invoke(self, function: Callable[..., Any], *arguments: Any) -> Any:
        deadline = self._deadline[0] = monotonic() + self.limit_seconds
        entry = deadline, self._thread.number
        self._running[entry] = True
        try:
            result = function(*arguments)
            if isawaitable(result):
                settling = self._main.settle(result, finite(deadline))
                return asyncio.run_coroutine_threadsafe(settling, self._main.loop).result().result()
            return result
        finally:
            is_late = monotonic() >= deadline
            if (is_late and has_programs()) or not self._running.pop(entry, False):
                threading.Event().wait()  # `check` reports the timeout, and the process is about to end
            if is_late:
                raise CallTimeout

    def _sleep_until(self, end: float) -> None:
        """Wait for the rate, without letting the supervisor take that for a call that hangs."""
        if not self._running:
            self._deadline[0] = monotonic() + self.limit_seconds
        sleep(max(end - monotonic(), 0))

    def _serve(self, call: Call) -> None:
        series, journal, ready = self._series, self._journal, self._ready
        try_start = series.try_start
        while True:
            with self._starting:
                if self._is_closed or not ready:
                    return
                number, began = ready[0][0], monotonic()
                if (began >= series.stop_at and number >= series.at_least) or began >= journal.stop_at[0]:
                    self.close()
                    return
                seconds = 0.0 if try_start is None else try_start(number)
                if not seconds:
                    lane = ready.popleft()
                    self._thread.number = lane.popleft()
                    journal.states[number] = RUNNING
                    self._unstarted -= 1
                    if not self._unstarted:
                        self.close()
            if seconds:
                self._sleep_until(began + min(seconds, STOP_CHECK_SECONDS))
                continue
            result = call(number)
            journal.seconds[number] = monotonic() - began
            self.record(number, result)
            if lane:
                ready.append(lane)

    def _serve_turns(self, call: Call, turns: Turns) -> None:
        series, journal = self._series, self._journal
        while True:
            with self._starting:
                began, is_forced = monotonic(), len(series.numbers) - self._unstarted < series.at_least
                is_over = (
                    self._is_closed
                    or began >= journal.stop_at[0]
                    or (began >= series.stop_at and not is_forced)
                )
                number, seconds = (None, math.inf) if is_over else turns.start(began)
                if seconds == math.inf:
                    self.close()
                    return
                if number is not None:
                    self._thread.number = number
                    journal.states[number] = RUNNING
                    self._unstarted -= 1
                    if not self._unstarted:
                        self.close()
            if number is None:
                self._sleep_until(began + min(seconds, STOP_CHECK_SECONDS))
                continue
            try:
                result = call(number)
            finally:
                turns.end(number)
            journal.seconds[number] = monotonic() - began
            self.record(number, result)
