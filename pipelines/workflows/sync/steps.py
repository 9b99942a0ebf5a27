"""Run the steps of a round concurrently. In a repeating run, a slow one continues during the next rounds."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import Any, TypeVar

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.threads import SCHEDULER_POOL, spark_thread_pool, table_threads
from commitlake.pipelines.workflows.backoff import Backoff

T = TypeVar("T")

# Once all its steps have started, a round waits for them this long, or half as long as it has run if that is more.
PATIENCE_SECONDS = 3.0
_POLL_SECONDS = 0.1


class Steps:
    """Runs named steps on a thread pool, each under the `backoff`. Only one thread may call its methods.

    Attributes:
        overlaps_rounds: Whether `collect` may return while steps are running.
    """

    def __init__(self, spark: SparkSession, backoff: Backoff) -> None:
        self._spark, self.backoff, self.overlaps_rounds = spark, backoff, False
        self._pool: ThreadPoolExecutor | None = None
        self._started: dict[str, Future[Any]] = {}
        # The steps started since the last `collect`, and when the first of them was.
        self._new: list[Future[Any]] = []
        self._since = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Provide the threads. Reentrant. The outermost block waits for the steps, and cancels them if it fails."""
        if self._pool is not None:
            yield
            return
        try:
            # One more thread, for the maintenance or a slow table.
            with spark_thread_pool(self._spark, table_threads(self._spark) + 1) as self._pool:
                yield
        finally:
            self._pool, self._started, self._new = None, {}, []

    def can_start(self, name: str) -> bool:
        """Return whether a step is neither paused, nor started and not yet collected."""
        return name not in self._started and not self.backoff.is_paused(name)

    @property
    def uncollected(self) -> list[str]:
        return list(self._started)

    @property
    def is_idle(self) -> bool:
        """Whether every step that was started has ended without an interruption."""
        return all(each.done() and each.exception() is None for each in self._started.values())

    def start(self, name: str, step: Callable[[], object]) -> None:
        assert name not in self._started, name
        self._since = self._since if self._new else time.monotonic()
        self._started[name] = self._submit(name, step)
        self._new.append(self._started[name])

    def run(self, steps: Mapping[str, Callable[[], T]]) -> dict[str, T | None]:
        """Run steps to their end. One that fails or is paused has the result None."""
        futures = {name: self._submit(name, step) for name, step in steps.items()}
        return {name: future.result() for name, future in futures.items()}

    def collect(self) -> list[Any]:
        """Wait for the steps just started, and return the results other than None of all steps that have ended."""
        new, self._new = self._new, []
        if not self.overlaps_rounds:
            wait(self._started.values(), return_when=FIRST_EXCEPTION)
        elif new:
            while not (new[-1].running() or new[-1].done()):  # they start in order
                wait([each for each in new if not each.done()], _POLL_SECONDS, FIRST_COMPLETED)
            wait(new, max(PATIENCE_SECONDS, (time.monotonic() - self._since) / 2), FIRST_EXCEPTION)
        return self.ended()

    def ended(self) -> list[Any]:
        """Like `collect`, without waiting."""
        names = [name for name, future in self._started.items() if future.done()]
        return [result for name in names if (result := self._started.pop(name).result()) is not None]

    def _submit(self, name: str, step: Callable[[], T]) -> "Future[T | None]":
        def attempt() -> T | None:
            if self.overlaps_rounds:
                # With the fair scheduler, the tasks of other steps then need not queue behind those of a large job.
                self._spark.sparkContext.setLocalProperty(SCHEDULER_POOL, threading.current_thread().name)
            return self.backoff.attempt(name, step)

        assert self._pool is not None, "called inside `running`"
        return self._pool.submit(attempt)
