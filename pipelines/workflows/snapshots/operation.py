"""The step of `sync` that loads the tables which need a snapshot."""

import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import duration, listed, plural
from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.formats.loads import MARKERS_QUEUE
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState, Loaded, Problem
from commitlake.pipelines.lake.feeds.model.problems import problems_of
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset, SourceMs
from commitlake.pipelines.lake.feeds.writing.tables import stored_plan
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName, open_feed, table_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.messaging.consume.options import expect_number
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_make_topics, read_topics
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.mysql.catalog import describe, garbled_label_column, list_tables
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected, query_errors
from commitlake.pipelines.workflows.mysql.visibility import await_visibility
from commitlake.pipelines.workflows.snapshots.choice import (
    as_canal_sends_it,
    may_have_missed_a_statement,
    next_load_ms,
    tables_to_load,
    uncaptured_tables,
)
from commitlake.pipelines.workflows.snapshots.loading import Loader
from commitlake.schemas import ERASURES

DEFAULT_CONNECTIONS = 4
# Tables share a barrier for this long, which saves waiting for the database each time. The feed reads from there again.
_BARRIER_SECONDS = 30.0
# How often the tables are listed, and those that were refused are checked again.
_RECHECK_SECONDS = 600.0


@dataclass(frozen=True)
class SnapshotResult:
    """The number of tables whose rows were put into the log."""

    tables: int


def parse_sources(urls: str | Sequence[str], connections: int) -> list[MysqlSource]:
    """Check the options, without connecting."""
    expect_number("--snapshot-connections", connections, 1)
    found = [
        MysqlSource.parse(url, "--snapshot")
        for url in dict.fromkeys([urls] if isinstance(urls, str) else urls)
    ]
    if len({each.database for each in found}) < len(found):
        raise BadInput(
            "--snapshot names one database twice; expected one URL for each.", code="INVALID_OPTION"
        )
    return found


class Snapshots:
    """Loads tables for the Canal feed in the directory `uri`. `run` may be on another thread than the rounds.

    Attributes:
        is_repeating: Whether a table waits before it is loaded again.
        is_ending: Set it to start no further table.
    """

    def __init__(
        self, context: JobContext, uri: str, databases: Sequence[MysqlSource], connections: int
    ) -> None:
        self._context, self._uri, self._sources, self._connections = context, uri, databases, connections
        self._backoff, self.is_repeating, self.is_ending = Backoff(context), False, False
        self._turnstile, self._append_lock = threading.Lock(), threading.Lock()
        # By database, the last change of each table, and when they were listed. Canal announces later tables.
        self._listed: dict[str, tuple[dict[TableName, int], float]] = {}
        # The tables that cannot be loaded, when that was found, and their problems then. A new key adds a problem.
        self._refused: dict[TableName, tuple[float, Sequence[Problem]]] = {}
        # Each table's last load, until the feed shows that the table needs no other.
        self._unapplied: dict[TableName, Loaded] = {}
        # The feed's state shows all loads once it has reached this offset.
        self._settled_at = 0

    def expect_databases(self) -> None:
        """Raise StoreError unless each database can be read. It needs no store."""
        for source in filter(self._needs_listing, self._sources):
            self._list(source)

    def prepare(self) -> None:
        """Create the topic, before the first round. From then on, a table that awaits its snapshot is not `ok`.

        Raises:
            StoreError: If this is the store's first use of snapshots, and a database cannot be read.
        """
        if LOADS_TOPIC not in read_topics(self._context.store.snapshot()):
            self.expect_databases()
            queues = MARKERS_QUEUE + 1
            self._context.commit(lambda at: plan_make_topics(at, [TopicConfig(LOADS_TOPIC, queues, queues)]))
        self._settled_at = self._log_end()

    @contextmanager
    def appending(self) -> Iterator[None]:
        """Take turns at appending to the log. With a single lock, the thread that releases it would take it again."""
        with self._turnstile:
            self._append_lock.acquire()
        try:
            yield
        finally:
            self._append_lock.release()

    @property
    def errors(self) -> Mapping[str, StoreError]:
        """The last failure of each database and table that still needs a load."""
        return self._backoff.errors

    def run(self, lacks_canal_topic: bool) -> SnapshotResult | None:
        """Load the tables that need it, one after the other. If none does, it connects only once in _RECHECK_SECONDS."""
        if lacks_canal_topic:
            self._context.warn_once(
                "--snapshot waits for Canal's first message, because changes made before Canal starts would be missed. "
                "If Canal is running, change any row"
            )
        for source in filter(self._needs_listing, self._sources):
            self._backoff.attempt(_name_of(source), partial(self._list, source))
        if (feed := self._open_feed()) is None or feed.definition is None:
            return None
        state, loaded, needed = FeedState.of(feed), 0, set[str]()
        for source in self._sources:
            due = self._due(source, state, feed.definition)
            needed |= {*map(_name_of, due)}
            if due or self._needs_listing(source):
                needed.add(_name_of(source))
            if due := [name for name in due if not self._backoff.is_paused(_name_of(name))]:
                load_all = partial(self._load_all, source, due, state, feed.definition)
                loaded += self._backoff.attempt(_name_of(source), load_all) or 0
        self._backoff.keep_errors(needed)
        return SnapshotResult(loaded) if loaded else None

    def _open_feed(self) -> Target | None:
        """Return the feed if it can take loads, and has applied the earlier ones."""
        feed = open_feed(self._context.spark, self._uri)
        if feed is None or feed.definition is None:
            return None
        if any(not rule.startswith(f"{sources.DEFAULT}=") for rule in feed.definition.source):
            self._context.warn_once(
                f"no snapshot is loaded, because {self._uri} has tables of several servers (--source)"
            )
            return None
        is_ready = feed.position.offset >= self._settled_at and LOADS_TOPIC in feed.topics
        return feed if is_ready and not self.is_ending else None

    def _needs_listing(self, source: MysqlSource) -> bool:
        return source.database not in self._listed or _is_old(self._listed[source.database][1])

    def _list(self, source: MysqlSource) -> None:
        with connected(self._context.spark, source) as (connection, _):
            self._listed[source.database] = list_tables(connection, source), time.monotonic()

    def _due(self, source: MysqlSource, state: FeedState, definition: Definition) -> list[TableName]:
        if source.database not in self._listed:
            return []
        context, (changed_ms, listed_at) = self._context, self._listed[source.database]
        listed_ms = context.now_ms - round(1000 * (time.monotonic() - listed_at))
        for name in uncaptured_tables(state, definition, changed_ms, listed_ms):
            context.warn_once(
                f"{'.'.join(name)} has changed in MySQL since its snapshot, but Canal has sent nothing of it. Check "
                "canal.instance.filter.regex and --topic, or leave the table out with --tables"
            )
        databases = {source.database, *(name[0] for name in changed_ms)}  # MySQL may spell it in another case
        names = {*changed_ms, *(name for name in state.tables if name[0] in databases)}
        now_ms = context.now_ms if self.is_repeating else None
        due = tables_to_load(state, definition, names, now_ms)
        for name in names.intersection(self._unapplied).difference(due):
            del self._unapplied[name]
        return [name for name in due if self._may_try(name, _problems(state, definition, name), now_ms)]

    def _may_try(self, name: TableName, found: Sequence[Problem], now_ms: int | None) -> bool:
        refused_at, found_then = self._refused.get(name, (-math.inf, ()))
        if not _is_old(refused_at) and found == found_then:
            return False
        if (last := self._unapplied.get(name)) is None:
            return True
        self._context.warn_once(
            f"{'.'.join(name)} needs another snapshot, because a statement changed it during the last"
        )
        return now_ms is None or now_ms >= next_load_ms(last)

    def _load_all(
        self, source: MysqlSource, names: Sequence[TableName], state: FeedState, definition: Definition
    ) -> int:
        loaded, barrier, since = 0, 0, -math.inf
        with connected(self._context.spark, source) as (connection, secured):
            loader = Loader(self._context, connection, secured, self._connections, self.appending)
            for name in takewhile(lambda _: not self.is_ending, names):
                if time.monotonic() - since > _BARRIER_SECONDS:
                    barrier = self._log_end()
                    await_visibility(connection.rows)
                    since = time.monotonic()
                found = _problems(state, definition, name)
                loaded += bool(
                    self._backoff.attempt(_name_of(name), partial(self._load, loader, name, barrier, found))
                )
        return loaded

    def _load(self, loader: Loader, name: TableName, barrier: int, found: Sequence[Problem]) -> bool:
        """Return False if the table does not exist or is refused."""
        context, label = self._context, ".".join(name)
        if (whole := describe(loader.connection, name)) is None:
            self._refused[name] = time.monotonic(), found
            return False
        known = stored_plan(name, Target(context.spark, table_uri(self._uri, name)), LOG_START)
        table = as_canal_sends_it(whole, known.state)
        left_out = listed([each for each in whole.columns if each not in table.columns])
        refusal = None
        if not table.key:
            refusal = (
                "it has no primary key or NOT NULL UNIQUE key to match its rows with Canal's changes. Add one, "
                "or leave it out with --tables"
            )
        elif left_out and may_have_missed_a_statement(found, known.applied.position):
            refusal = (
                f"only Canal's next row of it can show whether Canal filters out {left_out}. Change any row"
            )
        elif (column := garbled_label_column(loader.connection, table)) is not None:
            refusal = f"MySQL's description of {column} garbles one of its labels"
        if refusal is not None:
            context.warn_once(
                f"{label} is not loaded, so it gets only Canal's changes and is inexact: {refusal}. It is checked again "
                f"within {duration(1000 * _RECHECK_SECONDS)}"
            )
            self._refused[name] = time.monotonic(), found
            return False
        if left_out:
            context.warn_once(f"the snapshot of {label} leaves out {left_out}, as Canal's messages do")
        context.info(f"{label}: reading a snapshot")
        with query_errors(loader.source):
            rows, self._settled_at = loader.load(table, whole, barrier)
        earlier = self._unapplied.get(name)
        self._unapplied[name] = Loaded(
            Offset(self._settled_at), SourceMs(context.now_ms), 0 if earlier is None else earlier.repeats + 1
        )
        context.info(f"{label}: stored a snapshot of {plural(rows, 'row')}")
        if rows and not context.store.snapshot().is_empty(ERASURES):
            context.warn(
                f"the snapshot of {label} has every row that MySQL has, including those of people whom you erased from the "
                "store but not from the database. If there may be any, run that `erase` again"
            )
        return True

    def _log_end(self) -> int:
        return read_log_offsets(self._context.store.snapshot()).next_offset


def _name_of(step: MysqlSource | TableName) -> str:
    return f"the snapshot of {step if isinstance(step, MysqlSource) else '.'.join(step)}"


def _problems(state: FeedState, definition: Definition, name: TableName) -> list[Problem]:
    return problems_of(state, state.tables[name], definition) if name in state.tables else []


def _is_old(checked_at: float) -> bool:
    return time.monotonic() - checked_at > _RECHECK_SECONDS
