"""The step of `sync` that compares the table whose turn it is.

The tables are those of MySQL's own list and of the feeds. A feed stores when each was compared, so a restart repeats none.
"""

import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows.backoff import MAX_PAUSE_SECONDS
from commitlake.pipelines.workflows.mysql.catalog import describe, garbled_label_column, list_tables
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected
from commitlake.pipelines.workflows.snapshots.choice import tables_to_load
from commitlake.pipelines.workflows.snapshots.watching import RECHECK_SECONDS
from commitlake.pipelines.workflows.verify.comparison import Comparer, EndedError
from commitlake.pipelines.workflows.verify.operation import (
    Compared,
    open_feeds,
    record_all,
    tables_by_feed,
)
from commitlake.pipelines.workflows.verify.structures import has_several_servers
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


@dataclass(frozen=True)
class _Listing:
    """MySQL's list of a database's tables.

    Attributes:
        expires_at: When to ask again, on the monotonic clock.
        unloadable: The tables that need a load, but cannot have one.
        error: Why there is no list.
    """

    expires_at: float
    tables: Sequence[TableName] = ()
    unloadable: Collection[TableName] = ()
    error: StoreError | None = None


@dataclass(frozen=True)
class Verifier:
    """Compares the tables of the lake at `uri`, each once per period. One thread at a time may use it.

    Attributes:
        ending: Set it to drop a running comparison, and start no other.
    """

    context: JobContext
    uri: str
    sources: Sequence[MysqlSource]
    connections: int
    period_ms: int
    ending: threading.Event = field(default_factory=threading.Event)
    # By the database's name in its URL.
    _listings: dict[str, _Listing] = field(default_factory=dict)
    # By its name in MySQL, each feed's tables of a database.
    _scheduled: dict[str, Mapping[str, Sequence[TableName]]] = field(default_factory=dict)

    def compare_next(
        self, now_ms: int, round_seconds: float, advance: Callable[[], None] = lambda: None
    ) -> Verified | None:
        """Compare the table that has been due longest, if there is one.

        Args:
            round_seconds: The interval at which the feed advances.
            advance: Called during a wait. It must advance the feed, unless another thread does.

        Raises:
            StoreError: If a database cannot be read, and no table of the others is due.
        """

        def check() -> None:
            if self.ending.is_set():
                raise EndedError

        def pause() -> None:
            self.ending.wait(POLL_SECONDS)
            check()
            advance()

        while not self.ending.is_set():
            if (due := min(self._due(now_ms - self.period_ms), default=None)) is None:
                if error := next((each.error for each in self._listings.values() if each.error), None):
                    raise error
                break
            _, uri, name, index = due
            # A queue counts as idle after a quarter of the patience, which must span two rounds.
            watch = FeedWatch(self.context, uri, max(DEFAULT_WAIT_SECONDS, 8 * round_seconds), pause)
            comparer = Comparer(self.context, uri, self.sources[index], self.connections, watch, check)
            try:
                return Verified(uri, name, Compared.by(comparer, name))
            except EndedError:
                break
            except StoreError as error:
                self._listings[comparer.source.database] = _failed(error)
        return None

    def compare_all(self, advance: Callable[[], None]) -> bool:
        """Compare and record the tables that are due now. Return whether any differs."""
        now_ms, statuses = system_time_ms(), set()
        while (done := self.compare_next(now_ms, 0, advance)) is not None:
            self.record(done)
            statuses.add(done.compared.verdict.status)
        return "differs" in statuses

    def record(self, done: Verified) -> None:
        """Store a result and report it."""

        def note_period(state: FeedState, _: Offset) -> None:
            state.periods_ms[done.name] = self.period_ms
            if done.name in state.tables and state.tables[done.name].is_written:
                state.absent_ms.pop(done.name, None)
            else:
                state.absent_ms[done.name] = done.compared.began_ms
            for database, by_feed in self._scheduled.items():
                forget_periods(state, database, by_feed.get(done.uri, ()))

        (verdict,) = record_all(self.context, done.uri, {done.name: done.compared}, note_period)
        if verdict.status == "proved":
            caveat = ", but is still inexact; `commitlake tables` says why" if verdict.reported else ""
            self.context.info(f"{verdict.table}: proved to equal MySQL{caveat}")
        elif verdict.status == "differs":
            reported = verdict.reported or f"`verify` has found {verdict.differences}."
            self.context.warn(f"Table {verdict.table} differs from MySQL. {reported}")
        else:
            self.context.warn(f"{verdict.table} is not proved to equal MySQL. {' '.join(verdict.doubts)}")

    def _due(self, before_ms: int) -> Iterator[tuple[int, str, TableName, int]]:
        """Yield the last time, feed, name and source's index of each due table, unless it is about to be loaded."""
        found = open_feeds(self.context, self.uri).items()
        feeds = {uri: feed for uri, feed in found if feed.belongs_to(self.context.store.uri)}
        for index, source in enumerate(self.sources if feeds else ()):
            if (listing := self._listing(source, feeds)).error:
                continue
            database = listing.tables[0][0] if listing.tables else source.database
            self._scheduled[database] = chosen = tables_by_feed(feeds, listing.tables, database)
            for uri, names in chosen.items():
                due = due_tables(FeedState.of(feeds[uri]), names, before_ms)
                waiting = {*_awaiting_loads(feeds[uri], due.keys() & listing.tables)} - {*listing.unloadable}
                yield from (
                    (last_ms, uri, name, index) for name, last_ms in due.items() if name not in waiting
                )

    def _listing(self, source: MysqlSource, feeds: Mapping[str, Target]) -> _Listing:
        known = self._listings.get(source.database)
        if known is None or time.monotonic() > known.expires_at:
            try:
                with connected(self.context.spark, source) as (connection, _):
                    tables = [*list_tables(connection, source)]
                    waiting = {name for feed in feeds.values() for name in _awaiting_loads(feed, tables)}
                    unloadable = {name for name in waiting if not _can_load(connection, name)}
                known = _Listing(time.monotonic() + RECHECK_SECONDS, tables, unloadable)
            except StoreError as error:
                known = _failed(error)
            self._listings[source.database] = known
        return known


def forget_periods(state: FeedState, database: str, scheduled: Collection[TableName]) -> None:
    """End the alerts for a database's tables that only MySQL had, and that are now dropped or in another feed."""
    for name in state.periods_ms.keys() - state.tables.keys() - {*scheduled}:
        if name[0] == database:
            del state.periods_ms[name]
            state.absent_ms.pop(name, None)


def _failed(error: StoreError) -> _Listing:
    return _Listing(time.monotonic() + MAX_PAUSE_SECONDS, error=error)


def _awaiting_loads(feed: Target, names: Collection[TableName]) -> list[TableName]:
    if (
        feed.definition is None
        or TRAITS[feed.definition.changes].sends_snapshots
        or has_several_servers(feed)
    ):
        return []
    return tables_to_load(FeedState.of(feed), feed.definition, names, None)


def _can_load(connection: JdbcConnection, name: TableName) -> bool:
    """A table that is refused for any other reason has rows from Canal, and is therefore reported."""
    try:
        table = describe(connection, name)
        return table is not None and bool(table.key) and garbled_label_column(connection, table) is None
    except Py4JJavaError:  # its verdict gets that error, instead of the whole database
        return False
