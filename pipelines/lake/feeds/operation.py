"""Create a change feed, and bring its tables up to date."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile

from pyspark.sql import SparkSession
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.query_size import tune_for_small_data
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import BadInput, CommitConflictError, StoreError, describe_failure
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.feeds import problems
from commitlake.pipelines.lake.feeds.planning import names_in, resolved
from commitlake.pipelines.lake.feeds.request import FeedRequest, feed_location
from commitlake.pipelines.lake.feeds.rounds import FeedLog, FeedRound, round_starts
from commitlake.pipelines.lake.feeds.survey import surveyed
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_state import (
    FEED_PROPERTY,
    FeedState,
    Round,
    TableEntry,
    TableName,
    is_selected,
    open_feed,
    state_uri,
    table_uri,
    table_uris,
)
from commitlake.pipelines.lake.targets.locations import expect_vacant, make_directory
from commitlake.pipelines.lake.targets.position import (
    ABSENT,
    Position,
    continues,
    fingerprint_before,
    last_continued,
    truncated_to,
)
from commitlake.pipelines.lake.targets.registry import Registration, own_registrations, plan_register
from commitlake.pipelines.lake.targets.result import FeedTable, MaterializeResult
from commitlake.pipelines.lake.targets.rows import target_session
from commitlake.pipelines.lake.targets.target import APP_PREFIX, Target, TargetChange, change_target
from commitlake.pipelines.storage.log.redactions import last_redaction
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.schemas import CUTS, ERASURES

# Up to this range of the log, a round is faster with the settings for small data.
SMALL_ROUND_BYTES = 4 * 1024**2
_STATE_SCHEMA = t.StructType([t.StructField(OFFSET, t.LongType())])


@dataclass
class _Progress:
    """What a refresh has done so far, including its attempts that ended in a conflict."""

    request: FeedRequest
    before: FeedState
    retries_failed: bool = True
    written: Counter[TableName] = field(default_factory=Counter)
    deleted: Counter[TableName] = field(default_factory=Counter)
    failures: dict[TableName, Exception] = field(default_factory=dict)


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
    retries_failed: bool = True,
) -> MaterializeResult:
    """Refresh the feed in a directory, after creating it or adding `topics` if needed. `materialize` documents the options.

    A table that cannot be updated is in the result's `errors`, and does not stop the others. Without
    `retries_failed`, one whose last refresh failed stays stopped, which saves reading its backlog again.
    """
    store, spark = context.store, context.spark
    store.expect_writable()
    request = FeedRequest.parse(topics, changes, time_zone, tables, rebuild, take_over)
    snapshot = store.snapshot()
    uri = feed_location(snapshot, to)
    if (feed := open_feed(spark, uri)) is None:
        feed = _create(context, uri, request)
    is_registered = any(each.uri == uri for each in own_registrations(snapshot))
    definition = request.definition_for(feed, snapshot)
    if not feed.belongs_to(store.uri) or (feed.position.has_started and not is_registered):
        _adopt(context, uri, request)
    # Registered before it has rows, so that retention and erasure cannot overlook it.
    _register(context, uri, definition)
    if ignore_unreadable is not None:
        change_target(spark, feed.uri, partial(_ignore_unreadable, context, ignore_unreadable))
    progress = _Progress(request, FeedState.of(feed), retries_failed)
    try:
        if rebuild and Round.unfinished(feed):
            _finish_round(context, uri, progress.before)
        while (done := retry_conflicts(lambda: _step(context, uri, progress))) is None:
            pass
    finally:
        make_active(spark)
    return _result(context, uri, progress, *done)


def _ignore_unreadable(context: JobContext, offset: int, change: TargetChange) -> None:
    state, definition = FeedState.of(change.target), change.target.definition
    assert definition is not None
    if not state.ignore_unreadable(offset):
        reported = ", ".join(f"{last} in topic {topic}" for topic, last in sorted(state.unreadable.items()))
        raise BadInput(
            f"--ignore-unreadable is {offset!r}; expected the offset of a topic's last unreadable message: "
            f"{reported or 'the feed has none'}.",
            code="INVALID_OPTION",
        )
    _commit_state(change, definition, state)
    context.wrote = True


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


def _create(context: JobContext, uri: str, request: FeedRequest) -> Target:
    snapshot = context.store.snapshot()
    definition = request.new_definition(snapshot, uri)
    expect_vacant(snapshot, Target(context.spark, uri), is_feed=True)
    warn_of_stray_space(context, uri)

    def create(change: TargetChange) -> None:
        if not change.target.version.exists:
            make_directory(change.target.uri)
            state = FeedState(topic_patterns=request.topic_patterns)
            change.define(definition, context.store.uri, _STATE_SCHEMA, {FEED_PROPERTY: state.to_json()})
            change.commit()
            context.wrote = True

    change_target(context.spark, state_uri(uri), create)
    return Target(context.spark, state_uri(uri))


def _adopt(context: JobContext, uri: str, request: FeedRequest) -> None:
    """Become the owner of the feed and its tables, and note that they may have missed erasures. The feed comes last."""
    snapshot, owner = context.store.snapshot(), context.store.uri
    log, feed = read_log_offsets(snapshot), Target(context.spark, state_uri(uri))
    if not feed.belongs_to(owner) and not request.rebuild:
        _expect_same_log(snapshot, log, uri, _furthest(feed))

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
        change.set_erasure_mark(replace(target.erasure_mark, unchecked=1))
        change.commit()

    for each in (*table_uris(feed), feed.uri):
        change_target(context.spark, each, adopt)


def _furthest(feed: Target) -> Position:
    """Return the position up to which any of the tables may have rows."""
    unfinished = Round.unfinished(feed)
    return feed.position if unfinished is None else unfinished.end


def _expect_same_log(snapshot: Snapshot, log: LogOffsets, uri: str, position: Position) -> None:
    if not continues(snapshot, log, position):
        raise StoreError(
            f"{uri} was derived from a log that differs from this one before byte {position.offset}, as after a restore "
            "or a failover that lost messages. Run with --rebuild to make it match this log.",
            code="TARGET_DIVERGED",
        )


def _commit_state(
    change: TargetChange, definition: Definition, state: FeedState, at: Position | None = None
) -> None:
    feed, text = change.target, state.to_json()
    if (definition, text) != (feed.definition, feed.version.table_property(FEED_PROPERTY)):
        change.define(definition, feed.owner or "", _STATE_SCHEMA, {FEED_PROPERTY: text})
    change.commit(at)


def _step(context: JobContext, uri: str, progress: _Progress) -> tuple[Definition, FeedState, int] | None:
    """Change the feed's definition, or run one round. Return its definition, state and offset if it is up to date."""
    spark = target_session(context.spark)
    change = TargetChange(spark, state_uri(uri))
    feed, snapshot = change.target, context.store.snapshot()  # the log is pinned last, as for any target
    snapshot.version(ERASURES)
    state, offsets, unfinished = FeedState.of(feed), read_log_offsets(snapshot), Round.unfinished(feed)
    definition = replace(progress.request, take_over=False).definition_for(feed, snapshot)
    # The run that began an unfinished round may have resumed such tables.
    log = FeedLog(snapshot, offsets, definition, progress.retries_failed or unfinished is not None)
    if _reconfigure(context, change, log, state, progress.request):
        progress.request = replace(progress.request, rebuild=False)
        return None
    definition, position = log.definition, feed.position.offset
    starts = round_starts(state, log, position)
    end = unfinished.end.offset if unfinished else max(*starts, confirm_offset(snapshot, offsets.next_offset))
    if starts == {end} == {position} and not (unfinished or state.awaits_replay):
        return definition, state, position
    this = unfinished or Round.after(
        feed, Position(end, fingerprint_before(snapshot, end), offsets.append_seq)
    )
    if end - min(starts) <= SMALL_ROUND_BYTES:
        tune_for_small_data(spark)
    with surveyed(snapshot, spark, definition.changes, definition.topics, starts, end) as survey:
        work = FeedRound(spark, uri, log, state, position, this, survey)
        if work.plan():
            if unfinished is None:
                change = _begin(change, definition, this, state)
            _expect_no_erasure(context, snapshot)
            try:
                work.write(context.is_interruption)
            finally:
                progress.written.update({name: each.written for name, each in work.outcomes.items()})
                progress.deleted.update({name: each.deleted for name, each in work.outcomes.items()})
                progress.failures |= work.failures
    state.must_replay = False
    change.versions |= this.finished
    _commit_state(change, definition, state, this.end)
    context.wrote = True
    return None if unfinished or state.awaits_replay else (definition, state, end)


def _begin(change: TargetChange, definition: Definition, this: Round, planned: FeedState) -> TargetChange:
    """Commit a round's end and the names of its new tables, and return the change that will finish it."""
    state = FeedState.of(change.target)
    new = (name for name, entry in planned.tables.items() if name not in state.tables and not entry.stop)
    state.tables |= {name: TableEntry() for name in new}
    change.versions |= this.begun
    _commit_state(change, definition, state)
    final_change = TargetChange(change.spark, change.target.uri)
    if Round.unfinished(final_change.target) != this:
        raise CommitConflictError(f"Another run has advanced {change.target.uri}.")
    return final_change


def _expect_no_erasure(context: JobContext, read: Snapshot) -> None:
    """An erasure that begins after this check finds the round's tables, and conflicts with its commits to them."""
    latest = context.store.snapshot()
    if (last_redaction(latest), latest.version(ERASURES)) != (last_redaction(read), read.version(ERASURES)):
        raise CommitConflictError("Messages were erased during the refresh.")


def _reconfigure(
    context: JobContext, change: TargetChange, log: FeedLog, state: FeedState, request: FeedRequest
) -> bool:
    """Commit a new definition or the need for a replay, if there is one, and return whether there was."""
    feed, snapshot, offsets, definition = change.target, log.snapshot, log.offsets, log.definition
    uri, furthest, stored = feed.uri.rpartition("/")[0], _furthest(feed), feed.definition
    assert stored is not None
    truncations = [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)]
    lost_from = truncated_to(furthest, truncations, offsets.append_seq)
    gaps = _gaps(feed, log, state)
    if lost_from is not None:
        context.warn(f"the log was truncated at byte {lost_from}, so the tables of {uri} are derived again")
    elif request.rebuild and not continues(snapshot, offsets, furthest):
        common = _common_end(feed, log)
        gaps |= {topic: end for topic in feed.topics if (end := log.retained_from(topic, 0)) > common}
        lost_from = max([common, *gaps.values()])  # nothing could replace the rows of expired messages
    elif not request.rebuild:
        _expect_same_log(snapshot, offsets, uri, furthest)
    if gaps and not request.rebuild:
        raise StoreError(
            f"{uri} needs the log from byte {state.needed_from(feed.position.offset)}, but retention has deleted it up to "
            f"byte {max(gaps.values())}. To continue without the messages in between, run with --rebuild.",
            code="TARGET_BEHIND_RETENTION",
        )
    patterns = sorted({*state.topic_patterns, *request.topic_patterns})
    replays = request.rebuild or lost_from is not None
    if not replays and (Round.unfinished(feed) or (definition, patterns) == (stored, state.topic_patterns)):
        if definition != stored:  # the round must end as it began
            log.definition = stored
        return False
    state.topic_patterns, position = patterns, None
    if replays:
        state.skipped |= {topic: end - 1 for topic, end in gaps.items()}
        if lost_from is not None:  # other messages will have those offsets
            state.ignored = {topic: last for topic, last in state.ignored.items() if last < lost_from}
        state.must_replay = True
        position = Position(offsets.min_offset, append_seq=offsets.append_seq)
        change.versions |= Round.after(feed, position).finished  # abandons an unfinished round
        for name, entry in list(state.tables.items()):
            if entry.stop and entry.stop.kind == problems.FOREIGN and not entry.is_written:
                del state.tables[name]  # so that its directory is checked again
            entry.stop, entry.must_replay = None, False
            entry.lost_from = min(
                (each for each in (lost_from, entry.lost_from) if each is not None), default=None
            )
            entry.has_new_zone |= stored.time_zone not in ("", definition.time_zone)
    else:
        _mark_tables_of(
            change.spark, log, state, {*definition.topics} - {*stored.topics}, feed.position.offset
        )
    _register(context, uri, definition)
    _commit_state(change, definition, state, position)
    context.wrote = True
    if definition.tables != stored.tables and (left_out := _left_out(state, definition)):
        context.warn(
            f"{problems.labels(left_out)}: not in --tables, so the tables keep their rows but get no more changes"
        )
    return True


def _left_out(state: FeedState, definition: Definition) -> list[TableName]:
    """Return the existing tables that the definition does not select."""
    written = (name for name, entry in state.tables.items() if entry.is_written)
    return sorted(name for name in written if not is_selected(name, definition.tables))


def _gaps(feed: Target, log: FeedLog, state: FeedState) -> dict[str, int]:
    """Return, by topic, the offset up to which messages have expired before the feed applied them."""
    offset = feed.position.offset
    if not feed.position.has_started or state.must_replay:
        return {}
    if state.needed_from(offset) < log.offsets.min_offset:
        return {topic: log.retained_from(topic, 0) for topic in feed.topics}
    needed = {topic: state.needed_from(offset, topic) for topic in feed.topics}
    return {topic: end for topic, start in needed.items() if (end := log.retained_from(topic, start)) > start}


def _common_end(feed: Target, log: FeedLog) -> int:
    """Return the last position of a diverged feed that this log may continue, or 0."""
    # A replay begins without a fingerprint, and the positions before it may be in yet another log.
    positions = takewhile(lambda each: each.fingerprint != ABSENT, feed.position_history())
    return last_continued(positions, partial(continues, log.snapshot, log.offsets))


def _mark_tables_of(spark: SparkSession, log: FeedLog, state: FeedState, topics: set[str], end: int) -> None:
    """Have the tables derived again that new topics changed before the feed's position."""
    if topics and log.offsets.min_offset < end:
        definition = log.definition
        with surveyed(
            log.snapshot, spark, definition.changes, sorted(topics), {log.offsets.min_offset}, end
        ) as survey:
            for event in resolved(survey.events, state.tables):
                for name in (each for each in names_in(event) if is_selected(each, definition.tables)):
                    state.tables.setdefault(name, TableEntry()).must_replay = True


def _result(
    context: JobContext, uri: str, progress: _Progress, definition: Definition, state: FeedState, offset: int
) -> MaterializeResult:
    """List the tables that changed or have a problem, and warn about the problems that are new."""
    tables, errors, changes = [], [], definition.changes
    at = problems.FeedLocation(context.store.uri, uri)
    for warning in problems.new_problem_warnings(progress.before, state, definition, at):
        context.warn(warning)
    affected = problems.problems_by_table(state, definition)
    for name, entry in sorted(state.tables.items()):
        found = affected.get(name, [])
        if not is_selected(name, definition.tables) or not (found or name in progress.written):
            continue
        table = FeedTable(".".join(name), table_uri(uri, name), problems.status_of(entry, found))
        table = replace(table, written=progress.written[name], deleted=progress.deleted[name])
        text = problems.describe(found, changes, at)
        if found:
            table = replace(table, code=problems.CAUSES[found[0].kind].code, problem=text)
        if entry.stop:
            errors.append(StoreError(problems.summary([name], True, text), code=table.code))
            if (failure := progress.failures.get(name)) is not None:
                errors[-1].__cause__ = failure
                context.warn(f"{table.uri} was not refreshed: {describe_failure(failure)}")
        tables.append(table)
    if solved := sorted(problems.problems_by_table(progress.before, definition).keys() - affected.keys()):
        context.info(f"no problems remain in {problems.labels(solved)}")
    new = sorted(name for name in progress.written if name not in progress.before.tables)
    if changes == "canal" and (unseen := [name for name in new if not state.tables[name].has_start]):
        context.info(
            f"Canal has no snapshots, so any rows that predate the feed are missing from {problems.labels(unseen)}"
        )
    written, deleted = progress.written.total(), progress.deleted.total()
    if progress.written:
        context.info(f"{uri}: {plural(written, 'row')} written to {plural(len(progress.written), 'table')}")
    return MaterializeResult(
        1,
        written,
        deleted,
        next_offset=offset,
        failed_targets=len(errors),
        errors=tuple(errors),
        tables=tuple(tables),
    )
