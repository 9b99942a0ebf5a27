"""Bring one target up to date with the log, in a single commit.

A refresh normally processes the messages after the target's position. After a log truncation, after a schema change that
affects earlier messages, or to rebuild, it first rewinds: it drops the rows that it is about to derive again. Rows of
expired messages are kept, because they cannot be derived again.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION, only_adds_fields
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.ownership import owned_by_another
from commitlake.pipelines.lake.targets.position import (
    Position,
    continues,
    fingerprint_before,
    for_topic,
    schema_hashes,
    truncated_to,
)
from commitlake.pipelines.lake.targets.rows import (
    body_field_names,
    earliest_version,
    target_rows,
    topic_messages,
)
from commitlake.pipelines.lake.targets.target import Target, TargetChange, change_target, row_count
from commitlake.pipelines.lake.topics.deleted_keys import DeletedKeys, erased_offsets
from commitlake.pipelines.lake.topics.inferred_schema import widen_inferred_schema
from commitlake.pipelines.lake.topics.notices import renaming_notice, retyping_notice, unused_warning
from commitlake.pipelines.lake.topics.retyping import retyped_rows
from commitlake.pipelines.lake.topics.schema_changes import first_reinterpreted, rounded_columns
from commitlake.pipelines.lake.topics.upsert import (
    apply_changes,
    as_changes,
    key_columns,
    with_history,
)
from commitlake.pipelines.storage.body_schemas.compatibility import type_incompatibilities
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
from commitlake.pipelines.storage.views.read_only_sql import is_predicate_over, sql_errors
from commitlake.schemas import CUTS

Options = Mapping[str, str | Sequence[str] | None]


@dataclass(frozen=True)
class RefreshRequest:
    """A request to refresh one target. `options` are the arguments of `Definition.with_options`."""

    topic: str | None = None
    options: Options = field(default_factory=dict)
    rebuild: bool = False
    take_over: bool = False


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


def refresh(context: JobContext, uri: str, request: RefreshRequest) -> RefreshCounts:
    """Refresh an existing target, and report truncations and messages that could not be used."""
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
        raise BadInput(
            f"There is no materialized table at {target.uri}. Create it again with `commitlake materialize --topic "
            "TOPIC --to URI` and its options, or remove it from the store with --unregister.",
            code="TARGET_NOT_FOUND",
        )
    if request.topic not in (None, stored.topic):
        raise BadInput(
            f"{target.uri} holds topic {stored.topic!r}, not {request.topic!r}; choose another location.",
            code="TARGET_OF_ANOTHER_TOPIC",
        )
    if not request.take_over and not target.belongs_to(store.uri):
        raise owned_by_another(Snapshot(store), target.uri, target.owner)
    definition = stored.with_options(**request.options)  # type: ignore[arg-type]
    changed = definition.changed_options(stored)
    if changed and target.position.has_started and not request.rebuild:
        raise BadInput(
            f"{target.uri} was created with a different {' and '.join(changed)}. Add --rebuild to apply the change, or "
            "leave out the option to keep the stored value.",
            code="TARGET_DEFINITION_CHANGED",
        )
    return definition


def _refresh(context: JobContext, change: TargetChange, request: RefreshRequest) -> RefreshCounts:
    target, position = change.target, change.target.position
    definition = requested_definition(target, context.store, request)
    # The log is pinned after the target, so that a deletion from the log and then the target makes this change conflict.
    snapshot = context.store.snapshot()
    log = read_log_offsets(snapshot)
    is_rebuild = request.rebuild or not position.has_started
    is_adopted = not target.belongs_to(context.store.uri)
    truncated_from = unapplied_truncation(snapshot, log, target)
    is_same_log = not (is_rebuild or is_adopted) and truncated_from is None
    log = for_topic(snapshot, log, definition.topic, position if is_same_log else None)
    reinterpreted = None
    if not is_rebuild:
        expect_resumable(snapshot, log, target, truncated_from)
        reinterpreted = first_reinterpreted(snapshot, definition.topic, position, log.min_offset)
    rewound_to = min(
        (offset for offset in (truncated_from, reinterpreted) if offset is not None), default=None
    )
    # Rewinding a key needs its earlier states, which may be anywhere in the log.
    replays = is_rebuild or (rewound_to is not None and bool(definition.upsert_key))
    start = (
        log.min_offset
        if replays
        else max(log.min_offset, position.offset if rewound_to is None else rewound_to)
    )
    end = max(start, confirm_offset(snapshot, log.next_offset))
    body_schema = schema_hashes(snapshot, definition.topic)[-1]
    is_unchanged = (end, definition) == (position.offset, target.definition) and not request.rebuild
    if is_unchanged and needs_only_new_messages(snapshot, log, target):
        return RefreshCounts(end)
    as_view = None if definition.select or (target.definition and target.definition.select) else target
    if widen_inferred_schema(context, snapshot, definition.topic, log.min_offset, start, end, as_view):
        return _refresh(context, change, request)

    old_schema = target.rows.schema
    messages = topic_messages(snapshot, change.spark, definition.topic, start, end)
    rows, schema = target_rows(snapshot, messages, definition, old_schema)
    bounds = {} if rewound_to is None else {OFFSET: rewound_to}
    if replays:
        column = VERSION if VERSION in old_schema.names else OFFSET
        bounds[column] = min(log.min_offset, bounds.get(column, log.min_offset))
    retypes = is_rebuild and _is_inferred(snapshot, definition.topic)
    files, carried = _rewind(change, definition, schema, bounds, is_rebuild, retypes)
    if carried is not None:
        _expect_no_rounding(snapshot, target, definition, carried, schema)
        carried = carried.to(schema)
    if is_adopted or (definition, schema) != (target.definition, old_schema):
        change.define(definition, context.store.uri, schema)
    _mark_for_erasures(
        change, is_adopted, truncated_from, request.rebuild and not continues(snapshot, log, position)
    )
    errors: DataFrame | None = messages.select(F.col(MESSAGE)["physical_offset"].alias(OFFSET), BODY_ERROR)
    with sql_errors():  # the user's expressions can fail on a message
        if definition.upsert_key:
            changes = _changes(snapshot, messages, rows, definition, schema, log.min_offset, start)
            erased = None
            if replays and definition.order_by:
                erased = erased_offsets(snapshot, _common_end(snapshot, log, position, truncated_from))
            dropped, deleted_keys = 0, DeletedKeys(change, definition, bounds, is_rebuild, erased)
            if carried is not None and is_rebuild and definition.delete_where:
                deleted_keys.include_matching(carried)
                carried, dropped = _without_deletions(target, carried, definition.delete_where)
            applied = apply_changes(change, changes, definition, deleted_keys, files, carried, schema)
            written, deleted, skipped = applied.written, applied.deleted + dropped, applied.skipped
        else:
            if carried is not None:
                change.add(carried)
            added = change.add(rows)
            written, deleted, skipped = row_count(added), 0, 0
            if not definition.select:  # cheaper than decoding the bodies again
                errors = (
                    change.read_added(added, StructType([schema[OFFSET], schema[BODY_ERROR]]))
                    if added
                    else None
                )
        body_errors, new_errors = (0, 0) if errors is None else _count_body_errors(errors, target, start)
    change.commit(
        Position(end, fingerprint_before(snapshot, end), log.append_seq, body_schema, log.min_offset)
    )
    context.wrote = True
    _report_columns(context, snapshot, target, definition, schema)
    if warning := unused_warning(target.uri, definition, new_errors, skipped):
        context.warn(warning)
    return RefreshCounts(end, written, deleted, body_errors, skipped, truncated_from, reinterpreted)


def _common_end(snapshot: Snapshot, log: LogOffsets, position: Position, truncated_from: int | None) -> int:
    """Return the offset below which the target was derived from this log. A log that differs does so from its failover."""
    if truncated_from is not None:
        return truncated_from
    return position.offset if continues(snapshot, log, position) else read_epochs(snapshot)[-1].start_offset


def _mark_for_erasures(
    change: TargetChange, is_adopted: bool, truncated_from: int | None, has_diverged: bool
) -> None:
    """Record that the target may have missed erasures, or that its replaced files hold messages which the log lacks."""
    mark = change.target.erasure_mark
    if has_diverged or truncated_from is not None:
        change.mark_unsearched()
    if has_diverged and truncated_from is None:
        change.set_erasure_mark(
            replace(mark, digest=0, unchecked=1)
        )  # complete erasures must purge those files
    elif is_adopted:
        change.set_erasure_mark(replace(mark, unchecked=1))


def unapplied_truncation(snapshot: Snapshot, log: LogOffsets, target: Target) -> int | None:
    """Return the offset of a log truncation that the target has not followed yet, if there is one."""
    if not target.belongs_to(snapshot.store.uri):
        return None  # transaction versions differ between replicas
    # A truncation is recorded before it is applied, so `cuts` is pinned after the log.
    truncations = [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)]
    return truncated_to(target.position, truncations, log.append_seq)


def needs_only_new_messages(snapshot: Snapshot, log: LogOffsets, target: Target) -> bool:
    """Return whether a target that passes `expect_resumable` is up to date, apart from messages after its position."""
    return (
        target.belongs_to(snapshot.store.uri)
        and target.position.body_schema == schema_hashes(snapshot, target.topic or "")[-1]
        and unapplied_truncation(snapshot, log, target) is None
    )


def expect_resumable(snapshot: Snapshot, log: LogOffsets, target: Target, truncated_from: int | None) -> None:
    """Raise StoreError if continuing from the target's position would lose or duplicate messages."""
    offset = target.position.offset
    if operations := target.foreign_changes():
        raise StoreError(
            f"Another tool has changed the rows of {target.uri} ({operations[-1]}), so they no longer match its position. "
            "Run with --rebuild.",
            code="TARGET_MODIFIED",
        )
    if truncated_from is None and not continues(snapshot, log, target.position):
        raise StoreError(
            f"{target.uri} was derived from a log that differs from this one before byte {offset}, as after a restore or "
            "a failover that lost messages. Run with --rebuild to make it match this log.",
            code="TARGET_DIVERGED",
        )
    if target.position.body_schema not in schema_hashes(snapshot, target.topic or ""):
        raise StoreError(
            f"Topic {target.topic} has had its body schema recorded, replaced or deleted since {target.uri} was derived, "
            "so old and new rows would differ in meaning. Run with --rebuild.",
            code="TARGET_SCHEMA_CHANGED",
        )
    if offset < log.min_offset:
        raise StoreError(
            f"{target.uri} ends at byte {offset}, but retention has deleted the log up to byte {log.min_offset}. To "
            "continue without the messages in between, run with --rebuild.",
            code="TARGET_BEHIND_RETENTION",
        )


def _rewind(
    change: TargetChange,
    definition: Definition,
    schema: StructType,
    bounds: Mapping[str, int],
    is_rebuild: bool,
    retypes: bool,
) -> tuple[list[AddAction], DataFrame | None]:
    """Remove the rows that are not below `bounds`, and the files that do not fit the new schema or partitioning.

    Args:
        retypes: The rows that remain follow the changes of an inferred schema; see `retyped_rows`.

    Returns:
        The remaining files, unless an append needs no list of them, and the rows of removed files to write again, which
        still have the old schema.
    """
    target, stored = change.target, change.target.definition
    assert stored is not None
    kept_schema = (retyped_rows(target.rows, schema) if retypes else target.rows).schema
    problems = list(type_incompatibilities(kept_schema, schema))
    if problems and not is_rebuild:
        raise StoreError(
            f"The columns of topic {definition.topic} no longer fit {target.uri}: {'; '.join(problems)}. "
            "Run with --rebuild.",
            code="TARGET_SCHEMA_CHANGED",
        )
    fits = only_adds_fields(target.rows.schema, schema) and (
        definition.partition_columns == stored.partition_columns
    )
    if target.version.is_empty or (fits and not bounds and not definition.upsert_key):
        return [], None
    files = change.files()
    surviving = [file for file in files if _is_below(file, "minValues", bounds, if_unknown=True)]
    if definition.upsert_key != stored.upsert_key:
        problems.insert(0, "--upsert-key changed")
    if problems and surviving and definition == stored:
        raise BadInput(
            f"{target.uri} has rows of messages that have expired from the log, and they do not fit the body schema of "
            f"topic {definition.topic}: {'; '.join(problems)}. Record a schema that keeps these columns and types. If "
            "`sync` writes the table, `commitlake topics delete-body-schema` lets it infer such a schema for JSON. Or "
            "move the directory away, where it is no longer updated or erased, and `sync` or `materialize --topic` "
            "starts a new table from the retained messages.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
    if problems and surviving:
        raise BadInput(
            f"{target.uri} has rows of messages that have expired from the log, and they do not fit the new definition: "
            f"{'; '.join(problems)}. Materialize to another location, or delete this table first.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
    # A rebuild must read the rows of expired messages to apply `delete_where` to them.
    can_keep = fits and not (is_rebuild and definition.delete_where)
    kept = {file for file in surviving if can_keep and _is_below(file, "maxValues", bounds, if_unknown=False)}
    change.remove([file for file in files if file not in kept])
    partial = [file for file in surviving if file not in kept]
    is_kept = reduce(Column.__and__, (F.col(name) < bound for name, bound in bounds.items()), F.lit(True))
    carried = change.read(partial).where(is_kept) if partial else None
    if carried is not None and retypes:
        carried = retyped_rows(carried, schema)
    return [file for file in files if file in kept], carried


def _expect_no_rounding(
    snapshot: Snapshot, target: Target, definition: Definition, carried: DataFrame, schema: StructType
) -> None:
    """Raise BadInput if widening would round kept rows, unless the schema or a new `select` asks for that."""
    history = read_histories(snapshot).get(definition.topic)
    assert target.definition is not None
    if not history or history[-1].options.allow_rounding or definition.select != target.definition.select:
        return
    if columns := rounded_columns(carried, schema):
        raise BadInput(
            f"{target.uri} has rows of expired messages with integers that DOUBLE would round, in: {', '.join(columns)}. "
            "Record the body schema again with --allow-rounding, or materialize to another location.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )


def _without_deletions(target: Target, expired: DataFrame, delete_where: str) -> tuple[DataFrame, int]:
    """Return the rows of expired messages that do not match `delete_where`, and the number of those that do.

    Raises:
        BadInput: If rows match a predicate on a new column. They lack its values, and the target has their only copy.
    """
    is_deletion = F.coalesce(F.expr(delete_where), F.lit(False))
    matches = expired.where(is_deletion).count()
    if matches and not is_predicate_over(target.rows, delete_where):
        raise BadInput(
            f"--delete-where matches {plural(matches, 'row')} of expired messages in {target.uri}, but reads a new column "
            "that is NULL in them. Rebuild with the new columns first, check those rows, and then add --delete-where.",
            code="TARGET_HAS_EXPIRED_ROWS",
        )
    return expired.where(~is_deletion), matches


def _is_below(file: AddAction, side: str, bounds: Mapping[str, int], if_unknown: bool) -> bool:
    """Return whether a file's minimum or maximum values are below all `bounds`."""
    values = file.stats.get(side, {})
    return all(values[name] < bound if name in values else if_unknown for name, bound in bounds.items())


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


def _count_body_errors(errors: DataFrame, target: Target, start: int) -> tuple[int, int]:
    """Count the bodies that could not be decoded, and those of them for which the target has no such row yet."""
    errors = errors.where(F.col(BODY_ERROR).isNotNull())
    count = errors.count()
    if not count or start >= target.position.offset or BODY_ERROR not in target.rows.columns:
        return count, count
    return count, errors.join(target.rows.where(F.col(BODY_ERROR).isNotNull()), OFFSET, "left_anti").count()


def _report_columns(
    context: JobContext, snapshot: Snapshot, target: Target, definition: Definition, schema: StructType
) -> None:
    """Report the renamed and retyped columns that a refresh has committed. `target` is the version before it."""
    old = target.rows.schema if target.position.has_started else StructType()
    if renamed := renaming_notice(target.uri, old, schema, body_field_names(snapshot, definition)):
        context.info(renamed)
    if retyped := retyping_notice(target.uri, old, schema):
        if _is_inferred(snapshot, definition.topic):
            context.warn(
                f"{retyped} to fit the messages. To choose the types, record a schema with `commitlake topics body-schema`"
            )
        else:
            context.info(retyped)


def _is_inferred(snapshot: Snapshot, topic: str) -> bool:
    history = read_histories(snapshot).get(topic)
    return history is not None and history[-1].inferred_from is not None
