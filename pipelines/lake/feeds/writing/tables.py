"""Read the state of one of a feed's Delta tables, and write a round's changes to it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS, has_one_partition
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model import problems, table_json
from commitlake.pipelines.lake.feeds.model.feed_state import ROUND, Problem, Round
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.feeds.ordering.change_sql import EARLY_MOVE
from commitlake.pipelines.lake.feeds.ordering.protocols import ChangeOrder
from commitlake.pipelines.lake.feeds.writing.changes import KEEPS_NULLS, typed_changes
from commitlake.pipelines.lake.feeds.writing.merging import (
    ORIGINS_TYPE,
    REORDERED,
    UNLINKED,
    as_current,
    identity,
    merged,
    unmerged,
    value_columns,
)
from commitlake.pipelines.lake.feeds.writing.overtaken import without_overtaken
from commitlake.pipelines.lake.feeds.writing.watermarks import stored_watermark, watermark_versions
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINAL_NAME, ORIGINS
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import BASE_VERSION, TableName
from commitlake.pipelines.lake.targets.locations import make_directory
from commitlake.pipelines.lake.targets.rewriting import (
    MAX_BROADCAST_KEYS,
    OutdatedRows,
    RowWriter,
    count_keys,
    is_small,
    marks_rows,
    with_locations,
)
from commitlake.pipelines.lake.targets.target import (
    HAS_ERASED_ROWS,
    Target,
    TargetChange,
)

TABLE_PROPERTY = "commitlake.sourceTable"


@dataclass(frozen=True)
class TableOutcome:
    """The rows that a round wrote and deleted, and whether the table must be derived again to be exact."""

    written: int = 0
    deleted: int = 0
    needs_replay: bool = False


def stored_state(table: Target) -> SourceTable | None:
    text = table.version.table_property(TABLE_PROPERTY) if table.version.exists else None
    return None if text is None else table_json.from_json(text, table.uri)


def stored_plan(name: TableName, table: Target, start: Offset) -> TablePlan:
    """Return a plan that continues from a table's stored rows."""
    if (state := stored_state(table)) is None:
        return TablePlan(start=start)
    applied = stored_watermark(table)
    return TablePlan(state, name, start, applied, applied)


def before_round(table: Target) -> Target | None:
    """Return a table as it was before its last round. None if it did not exist, or its history has been deleted."""
    number = table.version.transaction_version(BASE_VERSION) - 1
    version = table.log.at_version(number) if number >= 0 else None
    return None if version is None else Target(table.spark, table.uri, version)


def changes_of(
    parsed: DataFrame, plan: TablePlan, definition: Definition, earlier: DataFrame | None = None
) -> DataFrame | None:
    """Return a plan's typed changes. `earlier` has the messages of `plan.earlier` that `parsed` lacks."""
    if not plan.rows:
        return None
    feed, zone = FORMATS[definition.changes], definition.time_zone or "UTC"
    known = parsed if earlier is None else parsed.unionByName(earlier, True)
    return without_overtaken(typed_changes(parsed, plan, feed, zone), known, plan, feed, zone)


def write_table(
    change: TargetChange,
    plan: TablePlan,
    base: Target | None,
    parsed: DataFrame,
    definition: Definition,
    owner: str,
    this_round: Round,
    ignores_unknown_rows: bool,
    earlier: DataFrame | None = None,
) -> TableOutcome:
    """Apply a plan in one commit, and add to its state the problems that the rows show.

    Args:
        base: The table that `plan.base` names.
        ignores_unknown_rows: Whether the log has erased messages, whose rows later messages may change.
        earlier: As for `changes_of`.
    """
    if base is not None and base.has_erased_rows:
        ignores_unknown_rows, change.versions[HAS_ERASED_ROWS] = True, 1
    outcome = TableOutcome()
    with _cache() as cache:
        changes = changes_of(parsed, plan, definition, earlier)
        old = _stored_rows(change, plan, base, changes, cache)
        rows = None
        if changes is not None:
            rows = _merged(changes, old.concerned, plan, FORMATS[definition.changes].change_order, cache)
            outcome = _note_findings(rows, plan, ignores_unknown_rows)
            rows = rows.where("is_kept").select(*value_columns(plan))
        schema = _define(change, plan.state, definition, owner)
        assert change.definition is not None
        writer = RowWriter(change, change.definition)
        if rows is not None:
            writer.add_new(rows.toDF(*schema.names), outcome.written)
        if base is not None and old.unchanged is not None:
            writer.add_stored(old.unchanged.toDF(*schema.names), base.size_bytes)
        writer.replace(old.outdated, lambda stored: old.others(stored).toDF(*schema.names), old.keeps_order)
        writer.write()
        change.remove(old.files)
    _commit(change, plan, base, this_round)
    return outcome


def _merged(
    changes: DataFrame, stored: DataFrame | None, plan: TablePlan, order: ChangeOrder, cache: list[DataFrame]
) -> DataFrame:
    """Return the cached result of `merged`. Most rows of a large load have no change, and so need not be sorted."""
    is_small = has_one_partition(changes.sparkSession)
    if not any(each.load and each.load.rows > SMALL_ROWS for each in plan.rows):
        return _kept(cache, merged(changes, stored, plan, order, is_small))
    loaded, later = _kept(cache, changes).where("is_snapshot"), changes.where("NOT is_snapshot")
    keys, matches = _keys_of(later, plan)
    keys = F.broadcast(keys) if keys.count() <= MAX_BROADCAST_KEYS else keys
    touched = later.unionByName(loaded.join(keys, matches, "left_semi"))
    untouched = unmerged(loaded.join(keys, matches, "left_anti"), plan)
    return _kept(cache, merged(touched, stored, plan, order, is_small)).unionByName(untouched)


def _keys_of(changes: DataFrame, plan: TablePlan) -> tuple[DataFrame, Column]:
    """Return the values by which changes find their rows, and the condition that joins rows with them."""
    values = identity(plan)
    keys = changes.selectExpr(*(f"{each} AS key{n}" for n, each in enumerate(values)))
    return keys, F.expr(" AND ".join(f"{each} <=> key{n}" for n, each in enumerate(values)))


@dataclass(frozen=True)
class _StoredRows:
    """The stored rows that a round replaces: all of them, or those that it has found in some files.

    Attributes:
        files: The files to remove, if it replaces all rows.
        concerned: The rows that a change may concern.
        unchanged: The other rows, if it replaces all.
        outdated: With `others` and `keeps_order`, the arguments of `RowWriter.replace`.
    """

    files: list[AddAction]
    concerned: DataFrame | None = None
    unchanged: DataFrame | None = None
    outdated: OutdatedRows = field(default_factory=OutdatedRows)
    others: Callable[[DataFrame], DataFrame] = lambda rows: rows
    keeps_order: bool = True


def _stored_rows(
    change: TargetChange,
    plan: TablePlan,
    base: Target | None,
    changes: DataFrame | None,
    cache: list[DataFrame],
) -> _StoredRows:
    table = change.target
    files = change.files()
    keeps_files = base is table and plan.replayed_to is None and _has_same_columns(table, plan.state)
    if keeps_files and changes is None:
        return _StoredRows([])
    if base is None or base.version.is_empty:
        return _StoredRows(files)
    if changes is None or is_small(base):
        rows = as_current(change.read(files) if base is table else base.rows, plan)
        return _StoredRows(files, unchanged=rows) if changes is None else _StoredRows(files, rows)
    return _divide(change, plan, base, _kept(cache, changes), keeps_files)


def _define(change: TargetChange, state: SourceTable, definition: Definition, owner: str) -> t.StructType:
    """Store the table's state and schema if they have changed, and return the schema."""
    table, schema, names = change.target, _schema(state), state.stored_names()
    for column, name in zip(state.columns, names, strict=True):
        column.stored_as = name
    keys = tuple(
        name.lower() for name, each in zip(names, state.columns, strict=True) if each.name in state.key
    )
    own = replace(definition, topic=",".join(state.extent.topics), upsert_key=keys, tables=(), source=())
    properties = {TABLE_PROPERTY: table_json.to_json(state)}
    make_directory(table.uri)
    is_new = (own, properties[TABLE_PROPERTY]) != (
        table.definition,
        table.version.table_property(TABLE_PROPERTY),
    )
    if (
        is_new or schema.simpleString() != table.version.schema.simpleString()
    ):  # another tool may have changed it
        change.define(own, owner, schema, properties)
    return schema


def _commit(change: TargetChange, plan: TablePlan, base: Target | None, this_round: Round) -> None:
    table = change.target
    if base is not None and base is not table:
        change.mark_unchecked(base.erasure_mark)
    change.versions |= watermark_versions(plan, Offset(this_round.end.offset))
    change.versions |= {ROUND: this_round.number, BASE_VERSION: table.version.version + 1}
    change.commit(this_round.end)


@contextmanager
def _cache() -> Iterator[list[DataFrame]]:
    frames: list[DataFrame] = []
    try:
        yield frames
    finally:
        for frame in frames:
            frame.unpersist()


def _kept(cache: list[DataFrame], rows: DataFrame) -> DataFrame:
    cache.append(rows.persist(StorageLevel.MEMORY_AND_DISK_DESER))
    return rows


def _schema(state: SourceTable) -> t.StructType:
    kinds = [*(each.type.sql for each in state.columns), "bigint", *[ORIGINS_TYPE] * state.values.has_origins]
    parsed = t.DataType.fromDDL(", ".join(f"c{index} {kind}" for index, kind in enumerate(kinds)))
    assert isinstance(parsed, t.StructType)
    names, own = (
        [*state.stored_names(), OFFSET, ORIGINS],
        [*(each.name for each in state.columns), OFFSET, ORIGINS],
    )
    return t.StructType(
        [
            t.StructField(
                name,
                each.dataType,
                True,
                {} if name == source else {ORIGINAL_NAME: source, "comment": f"The column {source!r}"},
            )
            for each, name, source in zip(parsed, names, own, strict=False)
        ]
    )


def _has_same_columns(table: Target, state: SourceTable) -> bool:
    """Return whether the table's files need no rewriting: it only gains columns, which are NULL in them."""
    before = stored_state(table)
    old = {each.stored_as: each.type.sql for each in before.columns} if before else {}
    pairs = list(zip(state.columns, state.stored_names(), strict=True))
    kept = {name: each.type.sql for each, name in pairs if each.stored_as == name}
    return kept == old and all(each.fill is None for each, _ in pairs if each.stored_as is None)


def _divide(
    change: TargetChange, plan: TablePlan, base: Target, changes: DataFrame, keeps_files: bool
) -> _StoredRows:
    """Find the files and rows of a large table that the changes concern."""
    affected = changes if plan.state.key else changes.where("is_deletion")
    keys, matches = _keys_of(affected, plan)
    count, may_match = (
        count_keys(affected, identity(plan)[0]) if plan.state.key else (keys.count(), F.lit(True))
    )
    is_few = count <= MAX_BROADCAST_KEYS
    keys = F.broadcast(keys) if is_few and plan.state.key else keys
    table = change.target
    files = change.files()

    def others(stored: DataFrame) -> DataFrame:
        return as_current(stored, plan).join(keys, matches, "left_anti")

    def candidates(stored: DataFrame) -> DataFrame:
        return as_current(stored, plan).where(may_match)

    if not keeps_files:
        stored = change.read(files) if base is table else base.rows
        unchanged = others(stored)
        if plan.replayed_to is not None:
            unchanged = unchanged.where(f"offset < {plan.start}")
        return _StoredRows(files, candidates(stored).join(keys, matches, "left_semi"), unchanged)
    outdated = OutdatedRows(files if count else [])
    if count and (len(files) > 1 or marks_rows(table)):
        located = with_locations(table, candidates(change.read(files)))
        outdated = OutdatedRows.of(table, files, located.join(keys, matches, "left_semi"))
    if not outdated.files:
        return _StoredRows([])
    concerned = candidates(change.read(outdated.files)).join(keys, matches, "left_semi")
    return _StoredRows([], concerned, outdated=outdated, others=others, keeps_order=is_few)


def _note_findings(rows: DataFrame, plan: TablePlan, ignores_unknown_rows: bool) -> TableOutcome:
    state = plan.state
    aggregates = ("min(offset)", "bool_or(is_snapshot)", "count_if(is_written)", "count_if(is_deleted)")
    groups = sorted(rows.groupBy("findings").agg(*map(F.expr, aggregates)).collect(), key=lambda row: row[1])
    needs_replay = False
    for findings, offset, is_snapshot, _, _ in groups:
        for kind, _, index in (each.partition(":") for each in findings.split(",") if each):
            if kind == KEEPS_NULLS:  # a snapshot is sent with one setting throughout
                since = min(state.extent.start_offset, offset) if is_snapshot else offset
                state.values.nulls_from = (
                    since if state.values.nulls_from is None else min(since, state.values.nulls_from)
                )
            elif kind == UNLINKED:
                needs_replay = True
            elif kind == REORDERED:  # a replay could find the older change without the newer one
                state.extent.bar_replays_through(max(each.span.last_offset for each in plan.rows))
            elif kind == EARLY_MOVE:
                state.canal.early_move_stamp = plan.watermark.stamp
            elif kind != problems.UNKNOWN_ROW or not ignores_unknown_rows:
                state.report(Problem(kind, offset, state.columns[int(index)].name if index else ""))
                needs_replay |= kind == problems.DISORDER
    if (since_offset := state.values.nulls_from) is not None:
        state.problems = [
            each
            for each in state.problems
            if each.kind != problems.NULL_OR_DEFAULT or each.offset < since_offset
        ]
    return TableOutcome(sum(row[3] for row in groups), sum(row[4] for row in groups), needs_replay)
