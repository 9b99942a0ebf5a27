"""The sync operation: archive a cluster's topics, keep a table for each, and maintain both."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from commitlake.pipelines.brokers.archive.operation import (
    DEFAULT_MAX_MESSAGES,
    ArchiveResult,
    expect_valid_names,
    parse_topics,
    run_archive,
)
from commitlake.pipelines.brokers.archive.survey import ArchiveRequest
from commitlake.pipelines.brokers.remoting.access import Endpoint, resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import PartialFailureError, RemotingError
from commitlake.pipelines.errors import BadInput, StoreError, capitalized
from commitlake.pipelines.lake.catalog import LakeCatalog
from commitlake.pipelines.lake.feeds.request import FeedRequest
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.patterns import matches
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, BodyOptions, given_options
from commitlake.pipelines.storage.dispatch.operation import merge_runs
from commitlake.pipelines.storage.log.archive_positions import read_archive_positions
from commitlake.pipelines.storage.provisioning.create import create_if_missing
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import is_inside, is_same_directory
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, SUMMED, OperationResult
from commitlake.pipelines.storage.store.store import StoreTables, absolute
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.daily_maintenance import Dispatched, dispatch, is_maintenance_due
from commitlake.pipelines.workflows.housekeeping import housekeeping_afterwards
from commitlake.pipelines.workflows.snapshots.operation import DEFAULT_CONNECTIONS, Snapshots, parse_sources
from commitlake.pipelines.workflows.snapshots.step import STEP_NAME, SnapshotResult
from commitlake.pipelines.workflows.steps import Steps
from commitlake.pipelines.workflows.sync.catching_up import CatchUp
from commitlake.pipelines.workflows.sync.failures import round_failure
from commitlake.pipelines.workflows.sync.lake import Lake
from commitlake.pipelines.workflows.sync.maintenance import Maintained, maintain
from commitlake.pipelines.workflows.sync.naming import update_catalog
from commitlake.pipelines.workflows.sync.refreshes import RefreshOptions
from commitlake.pipelines.workflows.verify.schedule import Verified, Verifier, parse_period
from commitlake.pipelines.workflows.verify.waiting import STALLED
from commitlake.schemas import Table

# The counts that a repeating command adds up. The others describe its last round.
# Tables do not need a dispatch, so a repeating command saves its time in most rounds.
DISPATCH_SECONDS = 30
# In a repeating command, the messages that arrive during an archiving of at most this long are not a backlog.
BRIEF_ARCHIVE_SECONDS = 30
_MAINTENANCE, _SNAPSHOTS, _CATALOG = "maintenance", STEP_NAME, "the catalog"
_VERIFY = "the comparison with MySQL"
# The tables can have caught up while these steps are running.
_BACKGROUND = frozenset({_MAINTENANCE, _CATALOG, _VERIFY})


@dataclass(frozen=True)
class SyncResult(OperationResult):
    """The outcome of a sync.

    Attributes:
        topics: Topics that are synced, including those without messages.
        archived: Messages appended to the store.
        lost: Messages that the cluster deleted before they were archived.
        lag: Messages that still await archiving.
        written: Rows appended to tables, or inserted or updated in those of a change feed.
        deleted: Rows that change feeds deleted.
        body_errors: Processed messages that have a `body_error`, because a value or the whole body does not fit.
        failed_queues: Upstream queues that could not be archived to their end.
        failed_steps: Tables that could not be refreshed, plus a failed erasure, dispatch or maintenance.
        maintain: The result of the maintenance, if it was due.
        decisions: By topic, what it has become and where.
        deferred_seconds: With `--every`, how long changes have been waiting for the next rewrite of a large table.
        loaded_tables: With `snapshot`, the tables whose rows were read from the database.
        changed_tables: The names of the tables that the run has changed, such as `lake.orders`. None if there are none.
        total_body_errors: The sum of its tables' `body_errors` in `tables`, which includes those of earlier runs.
    """

    topics: int
    archived: int = field(metadata=SUMMED)
    lost: int = field(metadata=SUMMED)
    lag: int
    written: int = field(metadata=SUMMED)
    deleted: int = field(metadata=SUMMED)
    body_errors: int = field(metadata=SUMMED)
    failed_queues: int
    failed_steps: int
    maintain: MaintainResult | None = field(default=None, metadata=OMIT_IF_NONE)
    decisions: Mapping[str, str] = field(default_factory=dict, metadata=PYTHON_ONLY, repr=False)
    deferred_seconds: float | None = field(default=None, metadata=OMIT_IF_NONE)
    loaded_tables: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)
    changed_tables: tuple[str, ...] | None = field(default=None, metadata=OMIT_IF_NONE)
    total_body_errors: int = 0


def sync(
    context: JobContext,
    namesrv: str | Sequence[str] | Endpoint,
    topic: str | Sequence[str] = (),
    *,
    to: str,
    time_zone: str | None = None,
    group: str | None = None,
    take_over: bool = False,
    deletion_vectors: bool | None = None,
    tables: str | Sequence[str] | None = None,
    snapshot: str | Sequence[str] = (),
    snapshot_connections: int = DEFAULT_CONNECTIONS,
    database: str | None = None,
    verify_every: float | None = None,
    omit_bodies: bool | None = None,
) -> SyncResult:
    """Keep a typed Delta table for every topic of a running RocketMQ cluster, and for every table of its change feeds.

    Creates the store if needed, archives the new messages, applies each to its table exactly once, dispatches, and runs
    the maintenance that is due. A recorded body schema is used if there is one. Otherwise Canal and Debezium feeds are
    recognized, JSON gets an inferred schema that grows with its fields, and other bodies are kept as text and bytes.

    Args:
        namesrv: HOST:PORT of the name servers or of a remoting proxy, or an `Endpoint` for TLS and namespaces.
        topic: Topics or patterns such as `cdc*`, as a list or separated by commas. A leading `!` excludes. Default: all
            that `archive` includes with `all_topics`.
        to: The directory for the tables: a path or a URI.
        time_zone: The zone of Canal's JVM, in which it writes TIMESTAMP columns.
        group: Pull as this consumer group, and commit its offsets on the brokers.
        take_over: Continue tables that another store has written, for example after a failover. Those that have
            messages which this store lacks are rebuilt.
        deletion_vectors: Mark the replaced rows of change feeds instead of rewriting their files. Some Delta readers then
            refuse their tables. Default: as before, or off for a new feed.
        tables: Patterns such as `shop.order*` that select the tables of change feeds. A leading `!` excludes. Default: as
            before, or all for a new feed.
        snapshot: URLs such as `jdbc:mysql://HOST/DATABASE`, from which Canal's tables get their existing rows. A table is
            loaded if it never was, or may differ from its source. The account is in MYSQL_USER and MYSQL_PASSWORD.
        snapshot_connections: How many key ranges of a table are read at once. One more connection finds the ranges.
        database: Register each table in this database of the session's catalog.
        verify_every: Compare each table with the databases in `snapshot`, as `verify` does, if that was last done this many
            hours ago. Canal's tables are reloaded if they differ.
        omit_bodies: Set `message.body` and `message.body_text` to NULL in the new rows of a topic's table if their
            columns hold the whole JSON body. Default: as before, or off for a new table.

    Raises:
        BadInput: If an option is invalid, the store is a slave, or it is new and the cluster has none of the topics.
        PartialFailureError: If some topics or brokers failed. The others were synced, and its `result` has the counts.
        StoreError: If no name server answers.
    """
    job = SyncJob(
        context,
        namesrv,
        to,
        topic,
        time_zone=time_zone,
        group=group,
        take_over=take_over,
        deletion_vectors=deletion_vectors,
        tables=tables,
        snapshot=snapshot,
        snapshot_connections=snapshot_connections,
        database=database,
        verify_every=verify_every,
        omit_bodies=omit_bodies,
    )
    with housekeeping_afterwards(context, maintains=True):
        return job.run_round()


@dataclass
class _Unreported:
    """The results of steps that no round has reported yet, other than those of `Lake`."""

    archived: int = 0
    lost: int = 0
    loaded_tables: int = 0
    maintain: MaintainResult | None = None


class SyncJob:
    """Checks the arguments of `sync`, creates the store, and runs any number of rounds.

    Only the thread of the rounds uses it. `_run_steps` starts each step, and an `_apply_*` method receives its result.
    """

    def __init__(
        self,
        context: JobContext,
        namesrv: str | Sequence[str] | Endpoint,
        to: str,
        topic: str | Sequence[str] = (),
        *,
        time_zone: str | None = None,
        group: str | None = None,
        take_over: bool = False,
        deletion_vectors: bool | None = None,
        tables: str | Sequence[str] | None = None,
        snapshot: str | Sequence[str] = (),
        snapshot_connections: int = DEFAULT_CONNECTIONS,
        database: str | None = None,
        verify_every: float | None = None,
        omit_bodies: bool | None = None,
    ) -> None:
        topics = parse_topics(topic)
        expect_valid_names(topics, group)
        BodyOptions().updated(given_options(time_zone=time_zone), BodyFormat.json)  # checks the zone
        FeedRequest.parse((), None, None, tables, rebuild=False, take_over=False)  # checks the patterns
        sources = parse_sources(snapshot, snapshot_connections)
        period_ms = parse_period(verify_every, sources)
        self._catalog = None if database is None else LakeCatalog(context, database)
        self._request = ArchiveRequest(
            resolve_access(namesrv), topics, group=group, isolates_topics=True, expects_tables=True
        )
        self._context, self._backoff = context, Backoff(context)
        self._steps = Steps(context.spark, self._backoff)
        uri = _lake_uri(context, to)
        self._lake = Lake(
            context,
            uri,
            self._steps,
            RefreshOptions(time_zone, take_over, deletion_vectors, tables, omit_bodies),
        )
        self._snapshots = (
            Snapshots(context, f"{uri}/canal", sources, snapshot_connections) if sources else None
        )
        self._verifier = (
            None if period_ms is None else Verifier(context, uri, sources, snapshot_connections, period_ms)
        )
        self._round_seconds = 0.0
        # The comparison that is yet to be recorded, and whether the cluster has failed since the last one began.
        self._verified: Verified | None = None
        self._had_outage = False
        self._last_archive: ArchiveResult | None = None
        self._has_backlog = True
        self._dispatched = -math.inf
        # By name, the derived tables that await a merge. It can take minutes, so the round does not wait for it.
        self._unmerged: dict[str, Table] = {}
        self._catch_up = CatchUp()
        self._unreported = _Unreported()
        # Topics that were archived earlier, but are not among those requested.
        self._left_out = frozenset[str]()
        if not StoreTables(context.spark, context.store_uri).exists():
            _expect_cluster(self._request)
            if self._snapshots is not None:
                self._snapshots.expect_databases()
        create_if_missing(context)
        if self._snapshots is not None:
            self._snapshots.prepare()

    @contextmanager
    def repeating(self, every: float | None, lasting: float | None = None) -> Iterator[None]:
        """Within the block, unless `every` is None, rewrites are spaced, and slow steps continue during any later rounds."""
        self._steps.overlaps_rounds = every is not None and (lasting is None or lasting > every)
        self._lake.spacing = None if every is None else RewriteSpacing(self._context, every)
        if self._snapshots is not None:
            self._snapshots.is_repeating = every is not None
        self._round_seconds = every if every and self._steps.overlaps_rounds else 0.0
        with self._steps.running():
            try:
                yield
            finally:
                self._end_comparisons()

    def is_idle(self) -> bool:
        """Return whether no step of an earlier round is running."""
        return self._steps.is_idle

    def await_steps(self) -> bool:
        """Wait for the steps of earlier rounds. Return whether there were any, which one more round must report."""
        self._steps.overlaps_rounds = False
        if self._snapshots is not None:
            self._snapshots.end()
        self._end_comparisons()
        if not self._steps.uncollected:
            return False
        self._steps.collect()
        return True

    def run_round(self) -> SyncResult:
        """Run every step once. Raises the errors of `sync` after the steps that do not depend on the failed one."""
        context = self._context
        context.store.read_settings_again()
        archive, outage = self._archive()
        archived = {topic for topic, _, _ in read_archive_positions(context.store.snapshot()) if topic}
        topics = {topic for topic in archived if matches(topic, self._request.topics)}
        if outage is None:
            self._warn_of_unused_patterns(archived)
        if archived - topics != self._left_out:
            self._left_out = frozenset(archived - topics)
            self._lake.report_left_out(self._left_out)
        with self._steps.running():
            self._run_steps(topics, is_whole_cluster=outage is None)
        if archive is None:
            assert outage is not None
            raise outage
        return self._report(topics, archive, outage)

    def _warn_of_unused_patterns(self, archived: set[str]) -> None:
        for pattern in self._request.topics:
            if (
                "*" in pattern
                and not pattern.startswith("!")
                and not any(matches(each, [pattern]) for each in archived)
            ):
                self._context.warn_once(f"no topic matches {pattern!r} yet")

    def _report(self, topics: set[str], archive: ArchiveResult, outage: StoreError | None) -> SyncResult:
        """Sum up the steps that have ended. Raises their failures, and the cluster's."""
        ended, self._unreported = self._unreported, _Unreported()
        refreshed, spacing, errors = self._lake.take_results(), self._lake.spacing, self._errors()
        result = SyncResult(
            topics=len(topics),
            archived=archive.archived + ended.archived,
            lost=archive.lost + ended.lost,
            lag=archive.lag,
            written=sum(each.written for each in refreshed),
            deleted=sum(each.deleted for each in refreshed),
            body_errors=sum(each.body_errors for each in refreshed),
            failed_queues=archive.failed_queues,
            failed_steps=len(errors),
            maintain=ended.maintain,
            decisions=dict(sorted(self._lake.decisions.items())),
            deferred_seconds=None if spacing is None else spacing.deferred_seconds or 0.0,
            loaded_tables=None if self._snapshots is None else ended.loaded_tables,
            changed_tables=self._lake.changed_names() or None,
            total_body_errors=self._lake.total_body_errors,
        )
        if outage is not None or errors:
            self._catch_up = CatchUp()
            raise round_failure(outage, errors, result)
        has_loaded = self._steps.overlaps_rounds and ended.loaded_tables > 0
        is_behind = self._has_backlog or has_loaded or _SNAPSHOTS in self._steps.uncollected
        if self._catch_up.end_round(is_behind, self._is_busy()):
            self._context.info("the tables have caught up with the cluster")
        return result

    def _is_busy(self) -> bool:
        return not _BACKGROUND.issuperset(self._steps.uncollected)

    def _errors(self) -> list[tuple[str, StoreError]]:
        """Return the text and error of each failing step and stopped table."""
        of_steps = {**self._backoff.errors, **(self._snapshots.errors() if self._snapshots else {})}
        errors = [(f"{capitalized(name)}: {error}", error) for name, error in sorted(of_steps.items())]
        return errors + [(str(error), error) for error in self._lake.stopped_tables()]

    def _archive(self) -> tuple[ArchiveResult | None, StoreError | None]:
        """Return the counts and the cluster's failure, if any. There are no counts if it has never answered."""
        outage, began, self._has_backlog = None, time.monotonic(), True
        try:
            with nullcontext() if self._snapshots is None else self._snapshots.appending():
                self._last_archive = run_archive(self._context, self._request)
            is_brief = self._steps.overlaps_rounds and time.monotonic() - began <= BRIEF_ARCHIVE_SECONDS
            is_cut_short = self._last_archive.archived >= DEFAULT_MAX_MESSAGES
            self._has_backlog = self._last_archive.lag > 0 and (is_cut_short or not is_brief)
        except PartialFailureError as failure:
            self._last_archive, outage = failure.result, failure
        except RemotingError as failure:
            last = self._last_archive
            return None if last is None else ArchiveResult(0, 0, last.lag, last.failed_queues), failure
        return self._last_archive, outage

    def _run_steps(self, topics: set[str], is_whole_cluster: bool) -> None:
        """Run the steps that follow the archiving. Each is skipped if it is not due, paused or still running."""
        context = self._context
        self._had_outage |= not is_whole_cluster
        self._steps.collect_ended()
        self._catch_up.begin_round(self._is_busy())
        self._record_comparison()
        can_maintain = self._steps.can_start(_MAINTENANCE)
        is_due = can_maintain and self._backoff.attempt(
            "the maintenance schedule", lambda: is_maintenance_due(context.store.snapshot(), context.now_ms)
        )
        self._lake.refresh(topics, even_idle=bool(is_due))
        self._load_snapshots(topics, is_whole_cluster)
        self._update_catalog()
        self._dispatch()
        if is_due:
            self._maintain()
        elif can_maintain and self._unmerged:
            self._compact()
        if self._verifier is None or not is_whole_cluster:
            return
        if self._steps.overlaps_rounds:
            self._start_comparison(self._verifier)
        elif self._compare_all(self._verifier, topics):
            self._load_snapshots(topics, is_whole_cluster)
            self._compare_all(self._verifier, topics)

    def _load_snapshots(self, topics: set[str], is_whole_cluster: bool) -> None:
        if self._snapshots is None or self._snapshots.is_paused or not self._steps.can_start(_SNAPSHOTS):
            return
        lacks_canal_topic = is_whole_cluster and not self._lake.has_feed("canal")
        loaded_before = self._unreported.loaded_tables
        step = self._snapshots.next_step(lacks_canal_topic, not self._has_backlog)
        self._steps.start(_SNAPSHOTS, step, partial(self._apply_snapshots, self._snapshots))
        self._steps.collect()
        if self._unreported.loaded_tables > loaded_before:
            self._lake.refresh(topics)

    def _apply_snapshots(self, snapshots: Snapshots, result: SnapshotResult) -> None:
        snapshots.apply(result)
        self._unreported.loaded_tables += result.tables

    def _start_comparison(self, verifier: Verifier) -> None:
        if self._verified is None and self._steps.can_start(_VERIFY):
            self._had_outage = False
            step = partial(verifier.compare_next, system_time_ms(), self._round_seconds)
            self._steps.start(_VERIFY, step, self._apply_comparison)
            self._steps.collect()

    def _apply_comparison(self, done: Verified | None) -> None:
        """Drop a comparison that an outage has stalled, so that the table does not wait for a whole period."""
        is_stalled = done is not None and done.compared.verdict.code == STALLED
        self._verified = None if is_stalled and self._had_outage else done
        self._record_comparison()

    def _record_comparison(self) -> None:
        """Wait until no feed is being refreshed, because a commit to its state would make that start again."""
        if self._verifier is not None and self._verified is not None and not self._lake.is_refreshing_feed:
            done, self._verified = self._verified, None
            self._backoff.attempt(_VERIFY, partial(self._verifier.record, done))

    def _compare_all(self, verifier: Verifier, topics: set[str]) -> bool:
        """Return whether a table differs. No other round runs meanwhile, so a comparison advances the feed itself."""

        def advance() -> None:
            if (archive := self._archive()[0]) is not None:
                self._unreported.archived += archive.archived
                self._unreported.lost += archive.lost
            self._lake.refresh(topics)

        return bool(self._backoff.attempt(_VERIFY, partial(verifier.compare_all, advance)))

    def _end_comparisons(self) -> None:
        if self._verifier is not None:
            self._verifier.ending.set()

    def _update_catalog(self) -> None:
        if self._catalog is not None and self._steps.can_start(_CATALOG):
            step = partial(update_catalog, self._context.spark, self._catalog, self._lake.contents())
            self._steps.start(_CATALOG, step)
            self._steps.collect()

    def _dispatch(self) -> None:
        if time.monotonic() - self._dispatched >= DISPATCH_SECONDS:
            self._backoff.attempt("dispatch", lambda: self._apply_dispatch(dispatch(self._context)))

    def _apply_dispatch(self, outcome: Dispatched) -> None:
        self._unmerged |= {table.name: table for table in outcome.unmerged}
        self._dispatched = max(self._dispatched, outcome.ended_at)

    def _maintain(self) -> None:
        step = partial(maintain, self._context, self._lake.refresher(), self._left_out)
        self._steps.start(_MAINTENANCE, step, self._apply_maintenance)
        self._steps.collect()

    def _apply_maintenance(self, outcome: Maintained) -> None:
        self._lake.note_refreshed(outcome.released)
        self._apply_dispatch(outcome.dispatched)
        self._unreported.maintain = outcome.result

    def _compact(self) -> None:
        unmerged, self._unmerged = list(self._unmerged.values()), {}
        self._steps.start(_MAINTENANCE, partial(merge_runs, self._context, unmerged))
        self._steps.collect()


def _expect_cluster(request: ArchiveRequest) -> None:
    """Raise unless a name server answers and has any of the named topics, so that a typo creates no store."""
    failures = []
    with Client(request.access) as client:
        if request.lists_topics or not request.named:
            client.topics()
            return
        for topic in request.named:
            try:
                client.route(topic)
                return
            except StoreError as failure:
                if isinstance(failure, RemotingError) and failure.is_transient:
                    raise
                failures.append(failure)
    raise failures[0]


def _lake_uri(context: JobContext, to: str) -> str:
    if not to.strip() or "`" in to:
        raise BadInput(f"--to is {to!r}; expected a path or URI without backticks.", code="INVALID_PATH")
    uri, store_uri = absolute(context.spark, to), absolute(context.spark, context.store_uri)
    if is_same_directory(uri, store_uri) or is_inside(uri, store_uri):
        raise BadInput(
            f"{uri} overlaps the store at {store_uri}; choose a separate directory.", code="TARGET_OVERLAPS"
        )
    return uri
