"""Bring one target up to date with the log, in a single commit.

A refresh normally processes the messages after the target's position. After a log truncation, after a schema change that
affects earlier messages, or to rebuild, it first rewinds: it drops the rows that it is about to derive again. Rows of
expired messages are kept, because they cannot be derived again.
"""

import time
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.query_size import QuerySize, in_one_task
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.compaction import after_refresh
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.doubts import NONE, DoubtMarks, topic_table_doubts
from commitlake.pipelines.lake.targets.registry import masters_targets
from commitlake.pipelines.lake.targets.resumption import (
    mark_for_erasures,
)
from commitlake.pipelines.lake.targets.sessions import size_of_range
from commitlake.pipelines.lake.targets.target import Target, TargetChange, change_target, row_count
from commitlake.pipelines.lake.topics.body_errors import (
    BodyErrors,
    count_body_errors,
    errors_of,
    first_expired_emptied,
    with_messages_counted,
    with_rows_counted,
)
from commitlake.pipelines.lake.topics.deleted_keys import DeletedKeys, erased_offsets
from commitlake.pipelines.lake.topics.inferred_schema import widen_inferred_schema
from commitlake.pipelines.lake.topics.notices import renaming_notice, retyping_notice, unused_warning
from commitlake.pipelines.lake.topics.overtaking import after_outages, first_overtaken, may_be_overtaken
from commitlake.pipelines.lake.topics.planning import (
    RefreshPlan,
    RefreshRequest,
    common_end,
    end_position,
    is_uncounted,
    is_up_to_date,
    plan_refresh,
)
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
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.lake.topics.undecided import (
    expect_decided_deletions,
    is_undecided,
    skipping_undecided,
)
from commitlake.pipelines.lake.topics.upsert import (
    apply_changes,
    as_changes,
    key_columns,
    with_history,
)
from commitlake.pipelines.storage.body_schemas.decoding import decoded_by_java
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR
from commitlake.pipelines.storage.body_schemas.unfit_fields import is_unreadable
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.direct_reads import is_always_null
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read_only_sql import sql_errors


@dataclass(frozen=True)
class RefreshCounts:
    """The outcome of one refresh. `MaterializeResult` documents the counts."""

    next_offset: int
    written: int = 0
    deleted: int = 0
    body_errors: int = 0
    skipped: int = 0
    total_body_errors: int = 0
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
            f"the message at byte {counts.reinterpreted_from} now decodes differently, so rows of {uri} were "
            "derived again"
        )
    return counts


def _refresh(context: JobContext, change: TargetChange, request: RefreshRequest) -> RefreshCounts:
    target, spacing, started_at = change.target, request.spacing, time.monotonic()
    plan = plan_refresh(context, target, request)
    if is_up_to_date(plan, target):
        if spacing is not None:
            spacing.note_current(target.uri)
        return RefreshCounts(plan.end, total_body_errors=max(0, plan.marks.body_errors))
    if spacing is not None and plan.may_wait and target.uri in spacing.waiting():
        spacing.note_deferred(target.uri)
        return RefreshCounts(plan.start, total_body_errors=max(0, plan.marks.body_errors))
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
        counts, undecoded = write(plan, change, messages, rows, schema, kept)
        marks = _doubt_marks(plan, change, schema, (undecoded.first_undecided, counts.first_unordered))
        marks = _with_body_errors(marks, plan, change, undecoded)
    marks = replace(marks, body_error_ms=context.now_ms) if undecoded.new else marks
    change.versions |= marks.versions_after(plan.marks)
    change.commit(end_position(plan))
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
        total_body_errors=marks.body_errors,
        truncated_to=found.truncated_to,
        reinterpreted_from=found.reinterpreted_from,
    )


def _widen_schema(context: JobContext, plan: RefreshPlan, target: Target, scan: SharedScan | None) -> bool:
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


def _messages(plan: RefreshPlan, spark: SparkSession, scan: SharedScan | None) -> DataFrame:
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
    plan: RefreshPlan,
    change: TargetChange,
    messages: DataFrame,
    rows: DataFrame,
    schema: StructType,
    kept: KeptRows,
) -> tuple[RefreshCounts, BodyErrors]:
    """Write the rows."""
    if kept.carried is not None:
        change.add(kept.carried)
    added = change.add(rows)
    counts = RefreshCounts(plan.end, row_count(added))
    if plan.definition.select:
        return counts, _body_errors(plan, change.target, messages, schema)
    if is_always_null(change.spark, change.target.uri, added, BODY_ERROR):
        return counts, BodyErrors()
    columns = StructType([schema[OFFSET], schema[BODY_ERROR]])
    errors = change.read_added(added, columns).where(F.col(BODY_ERROR).isNotNull())  # saves decoding again
    return counts, count_body_errors(errors, change.target, plan.start)


def _upsert(
    plan: RefreshPlan,
    change: TargetChange,
    messages: DataFrame,
    rows: DataFrame,
    schema: StructType,
    kept: KeptRows,
) -> tuple[RefreshCounts, BodyErrors]:
    """Apply the rows as changes to their keys."""
    target, definition, carried, dropped = change.target, plan.definition, kept.carried, 0
    changes = as_changes(rows, definition, plan.log.min_offset)
    errors = _body_errors(plan, target, messages, schema)
    if errors.count:
        changes = skipping_undecided(plan.snapshot, changes, messages, definition, schema)
    changes = _with_resent_history(plan, messages, changes, schema)
    erased = erased_offsets(plan.snapshot, common_end(plan)) if plan.replays and definition.order_by else None
    deleted_keys = DeletedKeys(change, definition, plan.bounds(target.rows.schema), plan.is_rebuild, erased)
    if carried is not None and plan.is_rebuild and definition.delete_where:
        expect_decided_deletions(plan.snapshot, target.uri, carried, definition, schema)
        deleted_keys.include_matching(carried)
        carried, dropped = without_deletions(target, carried, definition.delete_where)
    applied = apply_changes(
        change, changes, definition, deleted_keys, kept.files, carried, schema, plan.marks.accepted_to
    )
    counts = RefreshCounts(plan.end, applied.written, applied.deleted + dropped, skipped=applied.skipped)
    return replace(counts, first_unordered=applied.first_unordered), errors


def _body_errors(plan: RefreshPlan, target: Target, messages: DataFrame, schema: StructType) -> BodyErrors:
    """Count the errors of the planned messages, for a target with `select` or an upsert key."""

    def makes_inexact() -> Column:
        condition = is_undecided(plan.snapshot, plan.definition, schema)
        if plan.definition.upsert_key:  # with a key from outside the body, NULLs replace the whole row
            condition |= is_unreadable()
        return condition & (F.col(OFFSET) >= plan.marks.accepted_to)

    return count_body_errors(errors_of(messages), target, plan.start, makes_inexact)


def _with_resent_history(
    plan: RefreshPlan, messages: DataFrame, changes: DataFrame, schema: StructType
) -> DataFrame:
    """Add to the changes of an upsert the history of any key that a resent message changes."""
    snapshot, definition, log_start, start = plan.snapshot, plan.definition, plan.log.min_offset, plan.start
    needs_history = start > log_start and not definition.order_by  # tombstones replace it
    earliest = earliest_version(snapshot, definition.topic, messages, log_start) if needs_history else None
    if earliest is None or earliest >= start:
        return changes
    earlier = topic_messages(snapshot, changes.sparkSession, definition.topic, earliest, start)
    # Copies of still older messages were weighed against their own history when they arrived.
    history = as_changes(target_rows(snapshot, earlier, definition, schema)[0], definition, earliest)
    history = skipping_undecided(snapshot, history, earlier, definition, schema)
    return with_history(changes, history, key_columns(changes, definition), start)


def _doubt_marks(
    plan: RefreshPlan, change: TargetChange, schema: StructType, skipped: Iterable[int | None]
) -> DoubtMarks:
    """Return the marks after a refresh that could not apply the messages at the offsets `skipped`."""
    definition, marks = plan.definition, plan.marks
    first_skipped = min((each for each in skipped if each is not None), default=None)
    if not definition.upsert_key:
        kept = marks.rederived_from(plan.start if definition.select else 0)
        return replace(kept, reordered_at=NONE).with_findings(first_skipped, None)
    reordered = None
    if not definition.order_by:
        new = range(max(plan.start, marks.accepted_to), plan.end)
        if new and may_be_overtaken(marks, plan.outages, plan.replays):
            earlier = plan.start if plan.replays else max(marks.ordered_to, plan.log.min_offset)
            reordered = first_overtaken(plan.snapshot, change.spark, definition, schema, earlier, new)
        if plan.end == plan.log.next_offset:  # otherwise the last messages of an outage may be ahead
            marks = after_outages(marks, plan.outages, plan.start)
    marks = marks.rederived_from(plan.start) if plan.replays else marks
    return marks.with_findings(first_skipped, reordered)


def _with_body_errors(
    marks: DoubtMarks, plan: RefreshPlan, change: TargetChange, found: BodyErrors
) -> DoubtMarks:
    """Update the marks about the target's bodies that do not fit."""
    target, log_start = change.target, plan.log.min_offset
    if is_uncounted(target):
        marks = replace(marks, emptied_at=first_expired_emptied(target, marks, log_start))
    if plan.definition.select:
        return with_messages_counted(marks, plan.snapshot, target, range(log_start, plan.start), found)
    only_appends = plan.decision.action == "continue" and not plan.definition.upsert_key
    marks = replace(marks, body_error_at=NONE)
    return with_rows_counted(
        marks, change, found.count, only_appends=only_appends, is_rebuild=plan.is_rebuild
    )


def _warn_of_lost_rows(context: JobContext, plan: RefreshPlan, target: Target) -> None:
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
