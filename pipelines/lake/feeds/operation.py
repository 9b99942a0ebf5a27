"""Create a change feed, and bring its tables up to date."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from commitlake.pipelines.engine.runtime.file_modes import create_top_directory
from commitlake.pipelines.engine.runtime.query_size import QuerySize
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import CommitConflictError, describe_failure
from commitlake.pipelines.lake.feeds.decisions.reconfiguration import (
    Reconfiguration,
    StoredFeed,
    decide_reconfiguration,
    reconfigured,
)
from commitlake.pipelines.lake.feeds.decisions.replay_marks import mark_replays
from commitlake.pipelines.lake.feeds.decisions.scope import RoundTerms, new_round_end, round_starts
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.formats.sources import unmatched_warnings
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.events import RowEvent
from commitlake.pipelines.lake.feeds.model.feed_state import (
    FeedState,
    Round,
    TableEntry,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.feeds.observations import STATE_SCHEMA, apply_requests, commit_state
from commitlake.pipelines.lake.feeds.replays import (
    earlier_events,
    find_losses,
    find_restart,
    furthest_position,
)
from commitlake.pipelines.lake.feeds.request import FeedRequest, feed_location, split_list
from commitlake.pipelines.lake.feeds.results import RefreshTotals, feed_result
from commitlake.pipelines.lake.feeds.rounds import FeedRound
from commitlake.pipelines.lake.feeds.source_times import record_source_times
from commitlake.pipelines.lake.feeds.survey import surveyed
from commitlake.pipelines.lake.targets.compaction import after_refresh, set_deletion_vectors
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import (
    FEED_PROPERTY,
    TableName,
    open_feed,
    state_uri,
    table_uri,
    table_uris,
)
from commitlake.pipelines.lake.targets.locations import expect_vacant, make_directory
from commitlake.pipelines.lake.targets.position import (
    Position,
    fingerprint_before,
)
from commitlake.pipelines.lake.targets.registry import Registration, own_registrations, plan_register
from commitlake.pipelines.lake.targets.result import MaterializeResult
from commitlake.pipelines.lake.targets.resumption import (
    decide,
    expect_accepted,
    find_in_log,
    find_membership,
    rebuild_command,
)
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import APP_PREFIX, Target, TargetChange, change_target
from commitlake.pipelines.storage.log.redactions import last_redaction
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.schemas import ERASURES


@dataclass
class _Progress:
    """What a refresh has done so far, including its attempts that ended in a conflict."""

    request: FeedRequest
    before: FeedState
    retries_failed: bool = True
    spacing: RewriteSpacing | None = None
    may_defer: bool = True
    totals: RefreshTotals = field(default_factory=RefreshTotals)
    sources: set[str] = field(default_factory=set)

    def write(self, work: FeedRound, context: JobContext) -> None:
        """Commit a round's tables, and count those that it got to."""
        try:
            work.write(context.is_interruption)
        finally:
            self.totals.written.update({name: each.written for name, each in work.outcomes.items()})
            self.totals.deleted.update({name: each.deleted for name, each in work.outcomes.items()})
            self.totals.failures |= work.failures

    def waiting(self, uri: str, state: FeedState) -> set[TableName]:
        """Return the tables whose changes a new round defers."""
        uris = self.spacing.waiting() if self.spacing is not None and self.may_defer else None
        return {name for name in state.tables if table_uri(uri, name) in uris} if uris else set()


def materialize_feed(
    context: JobContext,
    to: str,
    topics: Sequence[str] = (),
    *,
    changes: str | None = None,
    time_zone: str | None = None,
    tables: str | Sequence[str] | None = None,
    rebuild: bool = False,
    take_over: bool = False,
    ignore_unreadable: int | None = None,
    reload: str | Sequence[str] | None = None,
    cancel_reload: str | Sequence[str] | None = None,
    source: str | Sequence[str] | None = None,
    deletion_vectors: bool | None = None,
    retries_failed: bool = True,
    spacing: RewriteSpacing | None = None,
    lake: str | None = None,
) -> MaterializeResult:
    """Refresh the feed in a directory, after creating it or adding `topics` if needed. `materialize` documents the options.

    A table that cannot be updated is in the result's `errors`, and does not stop the others. Without
    `retries_failed`, one whose last refresh failed stays stopped, which saves reading its backlog again. With `spacing`, a
    large table may be left to a later refresh, and the result's `next_offset` is then where that will resume. `lake` is
    the directory of `sync` that contains the feed, whose mode then decides who can read a new feed.
    """
    store, spark = context.store, context.spark
    store.expect_writable()
    request = FeedRequest.parse(topics, changes, time_zone, tables, rebuild, take_over, source)
    snapshot = store.snapshot()
    uri = feed_location(snapshot, to)
    if (feed := open_feed(spark, uri)) is None:
        feed = _create(context, uri, request, lake)
    definition = request.definition_for(feed, snapshot)
    if decide(find_membership(snapshot, feed, uri), take_over=take_over).may_lack_erasures:
        _adopt(context, uri, request)
    # Registered before it has rows, so that retention and erasure cannot overlook it.
    _register(context, uri, definition)
    if deletion_vectors is not None and deletion_vectors != definition.deletion_vectors:
        for each in (*table_uris(feed), feed.uri):  # the feed comes last, so an interrupted run is repeated
            set_deletion_vectors(spark, each, deletion_vectors)
    reload, cancel_reload = (None if each is None else split_list(each) for each in (reload, cancel_reload))
    apply_requests(context, uri, definition, reload, cancel_reload, ignore_unreadable)
    progress = _Progress(request, FeedState.of(feed), retries_failed, spacing)
    if progress.before.needs_repair:
        change_target(spark, feed.uri, partial(_advise_repair, context, rebuild))
    try:
        if rebuild and Round.unfinished(feed):
            _finish_round(context, uri, progress.before)
        while (done := retry_conflicts(lambda: _step(context, uri, progress))) is None:
            pass
    finally:
        make_active(spark)
    definition, state, offset = done
    # The feed does not store its connectors, so they are known only to a run that reads all retained messages.
    connectors = progress.sources if rebuild or not feed.position.has_started else set()
    for warning in unmatched_warnings(request.source, definition, connectors):
        context.warn(warning)
    deferred = _deferred_tables(uri, definition, state, spacing)
    return feed_result(
        context, uri, definition, progress.before, state, progress.totals, min([offset, *deferred])
    )


def _deferred_tables(
    uri: str, definition: Definition, state: FeedState, spacing: RewriteSpacing | None
) -> list[int]:
    """Return the offsets at which the deferred tables resume, and tell `spacing` which those are."""
    if spacing is None:
        return []
    offsets: list[int] = []
    for name, entry in state.tables.items():
        if entry.stop and entry.stop.kind == problems.DEFERRED and is_selected(name, definition.tables):
            offsets.append(entry.stop.offset)
            spacing.note_deferred(table_uri(uri, name))
        else:
            spacing.note_current(table_uri(uri, name))
    return offsets


def _advise_repair(context: JobContext, is_rebuild: bool, change: TargetChange) -> None:
    """Tell the user once that an earlier release may have derived tables wrongly."""
    state, feed = FeedState.of(change.target), change.target
    assert feed.definition is not None
    if state.tables and not is_rebuild:
        uri = feed.uri.rpartition("/")[0]
        context.warn(
            f"release 0.4.0 derived the tables of {uri}, and may have misapplied table swaps, stored programs, failovers "
            f"and some decimals. To derive them again, run {rebuild_command(context.store.uri, uri)}"
        )
    state.needs_repair = False
    commit_state(change, feed.definition, state)


def _finish_round(context: JobContext, uri: str, before: FeedState) -> None:
    """Try to finish an interrupted round, which a rebuild abandons. It may be halfway through renaming a table."""
    try:
        retry_conflicts(lambda: _step(context, uri, _Progress(FeedRequest(), before)))
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        context.warn(
            f"an interrupted refresh of {uri} cannot be finished, so tables that it renamed may be wrong: "
            f"{describe_failure(failure)}"
        )


def _register(context: JobContext, uri: str, definition: Definition) -> None:
    registration = Registration(uri, definition.topic, None, context.store.uri)
    if registration not in own_registrations(context.store.snapshot()):
        context.commit(lambda snapshot: plan_register(snapshot, registration))


def _create(context: JobContext, uri: str, request: FeedRequest, lake: str | None) -> Target:
    snapshot = context.store.snapshot()
    definition = request.new_definition(snapshot, uri)
    expect_vacant(snapshot, Target(context.spark, uri), is_feed=True)
    warn_of_stray_space(context, uri)
    create_top_directory(context.spark, lake or uri)

    def create(change: TargetChange) -> None:
        if not change.target.version.exists:
            make_directory(change.target.uri)
            state = FeedState(topic_patterns=request.topic_patterns)
            state.identify()
            change.define(definition, context.store.uri, STATE_SCHEMA, {FEED_PROPERTY: state.to_json()})
            change.commit()
            context.wrote = True

    change_target(context.spark, state_uri(uri), create)
    return Target(context.spark, state_uri(uri))


def _adopt(context: JobContext, uri: str, request: FeedRequest) -> None:
    """Become the owner of the feed and its tables, and note that they may have missed erasures. The feed comes last."""
    snapshot, owner = context.store.snapshot(), context.store.uri
    log, feed = read_log_offsets(snapshot), Target(context.spark, state_uri(uri))
    if not feed.belongs_to(owner):
        found = find_in_log(snapshot, log, feed, furthest_position(feed))
        expect_accepted(decide(found, rebuild=request.rebuild, take_over=True), snapshot, feed, uri)

    def adopt(change: TargetChange) -> None:
        target = change.target
        if target.definition is None:
            return
        if not target.belongs_to(owner):
            change.define(target.definition, owner, target.rows.schema)
            # Truncations are numbered by each store on its own.
            change.versions |= {
                f"{APP_PREFIX}{each}append_seq": log.append_seq for each in ("", "round_end.")
            }
        change.mark_unchecked()
        change.commit()

    for each in (*table_uris(feed), feed.uri):
        change_target(context.spark, each, adopt)


def _step(context: JobContext, uri: str, progress: _Progress) -> tuple[Definition, FeedState, int] | None:
    """Change the feed's definition, or run one round. Return its definition, state and offset if it is up to date."""
    change = TargetChange(target_session(context.spark), state_uri(uri))
    change.set_size(QuerySize.SMALL)  # the feed's own table has no rows
    feed, snapshot = change.target, context.store.snapshot()  # the log is pinned last, as for any target
    snapshot.version(ERASURES)
    assert feed.definition is not None
    state, offsets, unfinished = FeedState.of(feed), read_log_offsets(snapshot), Round.unfinished(feed)
    stored = StoredFeed(feed.definition, state, Offset(feed.position.offset), unfinished is not None)
    request = progress.request
    log = FeedLog(snapshot, offsets, replace(request, take_over=False).definition_for(feed, snapshot))
    waiting, started_at = () if unfinished else progress.waiting(uri, state), time.monotonic()
    restart = find_restart(feed, stored, log, request.rebuild)
    if (decision := decide_reconfiguration(stored, log, request.topic_patterns, restart)) is not None:
        _reconfigure(context, change, stored, log, decision)
        progress.request = replace(request, rebuild=False)
        return None
    log = replace(log, definition=stored.definition)
    # The run that began an unfinished round may have resumed the tables that had failed.
    retries_failed = progress.retries_failed or unfinished is not None
    terms = RoundTerms(stored.definition, stored.position, log.min_offset, retries_failed, waiting)
    if (this := unfinished or _new_round(feed, state, log, terms)) is None:
        return stored.definition, state, stored.position
    if (committed := _run_round(context, change, state, log, terms, this, progress)) is None:
        progress.may_defer = False
        return None
    if progress.spacing is not None:
        for written in committed:
            progress.spacing.note_refresh(written.target, started_at)
    after_refresh(context, committed)
    return None if unfinished or state.awaits_replay else (stored.definition, state, this.end.offset)


def _new_round(feed: Target, state: FeedState, log: FeedLog, terms: RoundTerms) -> Round | None:
    """Return the next round, or None if the feed is up to date."""
    end = new_round_end(state, terms, confirm_offset(log.snapshot, log.offsets.next_offset))
    if end is None:
        return None
    return Round.after(feed, Position(end, fingerprint_before(log.snapshot, end), log.offsets.append_seq))


def _run_round(
    context: JobContext,
    change: TargetChange,
    state: FeedState,
    log: FeedLog,
    terms: RoundTerms,
    this: Round,
    progress: _Progress,
) -> list[TargetChange] | None:
    """Run a round, update `state`, and return the written tables. None if it must be planned without deferring any."""
    spark, uri, definition = change.target.spark, change.target.uri.rpartition("/")[0], log.definition
    is_new = Round.unfinished(change.target) is None
    starts, end = round_starts(state, terms), this.end.offset
    if is_new:  # a later loss may be above the end of an unfinished round
        state.losses = find_losses(log, state, end)
    with surveyed(log.snapshot, spark, definition, starts, end, state.ids) as survey:
        progress.sources |= {each.sent_as[0] for each in survey.events if isinstance(each, RowEvent)}
        record_source_times(context, survey.events, log.offsets.append_seq)
        work = FeedRound(spark, uri, log, state, terms, this, survey)
        has_tables = work.plan()
        if work.needs_waiting:
            return None
        if has_tables:
            if is_new:
                change = _begin(change, definition, this, state)
            _expect_no_erasure(context, log.snapshot)
            progress.write(work, context)
    mark_replays(state, work.replay_findings)
    change.versions |= this.finished
    commit_state(change, definition, state, this.end)
    context.wrote = True
    return work.committed


def _begin(change: TargetChange, definition: Definition, this: Round, planned: FeedState) -> TargetChange:
    """Commit a round's end and the names of its new tables, and return the change that will finish it."""
    state = FeedState.of(change.target)
    new = (name for name, entry in planned.tables.items() if name not in state.tables and not entry.stop)
    state.tables |= {name: TableEntry() for name in new}
    change.versions |= this.begun
    commit_state(change, definition, state)
    final_change = TargetChange(change.spark, change.target.uri)
    # The round's last commit would undo an edit of the state that came in between.
    is_edited = final_change.target.version.table_property(FEED_PROPERTY) != state.to_json()
    if is_edited or Round.unfinished(final_change.target) != this:
        raise CommitConflictError(f"Another run has advanced {change.target.uri}.")
    return final_change


def _expect_no_erasure(context: JobContext, read: Snapshot) -> None:
    """An erasure that begins after this check finds the round's tables, and conflicts with its commits to them."""
    latest = context.store.snapshot()
    if (last_redaction(latest), latest.version(ERASURES)) != (last_redaction(read), read.version(ERASURES)):
        raise CommitConflictError("Messages were erased during the refresh.")


def _reconfigure(
    context: JobContext, change: TargetChange, stored: StoredFeed, log: FeedLog, decision: Reconfiguration
) -> None:
    """Commit a new definition, or the restart of the feed."""
    uri, definition, position = change.target.uri.rpartition("/")[0], log.definition, None
    if (restart := decision.restart) is not None:
        if restart.rewinds_to is not None:
            context.warn(
                f"the log was truncated at byte {restart.rewinds_to}, so the tables of {uri} are derived again"
            )
        position = Position(log.min_offset, append_seq=log.offsets.append_seq)
        change.versions |= Round.after(change.target, position).finished  # abandons an unfinished round
    events = earlier_events(change.target.spark, stored, log, decision.searched_topics)
    state = reconfigured(stored, decision, events, log)
    _register(context, uri, definition)
    commit_state(change, definition, state, position)
    context.wrote = True
    if definition.tables != stored.definition.tables and (left_out := _left_out(state, definition)):
        context.warn(
            f"{table_status.labels(left_out)}: not in --tables, so the tables keep their rows but get no more changes"
        )


def _left_out(state: FeedState, definition: Definition) -> list[TableName]:
    """Return the existing tables that the definition does not select."""
    written = (name for name, entry in state.tables.items() if entry.is_written)
    return sorted(name for name in written if not is_selected(name, definition.tables))
