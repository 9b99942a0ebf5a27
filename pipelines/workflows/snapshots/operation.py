"""The step of `sync` that loads the tables which need a snapshot."""

import math
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.feeds import sources
from commitlake.pipelines.lake.feeds.loads import MARKERS_QUEUE
from commitlake.pipelines.lake.feeds.tables import stored_state
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Loaded,
    TableName,
    open_feed,
    table_uri,
)
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.messaging.consume.options import expect_number
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_make_topics
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.snapshots.choice import as_canal_sends_it, next_load_ms, tables_to_load
from commitlake.pipelines.workflows.snapshots.loading import Loader
from commitlake.pipelines.workflows.snapshots.source import MysqlSource, connected
from commitlake.pipelines.workflows.snapshots.tables import describe, garbled_label_column, table_names
from commitlake.pipelines.workflows.snapshots.visibility import await_visibility
from commitlake.schemas import ERASURES

DEFAULT_CONNECTIONS = 4
# Tables share a barrier for this long, which saves waiting for the database each time. The feed reads from there again.
_BARRIER_SECONDS = 30.0


@dataclass(frozen=True)
class SnapshotResult:
    """The number of tables whose rows were put into the log."""

    tables: int


def parse_sources(urls: str | Sequence[str], connections: int) -> list[MysqlSource]:
    """Check the options, without connecting."""
    expect_number("--snapshot-connections", connections, 1)
    found = [MysqlSource.parse(url) for url in dict.fromkeys([urls] if isinstance(urls, str) else urls)]
    if len({each.database for each in found}) < len(found):
        raise BadInput(
            "--snapshot names one database twice; expected one URL for each.", code="INVALID_OPTION"
        )
    return found


class Snapshots:
    """Loads tables for the Canal feed in the directory `uri`. `run` may be on another thread than the rounds.

    Attributes:
        appending: The process holds it while it appends to the log.
        is_repeating: Whether a table waits before it is loaded again.
    """

    def __init__(
        self, context: JobContext, uri: str, databases: Sequence[MysqlSource], connections: int
    ) -> None:
        self._context, self._uri, self._sources, self._connections = context, uri, databases, connections
        self._backoff, self.appending, self.is_repeating = Backoff(context), threading.Lock(), False
        # By database, its tables when this process first connected. Canal announces later ones.
        self._listed: dict[str, set[TableName]] = {}
        # The tables that cannot be loaded, each with the state of the feed's entry at that time.
        self._refused: dict[TableName, object] = {}
        # Each table's last load, until the feed shows that the table needs no other.
        self._unapplied: dict[TableName, Loaded] = {}
        # The feed's state shows all loads once it has reached this offset.
        self._settled_at = 0

    def prepare(self) -> None:
        """Create the topic, before the first round. From then on, a table that awaits its snapshot is not `ok`."""
        queues = MARKERS_QUEUE + 1
        self._context.commit(lambda at: plan_make_topics(at, [TopicConfig(LOADS_TOPIC, queues, queues)]))
        self._settled_at = self._log_end()

    @property
    def errors(self) -> dict[str, StoreError]:
        """The last failure of each database and table that still needs a load."""
        return self._backoff.errors.copy()

    def run(self) -> SnapshotResult | None:
        """Load the tables that need it, one after the other. If none does, it does not connect to the database again."""
        context = self._context
        for source in (each for each in self._sources if each.database not in self._listed):
            self._backoff.attempt(_name_of(source), partial(self._list, source))
        feed = open_feed(context.spark, self._uri)
        if feed is None or feed.definition is None:
            context.warn_once(
                "--snapshot waits for Canal's first message, because changes made before Canal starts would be missed. "
                "If Canal is running, change any row"
            )
            return None
        if any(not rule.startswith(f"{sources.DEFAULT}=") for rule in feed.definition.source):
            context.warn_once(
                f"no snapshot is loaded, because {self._uri} has tables of several servers (--source)"
            )
            return None
        if feed.position.offset < self._settled_at or LOADS_TOPIC not in feed.topics:
            return None
        state, loaded, needed = FeedState.of(feed), 0, set[str]()
        for source in self._sources:
            due = self._due(source, state, feed.definition)
            needed |= {*map(_name_of, due)}
            if due or source.database not in self._listed:
                needed.add(_name_of(source))
            if due := [name for name in due if not self._backoff.is_paused(_name_of(name))]:
                loaded += (
                    self._backoff.attempt(_name_of(source), partial(self._load_all, source, due, state)) or 0
                )
        for name in self._backoff.errors.keys() - needed:
            del self._backoff.errors[name]
        return SnapshotResult(loaded) if loaded else None

    def _due(self, source: MysqlSource, state: FeedState, definition: Definition) -> list[TableName]:
        if (names := self._listed.get(source.database)) is None:
            return []
        databases = {source.database, *(name[0] for name in names)}  # MySQL may spell it in another case
        names = names | {name for name in state.tables if name[0] in databases}
        now_ms = self._context.now_ms if self.is_repeating else None
        due = tables_to_load(state, definition, names, now_ms)
        for name in self._unapplied.keys() - due:
            if name[0] in databases:
                del self._unapplied[name]
        for name in self._unapplied.keys() & due:
            self._context.warn_once(
                f"{'.'.join(name)} is loaded again, because a statement changed it during its snapshot"
            )
        return [
            name
            for name in due
            if self._refused.get(name, ()) != _progress_of(state, name)
            and (
                name not in self._unapplied or now_ms is None or now_ms >= next_load_ms(self._unapplied[name])
            )
        ]

    def _list(self, source: MysqlSource) -> None:
        with connected(self._context.spark, source) as (connection, _):
            self._listed[source.database] = set(table_names(connection, source))

    def _load_all(self, source: MysqlSource, names: Sequence[TableName], state: FeedState) -> int:
        loaded, barrier, since = 0, 0, -math.inf
        with connected(self._context.spark, source) as (connection, secured):
            loader = Loader(self._context, connection, secured, self._connections, lambda: self.appending)
            for name in names:
                if time.monotonic() - since > _BARRIER_SECONDS:
                    barrier = self._log_end()
                    await_visibility(connection.rows)
                    since = time.monotonic()
                has_loaded = self._backoff.attempt(_name_of(name), partial(self._load, loader, name, barrier))
                if has_loaded is False:
                    self._refused[name] = _progress_of(state, name)
                loaded += bool(has_loaded)
        return loaded

    def _load(self, loader: Loader, name: TableName, barrier: int) -> bool:
        """Return False if the table does not exist or is refused."""
        context, label = self._context, ".".join(name)
        if (whole := describe(loader.connection, name)) is None:
            return False
        if not whole.key:
            context.warn_once(
                f"{label} is not loaded, because it has no primary key by which to match its rows with Canal's changes. "
                "Add one, or leave the table out with --tables"
            )
            return False
        table = as_canal_sends_it(whole, stored_state(Target(context.spark, table_uri(self._uri, name))))
        if (column := garbled_label_column(loader.connection, table)) is not None:
            context.warn_once(
                f"{label} is not loaded, because MySQL's description of {column} garbles one of its labels"
            )
            return False
        if left_out := [each for each in whole.columns if each not in table.columns]:
            context.warn_once(
                f"the snapshot of {label} leaves out {listed(left_out)}, as Canal's messages do"
            )
        context.info(f"{label}: reading a snapshot")
        rows, self._settled_at = loader.load(table, barrier)
        earlier = self._unapplied.get(name)
        self._unapplied[name] = Loaded(
            self._settled_at, context.now_ms, 0 if earlier is None else earlier.repeats + 1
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


def _progress_of(state: FeedState, name: TableName) -> object:
    """Return a value that changes when a refused table may have become loadable, as it does with a new key."""
    entry = state.tables.get(name)
    return entry and (entry.start_offset, tuple(entry.problems))
