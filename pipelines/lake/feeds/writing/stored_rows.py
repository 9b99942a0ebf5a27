"""Find the stored rows of one of a feed's tables that a round's changes concern."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.caching import cached
from commitlake.pipelines.engine.runtime.query_size import QuerySize
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.feeds.model import table_json
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.ordering.protocols import ChangeOrder
from commitlake.pipelines.lake.feeds.writing.merging import as_current, identity
from commitlake.pipelines.lake.targets.change_data import has_change_data
from commitlake.pipelines.lake.targets.deletion_vectors import marked_among, with_marked_rows
from commitlake.pipelines.lake.targets.layout import SMALL_TABLE_BYTES, live_bytes
from commitlake.pipelines.lake.targets.rewriting import (
    MAX_BROADCAST_KEYS,
    ROW,
    OutdatedRows,
    count_keys,
    is_small,
    marks_rows,
    row_positions,
    scan_session,
    with_locations,
)
from commitlake.pipelines.lake.targets.target import FILE, Target, TargetChange, file_name, files_named

TABLE_PROPERTY = "commitlake.sourceTable"
_LOCATIONS = t.StructType([t.StructField(FILE, t.StringType()), t.StructField(ROW, t.LongType())])


@dataclass(frozen=True)
class StoredRows:
    """The stored rows that a round replaces: all of them, or those that it has found in some files.

    Attributes:
        files: The files to remove, if it replaces all rows.
        concerned: The rows that a change may concern. They have only their keys if the merge needs no other value.
        unchanged: The other rows, if it replaces all.
        changes: The cached changes, if finding the rows has computed them.
        outdated: With `others` and `keeps_order`, the arguments of `RowWriter.replace`.
    """

    files: list[AddAction]
    concerned: DataFrame | None = None
    unchanged: DataFrame | None = None
    changes: DataFrame | None = None
    outdated: OutdatedRows = field(default_factory=OutdatedRows)
    others: Callable[[DataFrame], DataFrame] = lambda rows: rows
    keeps_order: bool = True


def stored_state(table: Target) -> SourceTable | None:
    text = table.version.table_property(TABLE_PROPERTY) if table.version.exists else None
    return None if text is None else table_json.from_json(text, table.uri)


def keys_of(changes: DataFrame, plan: TablePlan) -> tuple[DataFrame, Column]:
    """Return the values by which changes find their rows, and the condition that joins rows with them."""
    values = identity(plan)
    keys = changes.selectExpr(*(f"{each} AS key{n}" for n, each in enumerate(values)))
    return keys, F.expr(" AND ".join(f"{each} <=> key{n}" for n, each in enumerate(values)))


def find_stored_rows(
    change: TargetChange,
    plan: TablePlan,
    base: Target | None,
    changes: DataFrame | None,
    order: ChangeOrder,
    cache: ExitStack,
) -> StoredRows:
    """Decide how much of a table a round rewrites. If that is much, the change becomes a large one."""
    table, files = change.target, change.files()
    keeps_files = base is table and plan.replayed_to is None and _has_same_columns(table, plan.state)
    if keeps_files and changes is None:
        return StoredRows([])
    if base is None or base.version.is_empty:
        return StoredRows(files)
    if not (is_small(base) or (keeps_files and plan.state.key and marks_rows(base))):
        change.set_size(QuerySize.LARGE)
    if keeps_files and changes is not None and not is_small(base):
        changes = cached(cache, moved(changes, change.spark))
        return replace(_in_files(change, plan, _Search.of(changes, plan), order, cache), changes=changes)
    rows = as_current(change.read(files) if base is table else base.rows, plan)
    if changes is None:
        return StoredRows(files, unchanged=rows)
    if is_small(base):
        return StoredRows(files, rows)
    changes = cached(cache, moved(changes, change.spark))
    search = _Search.of(changes, plan)
    unchanged = search.others(rows)
    if plan.replayed_to is not None:
        unchanged = unchanged.where(f"offset < {plan.start}")
    return StoredRows(files, search.found(rows.where(search.may_match)), unchanged, changes)


def _has_same_columns(table: Target, state: SourceTable) -> bool:
    """Return whether the table's files need no rewriting: it only gains columns, which are NULL in them."""
    before = stored_state(table)
    old = {each.stored_as: each.type.sql for each in before.columns} if before else {}
    pairs = list(zip(state.columns, state.stored_names(), strict=True))
    kept = {name: each.type.sql for each, name in pairs if each.stored_as == name}
    return kept == old and all(each.fill is None for each, _ in pairs if each.stored_as is None)


@dataclass(frozen=True)
class _Search:
    """The `count` changes that replace stored rows, and the join that finds those rows among the ones that `may_match`."""

    changes: DataFrame
    count: int
    may_match: Column
    keys: DataFrame
    matches: Column

    @classmethod
    def of(cls, changes: DataFrame, plan: TablePlan) -> _Search:
        replacing = changes.where("NOT is_skipped" if plan.state.key else "is_deletion")
        keys, matches = keys_of(replacing, plan)
        if not plan.state.key:
            return cls(replacing, keys.count(), F.lit(True), keys, matches)
        first, *others = identity(plan)
        count, may_match = count_keys(replacing, first)
        if may_match is None:
            may_match = F.lit(True)
        elif not others:
            # No key is NULL, and Spark looks up a plain number much faster than a null-safe pair.
            matches = F.expr(f"{first} = key0")
        keys = F.broadcast(keys) if count <= MAX_BROADCAST_KEYS else keys
        return cls(replacing, count, may_match, keys, matches)

    def found(self, rows: DataFrame) -> DataFrame:
        return rows.join(self.keys, self.matches, "left_semi")

    def others(self, rows: DataFrame) -> DataFrame:
        return rows.join(self.keys, self.matches, "left_anti")


def _in_files(
    change: TargetChange, plan: TablePlan, search: _Search, order: ChangeOrder, cache: ExitStack
) -> StoredRows:
    """Find the files and rows of a large table that the changes concern. Usually that takes one scan of its key."""
    if not search.count:
        return StoredRows([])
    outdated, stored_keys = _locate(change, plan, search, cache)
    if not outdated.files:
        return StoredRows([])
    concerned = None if _needs_values(plan, search.changes, order) else stored_keys
    reads_all = concerned is None or has_change_data(change.target.version)
    if live_bytes(outdated.files if reads_all else outdated.rewritten) > SMALL_TABLE_BYTES:
        change.set_size(QuerySize.LARGE)
    if concerned is None:
        concerned = search.found(as_current(change.read(outdated.files), plan).where(search.may_match))
    return StoredRows(
        [],
        concerned,
        outdated=outdated,
        others=lambda stored: search.others(as_current(stored, plan)),
        keeps_order=search.count <= MAX_BROADCAST_KEYS,
    )


def _locate(
    change: TargetChange, plan: TablePlan, search: _Search, cache: ExitStack
) -> tuple[OutdatedRows, DataFrame | None]:
    """Return where the replaced rows are and, if the same scan can tell, their keys."""
    table, files, is_marking = change.target, change.files(), marks_rows(change.target)
    if len(files) == 1 and not is_marking:
        return OutdatedRows(files), None
    session = scan_session(change, reads_only_keys=bool(plan.state.key))
    stored = change.read([*map(with_marked_rows, files)] if is_marking else files, session)
    located = search.found(with_locations(table, as_current(stored, plan).where(search.may_match)))
    located = cached(cache, located.select(*(identity(plan) if plan.state.key else []), FILE, ROW))
    found = row_positions(files, located) if is_marking else None
    if found is None:
        return OutdatedRows(files_named(files, located)), None if is_marking else located.drop(FILE, ROW)
    marked = marked_among(change.spark, table.uri, found)
    if gone := [(file_name(file), row) for file, rows in marked.items() for row in rows]:
        located = located.join(
            F.broadcast(frame_of(change.spark, gone, _LOCATIONS)), [FILE, ROW], "left_anti"
        )
    live = {file: [row for row in rows if row not in marked[file]] for file, rows in found.items()}
    return OutdatedRows.at({file: rows for file, rows in live.items() if rows}), located.drop(FILE, ROW)


def _needs_values(plan: TablePlan, changes: DataFrame, order: ChangeOrder) -> bool:
    """Return whether the merge reads more of a replaced row than its key."""
    if not plan.state.key or plan.state.values.has_origins:
        return True
    compared = order.compared_changes_sql(plan)
    return compared is not None and not changes.where(compared).isEmpty()
