"""Find the messages of Canal that may precede what an earlier round has applied, and note that in their plans."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from commitlake.pipelines.lake.feeds.model import problems, stamps
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.statements import CreateTable
from commitlake.pipelines.lake.feeds.model.units import NEVER, Stamp
from commitlake.pipelines.lake.feeds.ordering.canal.marks import (
    Mark,
    follows_restart,
    is_partitioned,
    precedes,
)
from commitlake.pipelines.lake.feeds.ordering.canal.outlines import ABSENT, Outline, before
from commitlake.pipelines.lake.targets.feed_directory import TableName

# Problems that a late statement may explain.
_OF_MISSING_STATEMENTS = (problems.UNORDERED, problems.LOST_COLUMN, problems.DISORDER)


def is_replayed(event: StatementEvent, plans: Mapping[TableName, TablePlan]) -> bool:
    """Return whether the stored rows on top of which a replay runs already reflect a statement."""
    return any(
        event.span.first_offset < (plans[name].replayed_to or 0) for name in event.names if name in plans
    )


def check_late_rows(plan: TablePlan, event: RowEvent) -> None:
    """Rows must follow the statements of earlier rounds, and any key update that arrived before the row that it moved."""
    state, mark = plan.state, Mark.of(event)
    if plan.applies_again(event.span.last_offset):
        return
    last = _last_statement(state)
    is_before_move = (
        0 < mark.stamp <= state.canal.early_move_stamp and len({*state.canal.lanes, mark.lane}) > 1
    )
    is_after = last is None or precedes(last, mark)
    if last and 0 < last.stamp == mark.stamp and is_partitioned([last.lane, *state.canal.lanes]):
        history = state.history
        has_replaced = history.statement_at in (history.cleared_at, history.renamed_at)
        is_after = None if has_replaced or not Outline.of_table(state).admits(event.shape) else is_after
    if is_after is None and _shows_last_statement(state, event):
        is_after = True
        state.extent.bar_replays_through(event.span.last_offset)
    if is_before_move or not is_after:
        plan.disorder(mark.offset)


def _last_statement(state: SourceTable) -> Mark | None:
    statements = state.history.statements
    return Mark(state.canal.statement_lane, statements[-1][1], NEVER) if statements else None


def _shows_last_statement(state: SourceTable, event: RowEvent) -> bool:
    """Return whether rows have a column that the last statement introduced, which is the only one of their batch."""
    of_batch = [
        each for _, each in state.history.statements if stamps.may_share_batch(each, event.span.first_stamp)
    ]
    has_new_column = any(each.since == state.history.statement_at for each in state.columns)
    return len(of_batch) == 1 and has_new_column and Outline.of_table(state).admits(event.shape)


def flagged_if_late(event: StatementEvent, plans: Mapping[TableName, TablePlan]) -> StatementEvent:
    """Flag a statement that may precede what an earlier round has applied."""

    def is_late_for(plan: TablePlan) -> bool:
        lanes = {*plan.state.canal.lanes, plan.state.canal.statement_lane} - {""}
        # A load applies the statement again, together with the later messages of its lane.
        if event.span.first_offset < plan.checked_to:
            lanes -= {event.lane}
        return not all(precedes(Mark(lane, plan.applied.stamp, NEVER), Mark.of(event)) for lane in lanes)

    if is_replayed(event, plans):
        return event
    late = [plans[name] for name in event.names if name in plans and is_late_for(plans[name])]
    creates = any(isinstance(each, CreateTable) and not each.may_exist for each in event.statements)
    for plan in late:
        history = plan.state.history
        last = _last_statement(plan.state) if history.renamed_at == history.statement_at else None
        is_of_former_table = last is not None and precedes(last, Mark.of(event)) is False
        if (
            creates
            or is_of_former_table
            or any(each.kind in _OF_MISSING_STATEMENTS for each in plan.state.problems)
        ):
            plan.disorder(event.span.first_offset)
    return replace(event, is_late=bool(late))


def first_statement(statements: Sequence[StatementEvent], name: TableName) -> StatementEvent | None:
    """Return the first statement in the log that names a table."""
    own = (each for each in statements if name in each.names)
    return min(own, key=lambda each: each.span.first_offset, default=None)


def check_creations(statements: Sequence[StatementEvent], plans: Mapping[TableName, TablePlan]) -> None:
    """A statement cannot give a table a name that is in use, so rows that were sent with it have overtaken it."""
    for name, plan in plans.items():
        event = first_statement(statements, name)
        if event is None or plan.applies_again(event.span.first_offset):
            continue
        is_tied = plan.state.history.has_rows and 0 < event.span.first_stamp == plan.applied.stamp
        if is_tied and before({}, event).get(name) == ABSENT:
            plan.disorder(event.span.first_offset)


def check_late_repeat(
    event: StatementEvent, first_stamp: Stamp, plans: Mapping[TableName, TablePlan]
) -> None:
    """An earlier round may have applied repeats of rows that precede the statement, if it got that far into the repeats."""
    for plan in (plans[name] for name in event.names if name in plans):
        newest = plan.applied.stamp
        is_first_delivery = stamps.may_share_batch(first_stamp, newest) or follows_restart(
            newest, event.span.first_stamp
        )
        if newest > first_stamp > 0 and not is_first_delivery:
            plan.disorder(event.span.first_offset)
