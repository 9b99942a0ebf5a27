"""Keep the tables that a running job writes cheap: merge their small files, checkpoint them and cut their history."""

import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.maintain.checkpoint_interval import (
    commits_per_checkpoint,
    fit_checkpoint_interval,
)
from commitlake.pipelines.maintenance.maintain.checkpoints import write_checkpoint
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import thin_history
from commitlake.pipelines.maintenance.maintain.history import HistoryCut, cut_history
from commitlake.pipelines.maintenance.maintain.history_length import can_shorten, fit_history
from commitlake.pipelines.maintenance.maintain.old_checkpoints import is_thinning_due
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.maintenance.maintain.tiers import MERGED_TABLES, merge_small_files
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.history import (
    SHORT_HISTORY_SECONDS,
    recorded_seconds,
    requested_seconds,
    table_seconds,
)
from commitlake.pipelines.storage.store.role import master_of, settings_now
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.written_tables import WrittenTables
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.backoff import reporting_backoff, step_failure
from commitlake.pipelines.workflows.steps import Steps
from commitlake.schemas import COMMITLOG, Table

_MERGES, _HISTORY = "the compaction of small files", "the upkeep of the Delta logs"
# How often the tables are examined, and how often a busy table's history is cut.
PASS_SECONDS, CUT_SECONDS = 20.0, 75.0
CUTS_PER_LONG_HISTORY = 100
# The small files of the materialized tables are merged after this many appends to the log.
APPENDS_PER_TARGET_COMPACTION = 500
_POLL_SECONDS = 0.01


class _StoppedError(Exception):
    """Raised inside the block of the steps, to cancel their Spark jobs."""


@dataclass
class _Kept:
    """A table that the job has written. Only the step that looks after the Delta logs changes it.

    Attributes:
        version: Its latest version at the last pass.
        cut_at: When its history was last cut, on the monotonic clock.
        cut_seconds: The pause between two cuts.
        can_shorten: Whether it has enough versions to affect the length of the store's history.
        is_cut: Whether that cut has seen `version`.
    """

    store: StoreTables
    table: Table
    version: int | None = None
    cut: HistoryCut = field(default_factory=HistoryCut)
    cut_at: float = -math.inf
    cut_seconds: float = CUT_SECONDS
    can_shorten: bool = False
    is_cut: bool = False

    @property
    def path(self) -> str:
        return self.store.path(self.table)

    @property
    def is_cut_due(self) -> bool:
        has_expired = self.cut.next_due_ms is not None and self.cut.next_due_ms <= system_time_ms()
        return time.monotonic() - self.cut_at >= self.cut_seconds and (has_expired or not self.is_cut)


@dataclass(frozen=True)
class _Fitted:
    """The result of `fit_history` for a store, and when it was found, on the monotonic clock."""

    seconds: int | None
    found_at: float


class Housekeeping:
    """Runs two steps concurrently with a job's rounds. Only the thread of the rounds uses it.

    A table that is no longer written costs nothing once its remaining history has been cut. A failure is a warning.

    Args:
        maintains: The job also runs the daily maintenance. It then merges the files of the log whoever appends them,
            and those of the materialized tables.
        is_stopped: Returns True once the job has been asked to stop.
    """

    def __init__(
        self,
        context: JobContext,
        maintains: bool,
        is_repeating: bool = False,
        is_stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        self._context = context
        self._is_stopped = is_stopped
        self._maintains = maintains
        self._backoff = reporting_backoff(context, is_repeating)
        self._watcher = WrittenTables()
        self._resources = ExitStack()
        self._stores: dict[str, StoreTables] = {}
        self._kept: dict[str, _Kept] = {}
        # By step, the paths of the tables that were written since it last started.
        self._pending: dict[str, set[str]] = {_MERGES: set(), _HISTORY: set()}
        self._passed_at = time.monotonic()
        # By the URI of a store. Only the step that looks after the Delta logs uses it.
        self._fitted: dict[str, _Fitted] = {}
        self._log_seen: DeltaSnapshot | None = None
        self._compacted_append: int | None = None

    @property
    def failure(self) -> StoreError | None:
        """The error of a failing step, if the job was asked to maintain the store."""
        return step_failure(self._backoff) if self._maintains else None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch the job's commits. A step that outlasts the block is cancelled, which loses only its work."""
        with suppress(_StoppedError), self._watcher.watching(), self._resources:
            yield
            if self._kept and not self._steps.is_idle:
                raise _StoppedError

    def start_due_steps(self) -> None:
        """Call this between two rounds."""
        if time.monotonic() - self._passed_at >= PASS_SECONDS:
            self._start()
            self._watcher.take_over_checkpoints(frozenset(self._kept))

    def finish(self) -> None:
        """Run a last pass, unless the job was asked to stop. A later job does what this one leaves."""
        self._watcher.take_over_checkpoints(frozenset())
        self._wait()
        if not self._is_stopped():
            self._start()
            self._wait()

    @cached_property
    def _steps(self) -> Steps:
        steps = Steps(self._context.spark, self._backoff, threads=len(self._pending))
        steps.overlaps_rounds = True
        self._resources.enter_context(steps.running())
        return steps

    def _wait(self) -> None:
        while self._kept and self._steps.uncollected and not self._is_stopped():
            time.sleep(_POLL_SECONDS)
            self._steps.collect_ended()

    def _start(self) -> None:
        self._passed_at = time.monotonic()
        self._note_written()
        if not self._kept:
            return
        self._steps.collect_ended()
        for name, work in ((_MERGES, self._merge), (_HISTORY, self._keep_logs)):
            if self._steps.can_start(name):
                written = set(self._kept) if name in self._backoff.errors else self._pending[name]
                self._pending[name] = set()
                self._steps.start(name, partial(work, list(self._kept.values()), written))

    def _note_written(self) -> None:
        written = self._watcher.take()
        if self._maintains:
            own = self._context.store
            seen, self._log_seen = self._log_seen, own.cache.versions.last_read(COMMITLOG.name)
            if seen is None or seen is not self._log_seen:
                written.append((own.uri, COMMITLOG))
        for uri, table in written:
            if (store := self._store_at(uri)) is not None:
                self._kept.setdefault(store.path(table), _Kept(store, table))
                for paths in self._pending.values():
                    paths.add(store.path(table))

    def _store_at(self, uri: str) -> StoreTables | None:
        """Return the job's store or its master. None for another store, which another thread's work has written."""
        own = self._context.store
        if uri not in self._stores and (uri == own.uri or uri == master_of(own.snapshot())):
            self._stores[uri] = StoreTables(self._context.spark, uri)
            if uri == own.uri:
                self._stores[uri].cache = own.cache
        return self._stores.get(uri)

    def _merge(self, tables: Sequence[_Kept], written: Collection[str]) -> None:
        grown = [kept for kept in tables if kept.table.name in MERGED_TABLES and kept.path in written]
        if not grown:
            return
        with daily_maintenance.unless_maintaining(self._context.store) as is_free:
            for kept in grown if is_free else ():
                merged = merge_small_files(kept.store, kept.table, self._is_stopped)
                if self._maintains and kept.path == self._context.store.path(COMMITLOG):
                    self._compact_targets(kept.store, merged)

    def _compact_targets(self, store: StoreTables, merged: Sequence[AddAction]) -> None:
        """Compact them if the log has passed a multiple of APPENDS_PER_TARGET_COMPACTION.

        Args:
            merged: The log's new files that were just merged. In a job's first pass, they show the appends of earlier runs.
        """
        last = store.snapshot().transaction_version(COMMITLOG)
        if self._compacted_append is None:
            self._compacted_append = min(
                (file.stats["minValues"].get("append_seq", last) for file in merged), default=last
            )
        if last // APPENDS_PER_TARGET_COMPACTION > self._compacted_append // APPENDS_PER_TARGET_COMPACTION:
            maintain_targets(self._context, dry_run=False, only_compact=True)
        self._compacted_append = last

    def _keep_logs(self, tables: Sequence[_Kept], written: Collection[str]) -> None:
        """Look after each table, and then raise the first failure."""
        failures = []
        for kept in tables:
            try:
                if kept.path in written and not self._is_stopped():
                    _checkpoint(kept)
                if kept.is_cut_due and not self._is_stopped():
                    self._cut(kept, tables)
            except Exception as failure:
                if self._context.is_interruption(failure):
                    raise
                failures.append(failure)
        if failures:
            raise failures[0]

    def _history_seconds(self, store: StoreTables, tables: Sequence[_Kept]) -> int | None:
        """Return the length of a store's history, which is fitted at most once per CUT_SECONDS."""
        if not any(each.can_shorten for each in tables if each.store is store):
            return None
        known = self._fitted.get(store.uri)
        if known is None or time.monotonic() - known.found_at >= CUT_SECONDS:
            known = self._fitted[store.uri] = _Fitted(fit_history(store, system_time_ms()), time.monotonic())
        return known.seconds

    def _cut(self, kept: _Kept, tables: Sequence[_Kept]) -> None:
        kept.cut_at = time.monotonic()
        kept.cut = cut_history(
            kept.store,
            kept.table,
            system_time_ms(),
            fitted_seconds=self._history_seconds(kept.store, tables),
            after=kept.cut.through,
            is_stopped=self._is_stopped,
        )
        kept.is_cut = True
        if kept.cut.warning is not None:
            self._context.warn_once(kept.cut.warning)


@contextmanager
def housekeeping_afterwards(context: JobContext, maintains: bool) -> Iterator[None]:
    """Run one pass after the block, for an operation that runs a single round."""
    housekeeping = Housekeeping(context, maintains)
    with housekeeping.running():
        yield
        housekeeping.finish()


def _checkpoint(kept: _Kept) -> None:
    """Write a table's checkpoint if it is due. Unless its history is short, also thin out its log."""
    store, table = kept.store, kept.table
    log = store.delta(table)
    newest = log.newest()
    if newest.version == kept.version or not newest.exists:
        return
    requested = requested_seconds(settings_now(store.snapshot()))
    seconds = table_seconds(requested or recorded_seconds(newest.properties), newest.properties)
    is_short = seconds is not None and seconds <= SHORT_HISTORY_SECONDS
    # A cut lists the whole log, so a long history is cut less often.
    kept.cut_seconds = CUT_SECONDS if seconds is None or is_short else seconds / CUTS_PER_LONG_HISTORY
    commits = commits_per_checkpoint(newest.properties, is_short)
    if newest.commits_since_checkpoint >= commits:
        write_checkpoint(store, table, commits, cleans_up=seconds is None)
    if not is_short and is_thinning_due(log, newest):
        thin_history(store, table)
        fit_checkpoint_interval(store, table)
    kept.version, kept.is_cut = newest.version, False
    kept.can_shorten = can_shorten(newest)
