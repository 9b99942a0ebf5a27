"""Write a round's changes to one of a feed's Delta tables."""

from contextlib import ExitStack
from dataclasses import dataclass, replace

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.caching import cached
from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS, has_one_partition
from commitlake.pipelines.engine.spark_internals.sessions import moved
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
    merged,
    unmerged,
    value_columns,
)
from commitlake.pipelines.lake.feeds.writing.overtaken import without_overtaken
from commitlake.pipelines.lake.feeds.writing.stored_rows import TABLE_PROPERTY as TABLE_PROPERTY
from commitlake.pipelines.lake.feeds.writing.stored_rows import find_stored_rows, keys_of
from commitlake.pipelines.lake.feeds.writing.stored_rows import stored_state as stored_state
from commitlake.pipelines.lake.feeds.writing.watermarks import stored_watermark, watermark_versions
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINAL_NAME, ORIGINS
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import BASE_VERSION, TableName
from commitlake.pipelines.lake.targets.locations import make_directory
from commitlake.pipelines.lake.targets.rewriting import (
    MAX_BROADCAST_KEYS,
    RowWriter,
)
from commitlake.pipelines.lake.targets.target import (
    HAS_ERASED_ROWS,
    Target,
    TargetChange,
)


@dataclass(frozen=True)
class TableOutcome:
    """The rows that a round wrote and deleted, and whether the table must be derived again to be exact."""

    written: int = 0
    deleted: int = 0
    needs_replay: bool = False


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
    with ExitStack() as cache:
        changes, order = (
            changes_of(parsed, plan, definition, earlier),
            FORMATS[definition.changes].change_order,
        )
        old = find_stored_rows(change, plan, base, changes, order, cache)
        rows = None
        if changes is not None:
            changes = moved(changes if old.changes is None else old.changes, change.spark)
            rows = _merged(changes, old.concerned, plan, order, cache)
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
    changes: DataFrame, stored: DataFrame | None, plan: TablePlan, order: ChangeOrder, cache: ExitStack
) -> DataFrame:
    """Return the cached result of `merged`. Most rows of a load have no change, and so need not be sorted."""
    is_small = has_one_partition(changes.sparkSession)
    if stored is None and len(plan.rows) == 1 and (load := plan.rows[0].load):
        return cached(cache, unmerged(changes.coalesce(1) if load.rows <= SMALL_ROWS else changes, plan))
    if not any(each.load and each.load.rows > SMALL_ROWS for each in plan.rows):
        return cached(cache, merged(changes, stored, plan, order, is_small))
    changes = cached(cache, changes)
    loaded, later = changes.where("is_snapshot"), changes.where("NOT is_snapshot")
    keys, matches = keys_of(later, plan)
    keys = F.broadcast(keys) if keys.count() <= MAX_BROADCAST_KEYS else keys
    touched = later.unionByName(loaded.join(keys, matches, "left_semi"))
    untouched = unmerged(loaded.join(keys, matches, "left_anti"), plan)
    return cached(cache, merged(touched, stored, plan, order, is_small)).unionByName(untouched)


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
