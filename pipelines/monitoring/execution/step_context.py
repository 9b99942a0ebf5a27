"""The context of a step that runs concurrently with the other steps of its job."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from commitlake.pipelines.engine.runtime.query_size import assume_small_reads, operation_session
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.storage.store.commit import CommitResult, commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables


class StepContext:
    """A `JobContext` with the job's clock, output and cache, and its own session.

    An operation changes its session's settings to suit its data, so one step's backlog would otherwise slow down the others.

    Args:
        run_id: The step's own id, under which it holds locks.
        label: A prefix for its progress lines.
    """

    def __init__(self, job: JobContext, run_id: str, label: str = "") -> None:
        self._job, self._label, self.run_id, self.store_uri = job, label, run_id, job.store_uri
        opened = job.store  # first, because opening a store fits the session to its largest messages
        self.spark = operation_session(job.spark)
        self.store = StoreTables(self.spark, opened.uri)
        self.store.cache = opened.cache

    def begin(self) -> None:
        """Prepare the calling thread for a round's work, which is small until it reads something large."""
        make_active(self.spark)
        assume_small_reads(self.spark)

    @property
    def wrote(self) -> bool:
        return self._job.wrote

    @wrote.setter
    def wrote(self, value: bool) -> None:
        if value:
            self._job.wrote = True

    @property
    def fixed_now_ms(self) -> int | None:
        return self._job.fixed_now_ms

    @fixed_now_ms.setter
    def fixed_now_ms(self, value: int | None) -> None:
        self._job.fixed_now_ms = value

    @property
    def now_ms(self) -> int:
        return self._job.now_ms

    def commit[ResultT: Mapping[str, Any]](
        self, planner: Callable[[Snapshot], Plan[ResultT]]
    ) -> CommitResult[ResultT]:
        if self._job.is_interruption(Exception()):  # a Ctrl-C that py4j has swallowed
            raise KeyboardInterrupt
        committed = commit(self.store, planner)
        self.wrote = committed.wrote
        return committed

    def info(self, text: str) -> None:
        self._job.info(f"{self._label}{text}")

    def warn(self, text: str) -> None:
        self._job.warn(text)

    def warn_once(self, text: str, key: str | None = None) -> None:
        self._job.warn_once(text, key)

    def progress(
        self, what: str, total: int | None, unit: str = "rows"
    ) -> AbstractContextManager[Callable[[int], None]]:
        return nullcontext(lambda _: None)

    def is_interruption(self, failure: BaseException) -> bool:
        return self._job.is_interruption(failure)
