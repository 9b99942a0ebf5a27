"""The context in which an operation runs. The CLI and the Python API each implement it."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from typing import Any, Protocol

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.commit import CommitResult
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import format_time, parse_time


class JobContext(Protocol):
    """The store, clock and progress reporter of one job run.

    Attributes:
        store_uri: Location of the store, which may not exist yet.
        run_id: Unique id of this run.
        wrote: Whether the run has committed anything.
        fixed_now_ms: The clock if the caller fixed it; None for the system clock.
    """

    store_uri: str
    run_id: str
    wrote: bool
    fixed_now_ms: int | None

    @property
    def spark(self) -> SparkSession:
        """A session with the settings that the engine requires. Operations may change its settings."""

    @property
    def store(self) -> StoreTables:
        """The store, opened on first use. Raises BadInput if it does not exist."""

    @store.setter
    def store(self, store: StoreTables) -> None:
        """Redirect the rest of the run to another store, such as the master of a replica."""

    @property
    def now_ms(self) -> int:
        """The current time in epoch milliseconds. Read it for each plan, because other jobs append meanwhile."""

    def commit[ResultT: Mapping[str, Any]](
        self, planner: Callable[[Snapshot], Plan[ResultT]]
    ) -> CommitResult[ResultT]:
        """Call `planner` on a new snapshot and commit the writes it returns. Repeat if another writer conflicts."""

    def info(self, text: str) -> None:
        """Report progress."""

    def warn(self, text: str) -> None:
        """Report a risk or a loss, even if progress output is off."""

    def warn_once(self, text: str, key: str | None = None) -> None:
        """Warn, unless an earlier round of this run has given the same warning, or one with the same `key`."""

    def progress(
        self, what: str, total: int | None, unit: str = "rows"
    ) -> AbstractContextManager[Callable[[int], None]]:
        """Track `total` units of work (None if unknown). Yields a callback that takes newly completed units."""

    def is_interruption(self, failure: BaseException) -> bool:
        """Return whether Ctrl-C caused the failure."""


def resolve_time(
    context: JobContext, name: str, value: int | str | datetime | None, store: StoreTables | None = None
) -> int | None:
    """Convert a time argument to epoch milliseconds in the store's time zone, and log the result. See `parse_time`."""
    if value is None:
        return None
    time_ms = parse_time(
        value, name=name, now_ms=context.now_ms, zone=(store or context.store).settings["timeZone"]
    )
    context.info(f"{name} is {format_time(time_ms)} ({time_ms})")
    return time_ms
