"""Reconcile a table's columns and key with those that its rows show."""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import UNSIGNED_BIGINT, ColumnType, keeps_values
from commitlake.pipelines.lake.feeds.model.events import Shape, ShapeField
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import Moment, TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn
from commitlake.pipelines.lake.feeds.model.units import NEVER, SourcePosition


def set_key(plan: TablePlan, names: Sequence[str], at: Moment, is_declared: bool = False) -> None:
    key = [column.name for name in names if (column := plan.state.column(name)) is not None]
    if set(key) != set(plan.state.key):
        # A longer key was unique all along, and MySQL's earlier updates show how they changed it.
        is_extended = is_declared and set() < set(plan.state.key) < set(key)
        if (plan.state.history.has_rows or plan.state.key) and not is_extended:
            plan.doubt(problems.NEW_KEY, at)
        plan.state.key = key


def observe(plan: TablePlan, shape: Shape, at: Moment) -> None:
    """Reconcile the columns and the key with those of a row, unless they have changed since that row."""
    state = plan.state
    if at.position < state.history.changed_at:
        for column in filter(None, (state.column(each.name, False) for each in shape.fields)):
            # It predates the rows of another queue.
            if column.declared is None and plan.replayed_to is None:
                column.since = min(column.since, SourcePosition(at.position - 1))
        return
    state.is_dropped = False
    found = {each.name: state.column(each.name, shape.is_mysql) for each in shape.fields}
    _note_missing(plan, found, shape.is_mysql, at)
    for each in (one for one in shape.fields if found[one.name] is None):
        since = SourcePosition(at.position - 1) if state.history.has_rows else NEVER
        found[each.name] = SourceColumn(each.name, each.type, since=since)
        if each.may_have_default and state.history.has_rows:
            state.report(Problem(problems.NEW_COLUMN, at.offset, each.name))
    shown = [_confirmed(plan, found[each.name], each, shape, at) for each in shape.fields]
    state.columns = shown + [each for each in state.columns if each.is_retired]
    # Debezium's key can be configured, so a statement is more reliable. It sends none for a table that is gone.
    is_declared = shape.is_converted_mysql and bool(state.key) and state.history.statement_at != NEVER
    set_key(plan, shape.key if shape.key and not is_declared else state.key, at)


def _note_missing(
    plan: TablePlan, found: Mapping[str, SourceColumn | None], is_mysql: bool, at: Moment
) -> None:
    """Handle the columns that a row lacks or has elsewhere. `found` has the known column for each of the row's."""
    state = plan.state
    kept = [column for column in found.values() if column is not None]
    has_added = len(kept) < len(found)
    missing = [each for each in state.columns if not each.is_retired and each not in kept]
    is_reordered = not is_mysql and kept != [each for each in state.columns if each in kept]
    if has_added or missing or is_reordered:
        state.history.changed_at = at.position
    if is_reordered and state.history.has_rows:  # PostgreSQL cannot move a column, so one was replaced
        moved = next(new for new, old in zip(kept, state.columns, strict=False) if new is not old)
        state.report(Problem(problems.LOST_COLUMN, at.offset, moved.name))
    for column in missing:
        if state.history.has_rows and (is_mysql or has_added):
            column.is_retired = True
            state.report(Problem(problems.LOST_COLUMN, at.offset, column.name))
        else:
            state.columns.remove(column)


def _confirmed(
    plan: TablePlan, column: SourceColumn | None, shown: ShapeField, shape: Shape, at: Moment
) -> SourceColumn:
    assert column is not None
    kind: ColumnType = shown.type
    if not shown.is_sized and column.type.family == kind.family:
        kind = column.type  # a statement or an earlier message may have given the size
    if shape.is_converted_mysql and column.is_unsigned and kind.sql == "bigint":
        kind = UNSIGNED_BIGINT
    if kind != column.type and column.is_confirmed:
        plan.state.history.changed_at = at.position
        if not keeps_values(column.type, kind):
            plan.doubt(problems.NEW_TYPE, at, shown.name)
    column.name, column.type, column.is_confirmed, column.is_retired = shown.name, kind, True, False
    if shape.has_declared_types:
        column.declared = kind
    return column
