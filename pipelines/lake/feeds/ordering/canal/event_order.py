"""Order Canal's events. `EventOrder` documents the public functions, and `positions.py` has the main algorithm."""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable, Watermark
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch
from commitlake.pipelines.lake.feeds.model.statements import DropTable, RenameTable
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset, SourcePosition, Stamp
from commitlake.pipelines.lake.feeds.ordering.canal.marks import follows_restart
from commitlake.pipelines.lake.feeds.ordering.canal.positions import in_binlog_order
from commitlake.pipelines.lake.feeds.ordering.groups import with_plans
from commitlake.pipelines.lake.feeds.ordering.protocols import ANY_TABLE
from commitlake.pipelines.lake.targets.feed_directory import TableName


def contested_stamps(events: Sequence[Event]) -> dict[str, set[Stamp]]:
    """Return the stamps of the statements on tables that have rows in another lane."""
    lanes, found = dict[str, set[str]](), dict[str, set[Stamp]]()
    for event in events:
        if isinstance(event, RowEvent) and event.load is None:
            for name in (event.table[-1].lower(), ANY_TABLE):
                lanes.setdefault(name, set()).add(event.lane)
    for event in events:
        if isinstance(event, StatementEvent) and event.span.first_stamp > 0:
            for name in (each[-1].lower() if len(each) > 1 else ANY_TABLE for each in event.names):
                if lanes.get(name, set()) - {event.lane}:
                    found.setdefault(name, set()).add(event.span.first_stamp)
    return found


def positioned(events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]) -> list[TableEvent]:
    return [each for group, own in with_plans(events, plans) for each in in_binlog_order(group, own)]


def is_new_statement(plan: TablePlan, event: StatementEvent) -> bool:
    """`positioned` has removed the repeats, except in a replay on top of stored rows."""
    history, span = plan.state.history, event.span
    is_known = any(digest == event.digest for digest, _ in history.statements)
    return span.first_position > history.statement_at and not (
        is_known and span.first_offset < (plan.replayed_to or 0)
    )


def is_obsolete(plan: TablePlan, event: RowEvent) -> bool:
    """After a failover, Canal goes back to rows of tables that have since been renamed or dropped."""
    history, span = plan.state.history, event.span
    if not (plan.state.is_dropped and history.statements):
        return False
    return span.last_ms <= history.statement_ms and follows_restart(
        history.statements[-1][1], span.first_stamp
    )


def check_rows(plan: TablePlan, event: RowEvent) -> None:
    if plan.state.is_dropped:
        plan.disorder(event.span.first_offset)  # they are repeats, or their CREATE TABLE is still to come
    elif _follows_newer_rows(plan, event) and event.shape is not None:
        # They bring back the types from before a statement that is still to come. Its arrival then causes a replay.
        for each in event.shape.fields:
            column = plan.state.column(each.name)
            if column and column.is_confirmed and each.is_sized and column.type.sql != each.type.sql:
                plan.state.report(Problem(problems.NEW_TYPE, event.span.first_offset, column.name))


def _follows_newer_rows(plan: TablePlan, event: RowEvent) -> bool:
    """Return whether the table will take its columns from these rows, although it has applied newer ones."""
    span, newest = event.span, plan.watermark.stamp
    if plan.applies_again(span.last_offset):
        return False
    return 0 < span.last_stamp < newest and span.first_position >= plan.state.history.changed_at


def check_keyless_rows(plan: TablePlan, event: RowEvent) -> None:
    state, applied, span = plan.state, plan.applied, event.span
    is_loaded_again = event.is_read and state.history.has_rows and not state.canal.is_loading
    is_resumed = follows_restart(applied.stamp, span.first_stamp) and plan.base is not None
    if is_loaded_again or (is_resumed and span.first_ms <= applied.time_ms):
        state.report(Problem(problems.REPEAT, span.first_offset))


def note_source(state: SourceTable, event: TableEvent) -> None:
    """Report a table that Canal sends to a second topic."""
    if isinstance(event, StatementEvent):
        state.canal.statement_lane = event.lane
        if any(isinstance(each, RenameTable) for each in event.statements):
            state.source = ""  # Canal may send the rows of the new name to another topic
            return
        if len(event.names) != 1 or not event.database or isinstance(event.statements[0], DropTable):
            return
    is_reported = any(each.kind == problems.MIXED for each in state.problems)
    if event.source and state.source not in ("", event.source) and not is_reported:
        state.report(Problem(problems.MIXED, event.span.first_offset, f"{state.source} and {event.source}"))
    state.source = event.source or state.source


def note_rows(plan: TablePlan, event: RowEvent) -> None:
    own, span = plan.state.canal, event.span
    own.is_loading = event.is_read
    if event.load is not None:
        return
    since: Stamp | Offset = span.first_stamp or span.first_offset
    if own.rows_from == NEVER or since < own.rows_from:
        own.rows_from = since
    own.lanes = sorted({*own.lanes, event.lane})
    if span.last_position >= plan.watermark.position:
        plan.watermark.digest = event.last_digest


def rank(mark: Watermark) -> int:
    return mark.stamp


def is_overtaken(plan: TablePlan, event: RowEvent, mark: Watermark) -> bool:
    """Canal chooses among the queues that are available, so a key can change its queue between any two batches."""
    stamp = event.span.first_stamp
    return (
        plan.state.canal.has_several_queues
        and 0 < stamp < mark.stamp
        and not may_share_batch(stamp, mark.stamp)
    )


def as_applied(plan: TablePlan, event: RowEvent) -> RowEvent:
    return event


def rewind(state: SourceTable, lost_from: Offset) -> None:
    """Positions follow offsets, so undo the statements from there on, as far as the earlier rows allow."""
    history, last = state.history, SourcePosition(lost_from - 1)
    keys = [state.column(name) for name in state.key]
    state.columns = [each for each in state.columns if each.since <= last]
    for column in state.columns:
        while column.former_names and column.former_names[-1][0] > last:
            _, column.name = column.former_names.pop()
    state.key = [each.name for each in keys if each is not None and each in state.columns]
    history.cleared_at, history.changed_at = min(history.cleared_at, last), min(history.changed_at, last)
    history.statement_at, history.renamed_at = min(history.statement_at, last), min(history.renamed_at, last)
    history.statements = []
