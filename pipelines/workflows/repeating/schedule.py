"""Start rounds at a fixed interval, until a time limit, a signal or another thread stops them."""

import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from commitlake.pipelines.monitoring.execution.run import BaseRun

# A signal handler must not take locks, so `stop` only sets a flag, which is polled.
_POLL_SECONDS = 0.1
# Between rounds, `is_urgent` is called this often.
WATCH_SECONDS = 2.0


class Schedule:
    """The times of a job's rounds. Any thread may call `stop` and `wake`.

    Attributes:
        every: The interval in seconds. None for a single round.
        duration_seconds: No round starts after this many seconds. None for no limit.
        stopped_at: The `time.monotonic` of the first `stop`, or infinity.
        is_urgent: Returns True if the next round should not wait for its interval. The thread of the rounds calls it.
    """

    def __init__(self, every: float | None, duration_seconds: float | None = None) -> None:
        self.every = every
        self.duration_seconds = duration_seconds
        self.stopped_at = math.inf
        self.is_urgent: Callable[[], bool] = lambda: False
        self._woken, self._began = threading.Event(), time.monotonic()
        self._watched_at = self._began

    def stop(self) -> None:
        """Start no further round."""
        self.stopped_at = min(self.stopped_at, time.monotonic())

    @property
    def is_stopped(self) -> bool:
        return self.stopped_at < math.inf

    def wake(self) -> None:
        """Start the next round as soon as the current one has ended."""
        self._woken.set()

    @property
    def has_next_round(self) -> bool:
        """Whether another round will start after the current interval."""
        if self.every is None or self.is_stopped:
            return False
        next_start = self.interval_start() + self.every - self._began
        return self.duration_seconds is None or next_start < self.duration_seconds

    def interval_start(self) -> float:
        """Return when the current interval began, on the monotonic clock."""
        now = time.monotonic()
        return self._began if self.every is None else now - (now - self._began) % self.every

    def interval_number(self) -> int:
        """Return how many intervals have ended."""
        return 0 if self.every is None else int((time.monotonic() - self._began) / self.every)

    @contextmanager
    def stopping_on_sigterm(self, run: BaseRun) -> Iterator[None]:
        """Within the block, SIGTERM calls `stop` instead of ending the process. Only a repeating main thread is affected."""
        if self.every is None or threading.current_thread() is not threading.main_thread():
            yield
            return
        received = []

        def stop(number: int, _: object) -> None:
            received.append(number)
            self.stop()

        before = signal.signal(signal.SIGTERM, stop)
        try:
            yield
        finally:
            signal.signal(signal.SIGTERM, before)
        if received:
            run.info("stopped by SIGTERM")

    def repeat(
        self, run: BaseRun, step: Callable[[], None], is_idle: Callable[[], bool] = lambda: True
    ) -> None:
        """Call `step` immediately, and then at each interval. Rounds that are missed during a long step are skipped.

        Ctrl-C stops the loop cleanly between steps, and interrupts a running step.

        Args:
            is_idle: Returns False while work of earlier steps continues on other threads, which Ctrl-C then interrupts.
        """
        began = self._began = time.monotonic()
        while True:
            self._woken.clear()
            step()
            if self.every is None:
                return
            since = time.monotonic() - began
            due = since if self._woken.is_set() else since + self.every - since % self.every
            if self.duration_seconds is not None and due >= self.duration_seconds:
                return
            try:
                self._watched_at = time.monotonic()
                while not self.is_stopped and (left := began + due - time.monotonic()) > 0:
                    if self._woken.wait(min(left, _POLL_SECONDS)) or self._finds_urgent_work():
                        break
            except BaseException as failure:
                if not run.is_interruption(failure) or not is_idle():
                    raise
                run.forget_interruptions()
                run.info("stopped by Ctrl-C")
                self.stop()
            if self.is_stopped:
                return

    def _finds_urgent_work(self) -> bool:
        if time.monotonic() - self._watched_at < WATCH_SECONDS:
            return False
        self._watched_at = time.monotonic()
        return self.is_urgent()
