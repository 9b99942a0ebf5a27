"""Apply the statements on one table to its plan.

Statements travel apart from rows, so they may arrive before or after the rows around them. Rows that arrive late are
mapped by their position. A statement that arrives late and changes values is a DISORDER.
"""

from collections.abc import Collection
from dataclasses import replace

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import UNSIGNED_BIGINT, keeps_values
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import Moment, TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn, SourceTable
from commitlake.pipelines.lake.feeds.model.statements import AlterTable, ColumnDefinition, CreateTable
from commitlake.pipelines.lake.feeds.model.units import NEVER
from commitlake.pipelines.lake.feeds.planning.columns import set_key


def truncate(plan: TablePlan, at: Moment) -> None:
    if at.position <= plan.state.history.cleared_at or at.position < plan.state.history.snapshot_at:
        return
    if plan.is_late(at):
        plan.disorder(at.offset)
        return
    plan.clear(at)
    plan.state.history.cleared_at = at.position


def drop(plan: TablePlan, at: Moment) -> None:
    truncate(plan, at)
    plan.state.is_dropped = plan.state.history.cleared_at == at.position


def create(plan: TablePlan, statement: CreateTable, at: Moment, like: SourceTable | None) -> None:
    if plan.is_late(at) or (statement.may_exist and not plan.state.is_dropped):
        if not plan.state.columns or plan.is_late(at):
            declare(plan, statement, at)
        return
    truncate(plan, at)
    state = plan.state
    state.is_dropped, state.history.changed_at = False, at.position
    if like is None:
        state.columns = list(map(_defined, statement.columns))
        state.key = []
        set_key(plan, statement.key, at)
    else:
        columns = (each for each in like.columns if not each.is_retired)
        state.columns = [replace(each, since=NEVER, former_names=[], stored_as=None) for each in columns]
        state.key = list(like.key)


def declare(plan: TablePlan, statement: CreateTable, at: Moment) -> None:
    """Learn the declared types of a table that may already have rows."""
    state, is_late = plan.state, at.is_late or at.position <= plan.applied.position
    state.is_dropped = False
    for definition in statement.columns:
        _declare_column(plan, definition, at, is_late)
    state.history.latent = [
        (position, each) for position, each in state.history.latent if position != at.position
    ]
    if is_late and statement.key and not state.key:
        plan.disorder(at.offset)
    elif statement.key and not is_late:
        set_key(plan, statement.key, at)
    if is_late and any(each.kind == problems.SIGN for each in state.problems):
        plan.disorder(at.offset)


def _declare_column(plan: TablePlan, definition: ColumnDefinition, at: Moment, is_late: bool) -> None:
    column, defined = plan.state.column(definition.name), _defined(definition)
    if column is None:
        if not is_late:
            plan.state.columns.append(defined)
            plan.doubt(problems.NEW_COLUMN, at, definition.name)
    elif is_late and defined.is_unsigned and not column.is_unsigned:
        plan.disorder(at.offset)
    elif is_late:
        column.declared = definition.type
    else:
        _redefine(plan, column, definition, at)


def alter(plan: TablePlan, statement: AlterTable, at: Moment) -> None:
    state = plan.state
    if not state.columns:
        return  # its first row will describe it
    is_late, state.history.changed_at = plan.is_late(at), max(state.history.changed_at, at.position)
    keys = [state.column(name) for name in state.key]
    named = {
        name: state.column(name) for name in (*statement.dropped, *statement.changed, *statement.renamed)
    }
    if (is_late and not _commutes(plan, statement)) or (at.is_late and _may_have_changed_back(state)):
        plan.disorder(at.offset)
        return
    for name in statement.dropped:
        if (column := named[name]) is not None:
            state.columns.remove(column)
            state.retract(problems.LOST_COLUMN, column.name)
    for name, definition in statement.changed.items():
        if (column := named[name]) is not None:
            _redefine(plan, column, definition, at)
    for name, new_name in statement.renamed.items():
        if (column := named[name]) is not None and column.name != new_name:
            _rename(plan, column, new_name, at, named.values())
    for definition in statement.added:
        _add(plan, definition, at)
    state.key = [each.name if each else name for name, each in zip(state.key, keys, strict=True)]
    remaining = [name for name in state.key if state.column(name)]
    set_key(plan, remaining if statement.key is None else statement.key, at, is_declared=True)


def _may_have_changed_back(state: SourceTable) -> bool:
    """Return whether the table has a problem that older rows cause by arriving after rows with newer columns."""
    return any(each.kind in (problems.LOST_COLUMN, problems.NEW_TYPE) for each in state.problems)


def _commutes(plan: TablePlan, statement: AlterTable) -> bool:
    """Return whether a statement has the same effect after the rows that followed it."""
    state = plan.state
    changed = ((state.column(name), new.type == UNSIGNED_BIGINT) for name, new in statement.changed.items())
    return (
        statement.key is None
        and all(old == new for old, new in statement.renamed.items())
        and all(each.fill is None and each.type != UNSIGNED_BIGINT for each in statement.added)
        and all(column is None or column.is_retired for column in map(state.column, statement.dropped))
        and all(column is None or column.is_unsigned == is_unsigned for column, is_unsigned in changed)
    )


def _rename(plan: TablePlan, column: SourceColumn, name: str, at: Moment, moving: Collection[object]) -> None:
    other = plan.state.column(name)
    # Rows showed it before the statement.
    if other is not None and all(other is not each for each in moving):
        plan.state.report(Problem(problems.LOST_COLUMN, at.offset, column.name))
        return
    column.former_names.append((at.position, column.name))
    column.name = name


def _add(plan: TablePlan, definition: ColumnDefinition, at: Moment) -> None:
    state, name = plan.state, definition.name
    if not definition.is_fill_known:
        plan.doubt(problems.NEW_DEFAULT, at, name)
    if (shown := state.column(name)) is None:
        state.columns.append(replace(_defined(definition), since=at.position, fill=definition.fill))
        return
    shown.declared, shown.since = definition.type, min(shown.since, at.position)
    if definition.fill is None:
        state.retract(problems.NEW_COLUMN, shown.name)


def _redefine(plan: TablePlan, column: SourceColumn, definition: ColumnDefinition, at: Moment) -> None:
    old, new = column.declared or column.type, definition.type
    if not keeps_values(old, new) or (
        definition.is_generated and at.position == plan.state.history.changed_at
    ):
        plan.doubt(problems.NEW_TYPE, at, column.name)
    if column.type.sql == old.sql and not plan.is_late(at):
        column.type, column.is_confirmed = new, False
    column.is_unsigned = new == UNSIGNED_BIGINT or (column.is_unsigned and new.family != "integer")
    column.declared, column.is_unicode = new, False


def _defined(definition: ColumnDefinition) -> SourceColumn:
    kind = definition.type
    return SourceColumn(definition.name, kind, kind, is_confirmed=False, is_unsigned=kind == UNSIGNED_BIGINT)
