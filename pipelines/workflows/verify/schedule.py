"""The step of `sync` that compares the table whose turn it is. The feed's state says which, so a restart repeats none."""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.monitoring.execution.run import system_time_ms
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.choice import tables_to_load
from commitlake.pipelines.workflows.verify.comparison import Comparer
from commitlake.pipelines.workflows.verify.operation import (
    Compared,
    has_several_servers,
    open_feeds,
    record_all,
)
from commitlake.pipelines.workflows.verify.verdicts import due_tables
from commitlake.pipelines.workflows.verify.waiting import DEFAULT_WAIT_SECONDS, POLL_SECONDS, FeedWatch


@dataclass(frozen=True)
class Verified:
    """The result of the step: a table of the feed at `uri`, and its comparison."""

    uri: str
    name: TableName
    compared: Compared


def parse_period(hours: float | None, sources: Sequence[MysqlSource]) -> int | None:
    """Check the option, and return it in milliseconds."""
    if hours is None:
        return None
    if not (isinstance(hours, int | float) and 0 < hours < math.inf):
        raise BadInput(
            f"--verify-every is {hours!r}; expected a number of hours above 0.", code="INVALID_OPTION"
        )
    if not sources:
        raise BadInput("--verify-every needs --snapshot, which names the database.", code="MISSING_OPTION")
    return math.ceil(hours * 3_600_000)


class _EndedError(Exception):
    """The run is ending, so the comparison is dropped."""


@dataclass(frozen=True)
class Verifier:
    """Compares the tables of the lake at `uri`, each once per period. Any thread may use it.

    Attributes:
        ending: Set it to drop a running comparison, and start no other.
    """

    context: JobContext
    uri: str
    sources: Sequence[MysqlSource]
    connections: int
    period_ms: int
    ending: threading.Event = field(default_factory=threading.Event)

    def compare_next(
        self, now_ms: int, round_seconds: float, advance: Callable[[], None] = lambda: None
    ) -> Verified | None:
        """Compare the table that has been due longest, if there is one.

        Args:
            round_seconds: The interval at which the feed advances.
            advance: Called during a wait. It must advance the feed, unless another thread does.
        """

        def check() -> None:
            if self.ending.is_set():
                raise _EndedError

        def pause() -> None:
            self.ending.wait(POLL_SECONDS)
            check()
            advance()

        if self.ending.is_set() or (due := min(self._due(now_ms - self.period_ms), default=None)) is None:
            return None
        _, uri, name = due
        source = next(each for each in self.sources if each.database == name[0])
        # A queue counts as idle after a quarter of the patience, which must span two rounds.
        watch = FeedWatch(self.context, uri, name[0], max(DEFAULT_WAIT_SECONDS, 8 * round_seconds), pause)
        began_ms = system_time_ms()
        try:
            verdict = Comparer(self.context, uri, source, self.connections, watch, check).compare(name)
        except _EndedError:
            return None
        return Verified(uri, name, Compared(verdict, began_ms))

    def compare_all(self, advance: Callable[[], None]) -> bool:
        """Compare and record the tables that are due now. Return whether any differs."""
        now_ms, statuses = system_time_ms(), set()
        while (done := self.compare_next(now_ms, 0, advance)) is not None:
            self.record(done)
            statuses.add(done.compared.verdict.status)
        return "differs" in statuses

    def record(self, done: Verified) -> None:
        """Store a result and report it."""
        (verdict,) = record_all(self.context, done.uri, {done.name: done.compared}, self.period_ms)
        if verdict.status == "proved":
            caveat = ", but is still inexact; `commitlake tables` says why" if verdict.reported else ""
            self.context.info(f"{verdict.table}: proved to equal MySQL{caveat}")
        elif verdict.status == "differs":
            self.context.warn(f"Table {verdict.table} differs from MySQL. {verdict.reported}")
        else:
            self.context.warn(f"{verdict.table} is not proved to equal MySQL. {' '.join(verdict.doubts)}")

    def _due(self, before_ms: int) -> Iterator[tuple[int, str, TableName]]:
        """Leave out the tables that are about to be loaded."""
        for uri, feed in open_feeds(self.context, self.uri).items():
            state, definition = FeedState.of(feed), feed.definition
            if definition is None or has_several_servers(feed) or not feed.belongs_to(self.context.store.uri):
                continue
            due = due_tables(state, definition, [each.database for each in self.sources], before_ms)
            is_loaded = not TRAITS[definition.changes].sends_snapshots
            waiting = tables_to_load(state, definition, due, None) if is_loaded else ()
            yield from ((last_ms, uri, name) for name, last_ms in due.items() if name not in waiting)
