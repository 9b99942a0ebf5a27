"""Run the steps of a round concurrently. In a repeating run, a slow one continues during the next rounds.

A step returns a result, which the thread of the rounds applies. It may also change an object that is its own while it runs,
such as a group's consumer.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.threads import SCHEDULER_POOL, spark_thread_pool, table_threads
from commitlake.pipelines.workflows.backoff import Backoff, Failure

# Once all its steps have started, a round waits for them this long, or half as long as it has run if that is more.
PATIENCE_SECONDS = 3.0
_POLL_SECONDS = 0.1


@dataclass(frozen=True)
class _Started[T]:
    future: Future[T | Failure]
    apply: Callable[[T], None] | None
    is_last: bool


class Steps:
    """Runs named steps on a thread pool, each under the `backoff`. Only one thread may call its methods.

    Args:
        threads: The size of the pool. By default, it suits the tables of a lake.

    Attributes:
        overlaps_rounds: Whether `collect` may return while steps are running.
    """

    def __init__(self, spark: SparkSession, backoff: Backoff, threads: int | None = None) -> None:
        self._spark, self.backoff, self.overlaps_rounds = spark, backoff, False
        # One more thread than tables, for the maintenance or a slow table.
        self._threads = threads or table_threads(spark) + 1
        self._pool: ThreadPoolExecutor | None = None
        self._started: dict[str, _Started[Any]] = {}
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
            with spark_thread_pool(self._spark, self._threads) as self._pool:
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
        return all(each.done() and each.exception() is None for each in self._futures())

    def start[T](
        self,
        name: str,
        step: Callable[[], T],
        apply: Callable[[T], None] | None = None,
        *,
        is_last: bool = False,
    ) -> None:
        """Start a step that `can_start`. If it succeeds, `collect` calls `apply` with its result, on the caller's thread.

        Args:
            is_last: The step cleans up. It may start during a pause, and its success does not clear an earlier failure.
        """
        assert self.can_start(name) or (is_last and name not in self._started), name
        self._since = self._since if self._new else time.monotonic()
        future = self._submit(name, step)
        self._started[name] = _Started(future, apply, is_last)
        self._new.append(future)

    def when_ended(self, name: str, notify: Callable[[], None]) -> None:
        """Call `notify`, on any thread, as soon as a started step can be collected."""
        self._started[name].future.add_done_callback(lambda _: notify())

    def run[T](self, steps: Mapping[str, Callable[[], T]]) -> dict[str, T]:
        """Run steps to their end, and return their results. Those that fail or are paused are left out."""
        futures = {name: self._submit(name, step) for name, step in steps.items() if self.can_start(name)}
        results: dict[str, T] = {}
        for name, future in futures.items():
            outcome = future.result()
            self.backoff.record(name, outcome)
            if not isinstance(outcome, Failure):
                results[name] = outcome
        return results

    def collect(self) -> None:
        """Wait for the steps just started, and apply the results of all steps that have ended."""
        new, self._new = self._new, []
        if not self.overlaps_rounds:
            wait(self._futures(), return_when=FIRST_EXCEPTION)
        elif new:
            while not (new[-1].running() or new[-1].done()):  # they start in order
                wait([each for each in new if not each.done()], _POLL_SECONDS, FIRST_COMPLETED)
            wait(new, max(PATIENCE_SECONDS, (time.monotonic() - self._since) / 2), FIRST_EXCEPTION)
        self.collect_ended()

    def collect_first(self) -> None:
        """Wait until any step has ended, and apply the results of those that have."""
        wait(self._futures(), return_when=FIRST_COMPLETED)
        self.collect_ended()

    def collect_ended(self) -> None:
        """Like `collect`, without waiting."""
        self._new = [each for each in self._new if not each.done()]
        for name in [name for name, each in self._started.items() if each.future.done()]:
            step = self._started.pop(name)
            outcome = step.future.result()
            if isinstance(outcome, Failure) or not step.is_last:
                self.backoff.record(name, outcome)
            if step.apply is not None and not isinstance(outcome, Failure):
                step.apply(outcome)

    def _futures(self) -> list[Future[Any]]:
        return [each.future for each in self._started.values()]

    def _submit[T](self, name: str, step: Callable[[], T]) -> Future[T | Failure]:
        spark, guarded, has_own_pool = self._spark, self.backoff.guard(name, step), self.overlaps_rounds

        def attempt() -> T | Failure:
            if has_own_pool:
                # With the fair scheduler, the tasks of other steps then need not queue behind those of a large job.
                spark.sparkContext.setLocalProperty(SCHEDULER_POOL, threading.current_thread().name)
            return guarded()

        assert self._pool is not None, "called inside `running`"
        return self._pool.submit(attempt)
