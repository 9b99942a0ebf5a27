"""Order Debezium's events. `EventOrder` documents the public functions.

Some connectors send no position. The offset then takes its place, and no repeat can be recognized.
"""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable, Watermark
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset, Stamp
from commitlake.pipelines.lake.feeds.ordering.debezium.restarts import in_era, with_eras
from commitlake.pipelines.lake.feeds.ordering.groups import with_plans
from commitlake.pipelines.lake.targets.feed_directory import TableName


def contested_stamps(events: Sequence[Event]) -> dict[str, set[Stamp]]:
    return {}


def positioned(events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]) -> list[TableEvent]:
    return [
        each for group, own in with_plans(_of_owners(events, plans), plans) for each in with_eras(group, own)
    ]


def _of_owners(events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]) -> list[TableEvent]:
    """Return the events that are from the source of their tables. The plan of a table notes a second one's rows.

    A connector also sends the statements on tables that another one captures, so only rows make it a table's source.
    """
    in_order = sorted(events, key=lambda each: (not isinstance(each, RowEvent), each.span.first_offset))
    settled = {name for name, plan in plans.items() if plan.state.source and plan.state.history.has_had_rows}
    for event in (each for each in in_order if each.source):
        for name in plans.keys() & {*event.names}:
            plan, is_rows = plans[name], isinstance(event, RowEvent)
            if plan.state.source not in ("", event.source) and is_rows:
                if name in settled:
                    plan.rival = plan.rival or event.source
                    continue
                plan.restart()  # a replay finds the statements of this source
            if not plan.state.source and (is_rows or not plan.state.history.has_had_rows):
                plan.state.source = event.source
            settled |= {name} if is_rows else set()

    def is_own(event: TableEvent) -> bool:
        names = event.names if isinstance(event, RowEvent) else [each.table for each in event.statements]
        return not event.source or all(
            plans[name].state.source in ("", event.source) for name in names if name in plans
        )

    return list(filter(is_own, events))


def is_new_statement(plan: TablePlan, event: StatementEvent) -> bool:
    """Debezium sends one message for each table of a statement, all with one position."""
    history, span = plan.state.history, event.span
    is_known = any(digest == event.digest for digest, _ in history.statements)
    is_replayed = span.first_offset < (plan.replayed_to or 0)
    if not event.has_positions:
        return span.first_position > history.statement_at and not (is_known and is_replayed)
    is_sibling = span.first_position == history.statement_at and bool(history.statements) and not is_replayed
    return not is_known and (span.first_position > history.statement_at or is_sibling)


def is_obsolete(plan: TablePlan, event: RowEvent) -> bool:
    return False


def check_rows(plan: TablePlan, event: RowEvent) -> None:
    is_mysql = event.shape is not None and event.shape.is_mysql
    if is_mysql and not event.has_positions and plan.watermark.position > event.span.first_position:
        plan.state.report(Problem(problems.UNORDERED, event.span.first_offset))


def check_keyless_rows(plan: TablePlan, event: RowEvent) -> None:
    """Only the earlier messages can tell a repeat from a late change."""
    if event.has_positions and event.span.first_position <= plan.applied.position:
        plan.disorder(event.span.first_offset)


def note_source(state: SourceTable, event: TableEvent) -> None:
    """`positioned` has already decided each table's source."""


def note_rows(plan: TablePlan, event: RowEvent) -> None:
    """The watermark has all that later records are compared with."""


def rank(mark: Watermark) -> int:
    return mark.position


def is_overtaken(plan: TablePlan, event: RowEvent, mark: Watermark) -> bool:
    return event.has_positions and event.span.first_position < mark.position


def as_applied(plan: TablePlan, event: RowEvent) -> RowEvent:
    return in_era(event, plan.state.debezium.restarts)


def rewind(state: SourceTable, lost_from: Offset) -> None:
    if state.extent.barrier_offset >= lost_from:
        state.history.snapshot_at = NEVER
    state.debezium.restarts = [each for each in state.debezium.restarts if each.offset < lost_from]
