"""The step of `sync` that loads the tables which need a snapshot."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from functools import partial

from commitlake.pipelines.errors import Command, StoreError
from commitlake.pipelines.formatting import duration, listed, plural
from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState, Loaded, Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.problems import RELOAD, UNCONVERTIBLE
from commitlake.pipelines.lake.feeds.model.table_status import problems_of
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset, SourceMs
from commitlake.pipelines.lake.feeds.observations import edit_state
from commitlake.pipelines.lake.feeds.writing.tables import stored_plan
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName, open_feed, table_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.workflows.backoff import Backoff, Failure, StepFailures
from commitlake.pipelines.workflows.mysql.catalog import describe, garbled_label_column
from commitlake.pipelines.workflows.mysql.charsets import unconvertible_columns
from commitlake.pipelines.workflows.mysql.risks import ServerRisks, TableRisks
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected, query_errors
from commitlake.pipelines.workflows.mysql.visibility import GRANT_ADVICE, await_visibility, can_read_lag
from commitlake.pipelines.workflows.snapshots.checks import lacks_columns, note_unconvertible
from commitlake.pipelines.workflows.snapshots.choice import (
    as_canal_sends_it,
    may_be_partial_image,
    may_have_missed_a_statement,
    next_load_ms,
    tables_to_load,
)
from commitlake.pipelines.workflows.snapshots.erasures import may_lack_erased_rows
from commitlake.pipelines.workflows.snapshots.groups import grouped, share_of_range
from commitlake.pipelines.workflows.snapshots.loading import Loader, TableLoad
from commitlake.pipelines.workflows.snapshots.watching import RECHECK_SECONDS, DatabaseAnswers, DatabaseWatch
from commitlake.schemas import ERASURES

STEP_NAME = "the snapshots"
# Tables share a barrier for this long, which saves waiting for the database each time. The feed reads from there again.
_BARRIER_SECONDS = 30.0
# In a repeating run, Canal may be this far behind before a table counts as one that it does not capture.
_CANAL_DELAY_SECONDS = 300.0


@dataclass(frozen=True)
class SnapshotSettings:
    """The arguments that are the same for each step.

    Attributes:
        uri: The directory of the Canal feed.
        appending: Returns a turn at appending to the log.
        report: Sends the errors whenever they change, because a step may run for hours.
        ending: Once it is set, no further table is started.
    """

    context: JobContext
    uri: str
    databases: Sequence[MysqlSource]
    connections: int
    appending: Callable[[], AbstractContextManager[None]]
    report: Callable[[Mapping[str, StoreError]], None]
    ending: threading.Event


@dataclass(frozen=True)
class SnapshotMemory:
    """The state that earlier steps pass on.

    Attributes:
        answers: By the database's name in its URL.
        failures: Those of the databases, the tables and the step as a whole.
        refused: The tables that cannot be loaded, when that was found, and their problems then. A new key adds a problem.
        unapplied: Each table's last load, until the feed shows that the table needs no other.
        settled_at: The feed's state shows all loads once it has reached this offset.
    """

    answers: Mapping[str, DatabaseAnswers] = field(default_factory=dict)
    failures: StepFailures = field(default_factory=StepFailures)
    refused: Mapping[TableName, tuple[float, Sequence[Problem]]] = field(default_factory=dict)
    unapplied: Mapping[TableName, Loaded] = field(default_factory=dict)
    settled_at: int = 0


@dataclass(frozen=True)
class SnapshotRequest:
    """The round's state when it starts the step.

    Attributes:
        has_caught_up: Whether the store has all that the cluster had in this round.
        is_repeating: Whether a table waits before it is loaded again.
    """

    lacks_canal_topic: bool = False
    has_caught_up: bool = True
    is_repeating: bool = False


@dataclass(frozen=True)
class SnapshotResult:
    """The number of tables whose rows were put into the log, and the memory for the next step."""

    tables: int
    memory: SnapshotMemory


def load_snapshots(
    settings: SnapshotSettings, memory: SnapshotMemory, request: SnapshotRequest
) -> SnapshotResult:
    """Load the tables that need it. If none does, it connects only once in RECHECK_SECONDS.

    A failure is returned in the memory, so that the loads before it are not forgotten and repeated.
    """
    step = _Step(settings, memory, request)
    return SnapshotResult(step.run(), step.memory)


def expect_databases(settings: SnapshotSettings, memory: SnapshotMemory) -> SnapshotMemory:
    """Ask the databases that have no recent answers. Raises StoreError if one cannot be read."""
    step = _Step(settings, memory, SnapshotRequest())
    for watch in step.watches:
        if watch.is_stale:
            watch.ask()
    return step.memory


def ask_databases(settings: SnapshotSettings, memory: SnapshotMemory) -> SnapshotMemory:
    """Like `expect_databases`, but return the failures in the memory."""
    step = _Step(settings, memory, SnapshotRequest())
    step.ask_if_stale()
    return step.memory


class _Step:
    """One run of the step, with its own copy of the memory."""

    def __init__(self, settings: SnapshotSettings, memory: SnapshotMemory, request: SnapshotRequest) -> None:
        self._settings, self._request = settings, request
        self._context, self._uri = settings.context, settings.uri
        self.watches = [
            DatabaseWatch(
                self._context, self._uri, each, memory.answers.get(each.database, DatabaseAnswers())
            )
            for each in settings.databases
        ]
        self._backoff = Backoff(self._context, failures=memory.failures, report=settings.report)
        self._refused, self._unapplied = dict(memory.refused), dict(memory.unapplied)
        self._settled_at = memory.settled_at

    @property
    def memory(self) -> SnapshotMemory:
        answers = {watch.source.database: watch.answers for watch in self.watches}
        return SnapshotMemory(
            answers, self._backoff.failures, dict(self._refused), dict(self._unapplied), self._settled_at
        )

    def run(self) -> int:
        """Return the number of loaded tables."""
        return self._backoff.attempt(STEP_NAME, self._load_due) or 0

    def _load_due(self) -> int:
        request = self._request
        if request.lacks_canal_topic:
            self._context.warn_once(
                "--snapshot waits for Canal's first message, because changes made before Canal starts would be missed. "
                "If Canal is running, change any row"
            )
        began = time.monotonic()
        self.ask_if_stale()
        if (feed := self._open_feed()) is None or (definition := feed.definition) is None:
            return 0
        state, loaded, needed = FeedState.of(feed), 0, set[str]()
        lag_seconds = _CANAL_DELAY_SECONDS * request.is_repeating if request.has_caught_up else math.inf
        for watch in self.watches:
            state = watch.record(state, definition, lag_seconds)
            due, has_new_tables = self._due(watch, state, definition), watch.meets_new_tables(state)
            needed |= {*map(_name_of, due)}
            if due or has_new_tables or watch.is_stale:
                needed.add(_name_of(watch.source))
            if has_new_tables or self._unpaused(due):
                step = partial(self._ask_and_load, watch, state, definition, began)
                loaded += self._backoff.attempt(_name_of(watch.source), step) or 0
        self._backoff.keep_errors(needed)
        return loaded

    def _ask_and_load(
        self, watch: DatabaseWatch, state: FeedState, definition: Definition, began: float
    ) -> int:
        """Whether a load can help depends on the server as it is now."""
        if watch.answers.listed_at < began:
            watch.ask()
            state = watch.record(state, definition)
        due = self._unpaused(self._due(watch, state, definition))
        return self._load_all(watch, due, state, definition) if due else 0

    def ask_if_stale(self) -> None:
        for watch in self.watches:
            if watch.is_stale:
                self._backoff.attempt(_name_of(watch.source), watch.ask)

    def _unpaused(self, names: Sequence[TableName]) -> list[TableName]:
        return [name for name in names if not self._backoff.is_paused(_name_of(name))]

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
        is_own = is_ready and feed.belongs_to(self._context.store.uri)
        return feed if is_own and not self._settings.ending.is_set() else None

    def _due(self, watch: DatabaseWatch, state: FeedState, definition: Definition) -> list[TableName]:
        if watch.risks is None:
            return []
        context, names = self._context, watch.names(state)
        now_ms = context.now_ms if self._request.is_repeating else None
        due = tables_to_load(state, definition, names, now_ms)
        for name in sorted({*tables_to_load(state, definition, names, None)} - {*due}):
            if (loaded := state.tables[name].loaded) is not None:
                context.warn_once(
                    f"{'.'.join(name)} was loaded recently, so its next reload waits for "
                    f"{duration(max(0, next_load_ms(loaded) - context.now_ms))}. `materialize --reload` starts it at once",
                    key=f"{name} waits after {loaded}",
                )
        for name in names.intersection(self._unapplied).difference(due):
            del self._unapplied[name]
        return [name for name in due if self._may_try(name, _problems(state, definition, name), now_ms)]

    def _may_try(self, name: TableName, found: Sequence[Problem], now_ms: int | None) -> bool:
        refused_at, found_then = self._refused.get(name, (-math.inf, ()))
        if not _is_old(refused_at) and found == found_then:
            return False
        last = self._unapplied.get(name)
        if last is None or any(each.kind == RELOAD and each.offset >= last.offset - 1 for each in found):
            return True
        self._context.warn_once(
            f"{'.'.join(name)} needs another snapshot, because a statement changed it during the last"
        )
        return now_ms is None or now_ms >= next_load_ms(last)

    def _load_all(
        self, watch: DatabaseWatch, names: Sequence[TableName], state: FeedState, definition: Definition
    ) -> int:
        context, loaded, barrier, since = self._context, 0, 0, -math.inf
        settings = self._settings
        assert watch.risks is not None
        ids = (
            state.ids if any(state.ids) else edit_state(context, self._uri, lambda old, _: old.identify()).ids
        )
        with connected(context.spark, watch.source) as (connection, secured):
            loader = Loader(context, connection, secured, settings.connections, settings.appending, ids[-1])
            found = {name: _problems(state, definition, name) for name in names}
            groups = deque(self._groups(loader, names))
            while groups and not settings.ending.is_set():
                if time.monotonic() - since > _BARRIER_SECONDS:
                    barrier = read_log_offsets(context.store.snapshot()).next_offset
                    await_visibility(connection.rows)
                    since = time.monotonic()
                group = groups.popleft()
                load = partial(
                    self._load, loader, {name: found[name] for name in group}, barrier, watch.risks
                )
                count, again = self._attempt(group, load)
                loaded += count
                groups.extendleft(reversed(again))
            if loaded and not can_read_lag(connection.rows):
                context.warn_once(
                    f"MySQL at {secured.host} shows no sign of being a replica, but the account may not check that, and a "
                    f"replica's lag would lose changes. {GRANT_ADVICE}"
                )
        return loaded

    def _attempt(self, group: list[TableName], load: Callable[[], int]) -> tuple[int, list[list[TableName]]]:
        """Return the number of loaded tables, and the groups to try instead. Halving isolates a table that fails."""
        name, half = _name_of(group[0]), len(group) // 2
        outcome = self._backoff.guard(name, load)()
        if isinstance(outcome, Failure) and half and outcome.error.code != "COMMIT_CONFLICT":
            self._context.info(
                f"a group of small tables is divided and read again, after an error: {outcome.error}"
            )
            return 0, [group[:half], group[half:]]
        self._backoff.record(name, outcome)
        return 0 if isinstance(outcome, Failure) else outcome, []

    def _groups(self, loader: Loader, names: Sequence[TableName]) -> list[list[TableName]]:
        """A table that has failed before, or that cannot be counted, is loaded alone and so reports its own error."""

        def share(name: TableName) -> float | None:
            if len(names) > 1 and _name_of(name) not in self._backoff.errors:
                with suppress(StoreError), query_errors(loader.source):
                    return share_of_range(loader.connection, name)
            return None

        return grouped({name: share(name) for name in names})

    def _load(
        self, loader: Loader, found: Mapping[TableName, Sequence[Problem]], barrier: int, server: ServerRisks
    ) -> int:
        """Load the tables that `found` has the problems of, and return how many of them exist and are not refused."""
        context = self._context
        loads = [each for name in found if (each := self._plan(loader, name, found[name], server))]
        if not loads:
            return 0
        context.info(f"{listed([each.label for each in loads])}: reading a snapshot")
        with query_errors(loader.source):
            counts, self._settled_at = loader.load(loads, barrier)
        has_erasures = not context.store.snapshot().is_empty(ERASURES)
        for each, rows in zip(loads, counts, strict=True):
            earlier = self._unapplied.get(each.table.name)
            self._unapplied[each.table.name] = Loaded(
                Offset(self._settled_at),
                SourceMs(context.now_ms),
                0 if earlier is None else earlier.repeats + 1,
            )
            context.info(f"{each.label}: stored a snapshot of {plural(rows, 'row')}")
            if rows and has_erasures:
                context.warn(
                    f"the snapshot of {each.label} has every row that MySQL has, including those of people whom you erased "
                    "from the store but not from the database. If there may be any, run that `erase` again"
                )
        return len(loads)

    def _plan(
        self, loader: Loader, name: TableName, found: Sequence[Problem], server: ServerRisks
    ) -> TableLoad | None:
        """Return None if the table does not exist or is refused."""
        context, label = self._context, ".".join(name)
        if (whole := describe(loader.connection, name)) is None:
            self._refused[name] = time.monotonic(), found
            return None
        target = Target(context.spark, table_uri(self._uri, name))
        known = stored_plan(name, target, LOG_START)
        table = as_canal_sends_it(whole, known.state)
        left_out = listed([each for each in whole.columns if each not in table.columns])
        has_partial_images = lacks_columns(server, server.tables.get(name, TableRisks()))
        refusal = _refusal(loader, table, whole, known, found, has_partial_images)
        if (refusal := refusal or self._erasure_refusal(target, name, found)) is not None:
            when = (
                f"within {duration(1000 * RECHECK_SECONDS)}"
                if self._request.is_repeating
                else "by the next run"
            )
            context.warn_once(
                f"{label} is not loaded, so it gets only Canal's changes and is inexact: {refusal}. It is checked "
                f"again {when}"
            )
            self._refused[name] = time.monotonic(), found
            return None
        if left_out:
            context.warn_once(f"the snapshot of {label} leaves out {left_out}, as Canal's messages do")
        legacy_text = tuple(server.tables[name].charsets) if name in server.tables else None
        lossy = [] if legacy_text == () else unconvertible_columns(loader.connection, table)
        if lossy or any(each.kind == UNCONVERTIBLE for each in found):
            edit_state(context, self._uri, partial(note_unconvertible, name, lossy))
        return TableLoad(table, whole, legacy_text)

    def _erasure_refusal(self, target: Target, name: TableName, found: Sequence[Problem]) -> str | None:
        """Only the user can know that MySQL no longer has the erased rows, so such a table is loaded on request."""
        store = self._context.store
        is_requested = any(each.kind == RELOAD for each in found)
        if is_requested or not may_lack_erased_rows(store.snapshot(), self._uri, target, name):
            return None
        pattern = ".".join(name).replace(",", "*")
        request = Command.of("materialize", store.uri, "--to", self._uri, "--reload", pattern)
        return (
            f"a load could bring back erased rows. Delete those people's rows in MySQL too, and run {request}"
        )


def _refusal(
    loader: Loader,
    table: LoadedTable,
    whole: LoadedTable,
    known: TablePlan,
    found: Sequence[Problem],
    has_partial_images: bool,
) -> str | None:
    """Say why a table cannot be loaded. `table` has those columns of `whole` that Canal sends."""
    left_out = listed([each for each in whole.columns if each not in table.columns])
    if not table.key:
        return (
            "it has no primary key or NOT NULL UNIQUE key to match its rows with Canal's changes. Add one, or leave it "
            "out with --tables"
        )
    if left_out and (has_partial_images or may_be_partial_image(table, whole, known.state)):
        return (
            f"Canal's last row of it lacks {left_out}. Set binlog_row_image=FULL for every session, and change any row. "
            "Or, if Canal filters that out, grant the account SELECT on the other columns only"
        )
    if left_out and may_have_missed_a_statement(found, known.applied.position):
        return f"only Canal's next row of it can show whether Canal filters out {left_out}. Change any row"
    column = garbled_label_column(loader.connection, table)
    return None if column is None else f"MySQL's description of {column} garbles one of its labels"


def _name_of(step: MysqlSource | TableName) -> str:
    return f"the snapshot of {step if isinstance(step, MysqlSource) else '.'.join(step)}"


def _problems(state: FeedState, definition: Definition, name: TableName) -> list[Problem]:
    return problems_of(state, name, definition) if name in state.tables else []


def _is_old(checked_at: float) -> bool:
    return time.monotonic() - checked_at > RECHECK_SECONDS
