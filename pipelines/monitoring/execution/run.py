"""Open the store, keep the clock and commit for a job. Shared by the CLI and the Python API."""

import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.execution.settings import shrink_batches
from commitlake.pipelines.storage.rocketmq.times import FIRST_MS, LAST_MS
from commitlake.pipelines.storage.store.cache import StoreCache
from commitlake.pipelines.storage.store.commit import CommitResult, commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import parse_time, system_time_ms


@dataclass
class BaseRun(ABC):
    """One run of the command named `job`, whose store uses `cache`. `JobContext` documents the other members."""

    job: str
    store_uri: str
    fixed_now_ms: int | None = None
    run_id: str = field(default_factory=lambda: uuid.uuid4().hex, kw_only=True)
    wrote: bool = field(default=False, kw_only=True)
    cache: StoreCache = field(default_factory=StoreCache, kw_only=True)
    _store: StoreTables | None = field(default=None, init=False)
    _warned: set[str] = field(default_factory=set, init=False)

    @property
    @abstractmethod
    def spark(self) -> SparkSession: ...

    @property
    def store(self) -> StoreTables:
        if self._store is None:
            self._store = StoreTables.open(self.spark, self.store_uri)
            self._store.cache = self.cache
            self._fit_batches(self._store)
        return self._store

    @store.setter
    def store(self, store: StoreTables) -> None:
        self._store = store
        self._fit_batches(store)

    def _fit_batches(self, store: StoreTables) -> None:
        # `validate` must open stores whose settings are invalid or damaged. Other jobs fail when they first read them.
        with suppress(Exception):
            shrink_batches(self.spark, store.settings["maxMessageSize"])

    @property
    def now_ms(self) -> int:
        return system_time_ms() if self.fixed_now_ms is None else self.fixed_now_ms

    def fix_clock(self, name: str, value: int | str) -> None:
        """Fix the clock at the time given as argument `name`. Raises BadInput outside the years 1970 to 9999."""
        # Only mqadmin's format needs the store's time zone, and the store may not exist yet.
        is_local = "#" in str(value) and self.store_uri and StoreTables(self.spark, self.store_uri).exists()
        zone = self.store.settings["timeZone"] if is_local else "UTC"
        now_ms = parse_time(value, name=name, now_ms=system_time_ms(), zone=zone)
        if not FIRST_MS <= now_ms <= LAST_MS:
            raise BadInput(
                f"{name} is {value}; expected epoch milliseconds of the years 1970 to 9999, such as {system_time_ms()}.",
                code="INVALID_TIME",
            )
        self.fixed_now_ms = now_ms

    def commit[ResultT: Mapping[str, Any]](
        self, planner: Callable[[Snapshot], Plan[ResultT]]
    ) -> CommitResult[ResultT]:
        committed = commit(self.store, planner)
        self.wrote = self.wrote or committed.wrote
        return committed

    @abstractmethod
    def info(self, text: str) -> None: ...

    @abstractmethod
    def warn(self, text: str) -> None: ...

    def warn_once(self, text: str, key: str | None = None) -> None:
        if (key or text) not in self._warned:
            self._warned.add(key or text)
            self.warn(text)

    def progress(
        self, what: str, total: int | None, unit: str = "rows"
    ) -> AbstractContextManager[Callable[[int], None]]:
        return nullcontext(lambda _: None)

    def forget_interruptions(self) -> None:  # noqa: B027
        """Continue normally after a Ctrl-C that has interrupted no work."""

    def is_interruption(self, failure: BaseException) -> bool:
        return isinstance(failure, KeyboardInterrupt)
