"""Bring one target up to date with the log, in a single commit.

A refresh normally processes the messages after the target's position. After a log truncation, after a schema change that
affects earlier messages, or to rebuild, it first rewinds: it drops the rows that it is about to derive again. Rows of
expired messages are kept, because they cannot be derived again.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.query_size import QuerySize, in_one_task
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.errors import BadInput, Command
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.doubts import NONE, DoubtMarks, topic_table_doubts
from commitlake.pipelines.lake.targets.position import (
    Position,
    fingerprint_before,
    for_topic,
    schema_hashes,
)
from commitlake.pipelines.lake.targets.registry import masters_targets
from commitlake.pipelines.lake.targets.resumption import (
    Findings,
    Resumption,
    decide,
    expect_accepted,
    expect_owner,
    find_in_log,
    mark_for_erasures,
    unapplied_truncation,
)
from commitlake.pipelines.lake.targets.sessions import size_of_range
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target, TargetChange, change_target, row_count
from commitlake.pipelines.lake.targets.upkeep import after_refresh
from commitlake.pipelines.lake.topics.body_errors import count_body_errors, errors_of
from commitlake.pipelines.lake.topics.deleted_keys import DeletedKeys, erased_offsets
from commitlake.pipelines.lake.topics.inferred_schema import widen_inferred_schema
from commitlake.pipelines.lake.topics.notices import renaming_notice, retyping_notice, unused_warning
from commitlake.pipelines.lake.topics.overtaking import after_outages, first_overtaken, may_be_overtaken
from commitlake.pipelines.lake.topics.rewinding import (
    KeptRows,
    has_inferred_schema,
    rewind,
    without_deletions,
)
from commitlake.pipelines.lake.topics.rows import (
    body_field_names,
    earliest_version,
    stored_messages,
    target_rows,
    topic_messages,
)
from commitlake.pipelines.lake.topics.schema_changes import first_reinterpreted
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.lake.topics.upsert import (
    apply_changes,
    as_changes,
    key_columns,
    with_history,
)
from commitlake.pipelines.storage.body_schemas.decoding import decoded_by_java
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.log.archive_positions import Outages
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.direct_reads import is_always_null
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
from commitlake.pipelines.storage.views.read_only_sql import sql_errors

Options = Mapping[str, str | Sequence[str] | bool | None]


@dataclass(frozen=True)
class RefreshRequest:
    """A request to refresh one target.

    Attributes:
        options: The arguments of `Definition.with_options`.
        scan: New messages that were read for several targets.
        spacing: In a repeating run, it may leave an upsert target to a later refresh.
        lake: The directory of `sync` that contains the target. Its mode decides who can read a new table.
    """

    topic: str | None = None
    options: Options = field(default_factory=dict)
    rebuild: bool = False
    take_over: bool = False
    scan: SharedScan | None = None
    spacing: RewriteSpacing | None = None
    lake: str | None = None


@dataclass(frozen=True)
class RefreshCounts:
    """The outcome of one refresh. `MaterializeResult` documents the counts."""

    next_offset: int
    written: int = 0
    deleted: int = 0
    body_errors: int = 0
    skipped: int = 0
    truncated_to: int | None = None
    reinterpreted_from: int | None = None
    first_unordered: int | None = None


def refresh(context: JobContext, uri: str, request: RefreshRequest) -> RefreshCounts:
    """Refresh an existing target, and report truncations and messages that could not be used."""
    with nullcontext() if request.scan is None else request.scan.in_use():
        counts = change_target(context.spark, uri, lambda change: _refresh(context, change, request))
    if counts.truncated_to is not None:
        context.warn(
            f"the log was truncated at byte {counts.truncated_to}, so the rows of later messages were removed from {uri}"
        )
    if counts.reinterpreted_from is not None:
        context.info(
            f"the new body schema changes the message at byte {counts.reinterpreted_from}, so rows of {uri} were "
            "derived again"
        )
    return counts


def requested_definition(target: Target, store: OpenStore, request: RefreshRequest) -> Definition:
    """Return the definition to refresh an existing target with. Raises BadInput if the request does not fit the target."""
    stored = target.definition
    if stored is None:
        remedy = Command.of("materialize", store.uri, "--to", target.uri, "--unregister")
        raise BadInput(
            f"There is no materialized table at {target.uri}. Create it again with --topic and its other options, or "
            f"remove it from the store with {remedy}.",
            code="TARGET_NOT_FOUND",
            remedy=remedy,
        )
    if request.topic not in (None, stored.topic):
        raise BadInput(
            f"{target.uri} holds topic {stored.topic!r}, not {request.topic!r}; choose another location.",
            code="TARGET_OF_ANOTHER_TOPIC",
        )
    expect_owner(Snapshot(store), target, target.uri, request.take_over)
    definition = stored.with_options(**request.options)  # type: ignore[arg-type]
    changed = definition.changed_options(stored)
    if changed and target.position.has_started and not request.rebuild:
        raise BadInput(
            f"{target.uri} was created with a different {' and '.join(changed)}. Add --rebuild to apply the change, or "
            "leave out the option to keep the stored value.",
            code="TARGET_DEFINITION_CHANGED",
        )
    return definition


def find_resumption(snapshot: Snapshot, log: LogOffsets, target: Target, rebuild: bool = False) -> Findings:
    """Compare a topic's target with the log. `log` starts where the topic's retained messages do."""
    position = target.position
    found = find_in_log(snapshot, log, target, position)
    if rebuild or not position.has_started:
        return found
    return replace(
        found,
        foreign_change=next(reversed(target.foreign_changes()), None),
        is_schema_replaced=position.body_schema not in schema_hashes(snapshot, target.topic or ""),
        expired=range(position.offset, log.min_offset),
    )


def needs_only_new_messages(snapshot: Snapshot, log: LogOffsets, target: Target) -> bool:
    """Return whether a target is up to date, apart from messages after its position."""
    return (
        _has_latest_schema(snapshot, target)
        and decide(find_resumption(snapshot, log, target)).action == "continue"
    )


def _has_latest_schema(snapshot: Snapshot, target: Target) -> bool:
    return target.position.body_schema == schema_hashes(snapshot, target.topic or "")[-1]


@dataclass(frozen=True)
class _Plan:
    """The messages that a refresh applies, at the offsets [start, end).

    Attributes:
        log: Its start is that of the topic's retained messages.
        is_rebuild: Whether no row of a retained message stays, as in a new target.
        replays: Whether it reads all retained messages.
        outages: The topic's `Outages.changes`, as of a time before the log was read. 0 unless the log's order matters.
    """

    snapshot: Snapshot
    log: LogOffsets
    definition: Definition
    decision: Resumption
    is_rebuild: bool
    replays: bool
    start: int
    end: int
    marks: DoubtMarks
    outages: int

    @property
    def is_small_append(self) -> bool:
        """Whether it reads few messages, and none of the target's rows."""
        is_append = self.decision.action == "continue" and not self.definition.upsert_key
        return is_append and size_of_range(self.start, self.end) is QuerySize.SMALL

    @property
    def may_wait(self) -> bool:
        """Whether it only applies new messages to an upsert target, whose rows are otherwise right."""
        is_routine = self.decision.action == "continue" and self.decision.findings.is_own
        return is_routine and bool(self.definition.upsert_key)

    def bounds(self, stored: StructType) -> dict[str, int]:
        """Return, by column, the value below which the stored rows stay."""
        bounds = {} if self.decision.rewinds_to is None else {OFFSET: self.decision.rewinds_to}
        if self.replays:
            column = VERSION if VERSION in stored.names else OFFSET
            bounds[column] = min(self.log.min_offset, bounds.get(column, self.log.min_offset))
        return bounds


def _refresh(context: JobContext, change: TargetChange, request: RefreshRequest) -> RefreshCounts:
    target, spacing, started_at = change.target, request.spacing, time.monotonic()
    plan = _plan(context, target, request)
    if _is_up_to_date(plan, target):
        if spacing is not None:
            spacing.note_current(target.uri)
        return RefreshCounts(plan.end)
    if spacing is not None and plan.may_wait and target.uri in spacing.waiting():
        spacing.note_deferred(target.uri)
        return RefreshCounts(plan.start)
    snapshot, definition, found = plan.snapshot, plan.definition, plan.decision.findings
    scan = request.scan
    if scan is not None and not scan.covers(snapshot, definition.topic, plan.start, plan.end):
        scan = None
    if _widen_schema(context, plan, target, scan):
        return _refresh(context, change, request)

    change.set_size(QuerySize.small_if(plan.is_small_append))
    messages = _messages(plan, change.spark, scan)
    rows, schema = target_rows(snapshot, messages, definition, target.rows.schema)
    kept = rewind(snapshot, change, definition, schema, plan.bounds(target.rows.schema), plan.is_rebuild)
    if not found.is_own or (definition, schema) != (target.definition, target.rows.schema):
        change.define(definition, context.store.uri, schema)
    mark_for_erasures(change, plan.decision)
    with sql_errors():  # the user's expressions can fail on a message
        write = _upsert if definition.upsert_key else _append
        counts, errors = write(plan, change, messages, rows, schema, kept)
        undecoded = count_body_errors(errors, target, plan.start, plan.marks.accepted_to)
        marks = _doubt_marks(plan, change, schema, (undecoded.first_offset, counts.first_unordered))
    marks = replace(marks, body_error_ms=context.now_ms) if undecoded.new else marks
    change.versions |= marks.versions_after(plan.marks)
    change.commit(_end_position(plan))
    context.wrote = True
    if spacing is not None and definition.upsert_key:
        spacing.note_refresh(target, started_at)
    after_refresh(context, [change])

    _report_columns(context, snapshot, target, definition, schema)
    _warn_of_lost_rows(context, plan, target)
    if warning := unused_warning(target.uri, definition, undecoded.new, counts.skipped):
        context.warn(warning)
    if marks.reordered_at not in (NONE, plan.marks.reordered_at):
        (*_, doubt) = topic_table_doubts(marks, {}, context.store.uri, target.uri)
        context.warn(f"{target.uri} is inexact. {doubt.text}")
    return replace(
        counts,
        body_errors=undecoded.count,
        truncated_to=found.truncated_to,
        reinterpreted_from=found.reinterpreted_from,
    )


def _plan(context: JobContext, target: Target, request: RefreshRequest) -> _Plan:
    """Decide how the target resumes, and which messages that takes."""
    definition, position = requested_definition(target, context.store, request), target.position
    # The log is pinned after the target, so that a deletion from the log and then the target makes this change conflict.
    snapshot = context.store.snapshot()
    follows_log = definition.upsert_key and not definition.order_by
    outages = Outages.read(snapshot, [definition.topic]).changes[definition.topic] if follows_log else 0
    log = read_log_offsets(snapshot)
    is_rebuild = request.rebuild or not position.has_started
    is_known = target.belongs_to(context.store.uri) and unapplied_truncation(snapshot, log, target) is None
    log = for_topic(snapshot, log, definition.topic, position if is_known and not is_rebuild else None)

    decided = partial(decide, rebuild=request.rebuild, take_over=request.take_over)
    found = find_resumption(snapshot, log, target, request.rebuild)
    decision = expect_accepted(decided(found), snapshot, target, target.uri)
    if not is_rebuild:  # this may scan the log, so it follows the refusals
        reinterpreted = first_reinterpreted(snapshot, definition.topic, position, log.min_offset)
        decision = decided(replace(found, reinterpreted_from=reinterpreted))

    # Rewinding a key needs its earlier states, which may be anywhere in the log.
    replays = is_rebuild or (decision.action == "rewind" and bool(definition.upsert_key))
    resumed_at = position.offset if decision.rewinds_to is None else decision.rewinds_to
    start = log.min_offset if replays else max(log.min_offset, resumed_at)
    end = max(start, confirm_offset(snapshot, log.next_offset))
    return _Plan(
        snapshot, log, definition, decision, is_rebuild, replays, start, end, DoubtMarks.of(target), outages
    )


def _is_up_to_date(plan: _Plan, target: Target) -> bool:
    return (
        plan.decision.action == "continue"
        and plan.decision.findings.is_own
        and (plan.end, plan.definition) == (target.position.offset, target.definition)
        and _has_latest_schema(plan.snapshot, target)
    )


def _widen_schema(context: JobContext, plan: _Plan, target: Target, scan: SharedScan | None) -> bool:
    """Fit an inferred schema to the planned messages, and return whether it has changed."""
    has_select = plan.definition.select or (target.definition and target.definition.select)
    topic, log_start = plan.definition.topic, plan.log.min_offset
    examined = None if scan is None else scan.sample(plan.snapshot, topic)
    return widen_inferred_schema(
        context,
        plan.snapshot,
        topic,
        log_start,
        plan.start,
        plan.end,
        None if has_select else target,
        examined,
    )


def _messages(plan: _Plan, spark: SparkSession, scan: SharedScan | None) -> DataFrame:
    """Return the typed view of the planned messages."""
    snapshot, topic, only_java = plan.snapshot, plan.definition.topic, False
    stored = scan.messages(topic) if scan else stored_messages(snapshot, topic, plan.start, plan.end)
    history = read_histories(snapshot).get(topic)
    if history is not None and scan is not None:
        only_java = scan.needs_only_java(history)
    elif history is not None and size_of_range(plan.start, plan.end) is QuerySize.SMALL:
        only_java = topic in decoded_by_java(in_one_task(moved(stored, spark)), [history])
    return topic_messages(snapshot, spark, topic, plan.start, plan.end, stored, plan.definition, only_java)


def _append(
    plan: _Plan,
    change: TargetChange,
    messages: DataFrame,
    rows: DataFrame,
    schema: StructType,
    kept: KeptRows,
) -> tuple[RefreshCounts, DataFrame | None]:
    """Write the rows. Return the counts, and the offset and `body_error` of each message unless none has one."""
    if kept.carried is not None:
        change.add(kept.carried)
    added = change.add(rows)
    counts = RefreshCounts(plan.end, row_count(added))
    if plan.definition.select:
        return counts, errors_of(messages)
    if is_always_null(change.spark, change.target.uri, added, BODY_ERROR):
        return counts, None
    columns = StructType([schema[OFFSET], schema[BODY_ERROR]])
    return counts, change.read_added(added, columns)  # cheaper than decoding again


def _upsert(
    plan: _Plan,
    change: TargetChange,
    messages: DataFrame,
    rows: DataFrame,
    schema: StructType,
    kept: KeptRows,
) -> tuple[RefreshCounts, DataFrame | None]:
    """Apply the rows as changes to their keys. Returns the same as `_append`."""
    target, definition, carried, dropped = change.target, plan.definition, kept.carried, 0
    changes = _changes(plan.snapshot, messages, rows, definition, schema, plan.log.min_offset, plan.start)
    erased = (
        erased_offsets(plan.snapshot, _common_end(plan)) if plan.replays and definition.order_by else None
    )
    deleted_keys = DeletedKeys(change, definition, plan.bounds(target.rows.schema), plan.is_rebuild, erased)
    if carried is not None and plan.is_rebuild and definition.delete_where:
        deleted_keys.include_matching(carried)
        carried, dropped = without_deletions(target, carried, definition.delete_where)
    applied = apply_changes(
        change, changes, definition, deleted_keys, kept.files, carried, schema, plan.marks.accepted_to
    )
    counts = RefreshCounts(plan.end, applied.written, applied.deleted + dropped, skipped=applied.skipped)
    return replace(counts, first_unordered=applied.first_unordered), errors_of(messages)


def _common_end(plan: _Plan) -> int:
    """Return the offset below which the target was derived from this log. A log that differs does so from its failover."""
    found = plan.decision.findings
    if found.truncated_to is not None:
        return found.truncated_to
    return found.offset if found.is_same_log else read_epochs(plan.snapshot)[-1].start_offset


def _end_position(plan: _Plan) -> Position:
    snapshot, log = plan.snapshot, plan.log
    body_schema = schema_hashes(snapshot, plan.definition.topic)[-1]
    return Position(
        plan.end, fingerprint_before(snapshot, plan.end), log.append_seq, body_schema, log.min_offset
    )


def _changes(
    snapshot: Snapshot,
    messages: DataFrame,
    rows: DataFrame,
    definition: Definition,
    schema: StructType,
    log_start: int,
    start: int,
) -> DataFrame:
    """Return the changes of an upsert: the new `rows`, and the history of any key that a resent message changes."""
    changes = as_changes(rows, definition, log_start)
    needs_history = start > log_start and not definition.order_by  # tombstones replace it
    earliest = earliest_version(snapshot, definition.topic, messages, log_start) if needs_history else None
    if earliest is None or earliest >= start:
        return changes
    earlier = topic_messages(snapshot, rows.sparkSession, definition.topic, earliest, start)
    # Copies of still older messages were weighed against their own history when they arrived.
    history = as_changes(target_rows(snapshot, earlier, definition, schema)[0], definition, earliest)
    return with_history(changes, history, key_columns(rows, definition), start)


def _doubt_marks(
    plan: _Plan, change: TargetChange, schema: StructType, skipped: Iterable[int | None]
) -> DoubtMarks:
    """Return the marks after a refresh that could not apply the messages at the offsets `skipped`."""
    definition, marks = plan.definition, plan.marks
    if not definition.upsert_key:
        return marks.rederived_from(0)
    reordered = None
    if not definition.order_by:
        new = range(max(plan.start, marks.accepted_to), plan.end)
        if new and may_be_overtaken(marks, plan.outages, plan.replays):
            earlier = plan.start if plan.replays else max(marks.ordered_to, plan.log.min_offset)
            reordered = first_overtaken(plan.snapshot, change.spark, definition, schema, earlier, new)
        if plan.end == plan.log.next_offset:  # otherwise the last messages of an outage may be ahead
            marks = after_outages(marks, plan.outages, plan.start)
    marks = marks.rederived_from(plan.start) if plan.replays else marks
    return marks.with_findings(min((each for each in skipped if each is not None), default=None), reordered)


def _warn_of_lost_rows(context: JobContext, plan: _Plan, target: Target) -> None:
    """A rebuild takes the rows of messages that a failover lost for expired ones, if their offsets have expired here."""
    if plan.decision.findings.is_own or target.uri not in masters_targets(plan.snapshot):
        return
    start = read_epochs(plan.snapshot)[-1].start_offset
    end = min(target.position.offset, plan.log.min_offset)
    if start < end and (lost := target.rows.where(F.col(OFFSET).between(start, end - 1)).count()):
        context.warn(
            f"{target.uri} keeps {plural(lost, 'row')} of messages that the failover lost. If those messages have been "
            f"archived or put again, delete the rows WHERE {OFFSET} BETWEEN {start} AND {end - 1}"
        )


def _report_columns(
    context: JobContext, snapshot: Snapshot, target: Target, definition: Definition, schema: StructType
) -> None:
    """Report the renamed and retyped columns that a refresh has committed. `target` is the version before it."""
    old = target.rows.schema if target.position.has_started else StructType()
    if renamed := renaming_notice(target.uri, old, schema, body_field_names(snapshot, definition)):
        context.info(renamed)
    if retyped := retyping_notice(target.uri, old, schema):
        if has_inferred_schema(snapshot, definition.topic):
            context.warn(
                f"{retyped} to fit the messages. To choose the types, record a schema with `commitlake topics body-schema`"
            )
        else:
            context.info(retyped)
