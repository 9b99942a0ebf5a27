"""Plan a round: put a feed's events in source order, and apply them to the tables that they name. It needs no Spark."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace

from commitlake.pipelines.lake.feeds.formats.sources import of_owners
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.source_table import NEVER, SourceTable
from commitlake.pipelines.lake.feeds.model.statements import (
    AlterTable,
    CreateTable,
    DropTable,
    OpaqueChange,
    RenameTable,
    Statement,
    TruncateTable,
)
from commitlake.pipelines.lake.feeds.ordering.canal.positions import in_binlog_order
from commitlake.pipelines.lake.feeds.ordering.debezium.restarts import with_eras
from commitlake.pipelines.lake.feeds.planning.evolution import Moment, TablePlan
from commitlake.pipelines.lake.feeds.planning.names import connected
from commitlake.pipelines.lake.targets.feed_directory import TableName

# A table recognizes the repeats of this many statements.
_STATEMENTS_KEPT = 32


def plan_round(
    events: Sequence[TableEvent],
    plans: Mapping[TableName, TablePlan],
    changes: str,
    template: Callable[[TableName], SourceTable | None] = lambda name: None,
) -> dict[TableName, TablePlan]:
    """Apply the result of `resolved` to the tables in `plans`, and return their new plans. Other tables are ignored.

    Args:
        changes: The feed's format.
        template: Returns the structure of a table that is not in `plans`, for CREATE TABLE LIKE.
    """
    result = deepcopy(dict(plans))
    steps: list[tuple[tuple[int, int, int], TableEvent]] = []
    for event in _positioned(events, result, changes):
        span = event.span
        rank = 0 if isinstance(event, StatementEvent) else 1 if event.is_snapshot else 2
        steps.append(((span.first_position, rank, span.first_offset), event))
        if isinstance(event, RowEvent) and span.last_position > span.first_position:
            steps.append(
                ((span.last_position, 3, span.last_offset), event)
            )  # its shape may return after another one
    for (position, rank, offset), event in sorted(steps, key=lambda step: step[0]):
        if isinstance(event, StatementEvent):
            _apply_statements(result, event, Moment(position, offset, event.is_late), template)
            continue
        plan = result[event.table]
        if event.load is not None:
            _note_message(plan.state, event)
            plan.load(event)
        elif rank < 3:
            _note_message(plan.state, event)
            _note_source(plan.state, event)
            plan.add_rows(event)
        elif event.shape is not None and any(each is event for each in plan.rows):
            plan.observe(event.shape, Moment(position, offset))
    return result


def _positioned(
    events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan], changes: str
) -> Iterator[TableEvent]:
    """Yield the events that the tables have yet to apply, with positions that follow the source's order."""

    def is_due(event: TableEvent) -> bool:
        return any(name in plans and event.span.last_offset >= plans[name].start for name in event.names)

    loads = [each for each in events if isinstance(each, RowEvent) and each.load and is_due(each)]
    for load in loads:
        plan = plans[load.table]
        if load.span.first_offset < plan.start:  # the changes since its barrier apply again, on top of it
            plan.checked_to, plan.start = max(plan.checked_to, plan.start), load.span.first_offset
    yield from loads
    due = [each for each in events if is_due(each) and not (isinstance(each, RowEvent) and each.load)]
    for group in connected(due if changes == "canal" else of_owners(due, plans)):
        own = {name: plans[name] for each in group for name in each.names if name in plans}
        yield from in_binlog_order(group, own) if changes == "canal" else with_eras(group, own)


def write_order(plans: Mapping[TableName, TablePlan]) -> list[list[TableName]]:
    """Group the tables so that one that takes another's rows is committed before that one loses them.

    An interrupted round then leaves those rows in a current version. Only tables that swap their names need their history.
    """
    pending, groups = dict(plans), []
    while pending:
        givers = {plan.base for name, plan in pending.items() if plan.base != name}
        groups.append([name for name in pending if name not in givers] or list(pending))
        pending = {name: plan for name, plan in pending.items() if name not in groups[-1]}
    return groups


def _note_message(state: SourceTable, event: TableEvent) -> None:
    state.topics = sorted({*state.topics, event.topic})
    if state.first_offset == NEVER or event.span.first_offset < state.first_offset:
        state.first_offset = event.span.first_offset


def _note_source(state: SourceTable, event: TableEvent) -> None:
    """Report a table that Canal sends to a second topic. `of_owners` decides Debezium's sources."""
    if event.has_positions:
        return
    is_reported = any(each.kind == problems.MIXED for each in state.problems)
    if event.source and state.source not in ("", event.source) and not is_reported:
        state.report(Problem(problems.MIXED, event.span.first_offset, f"{state.source} and {event.source}"))
    state.source = event.source or state.source


def _is_new(plan: TablePlan, event: StatementEvent, at: Moment) -> bool:
    """Debezium sends one message for each table of a statement, all with one position."""
    state = plan.state
    if at.offset < plan.start or event.is_in_band:
        return at.offset >= plan.start
    is_known = any(digest == event.digest for digest, _ in state.statements)
    is_replayed = at.offset < (plan.replayed_to or 0)
    if not event.has_positions:  # Canal's repeats have been removed, except in a replay on top of stored rows
        return at.position > state.statement_at and not (is_known and is_replayed)
    is_sibling = at.position == state.statement_at and bool(state.statements) and not is_replayed
    return not is_known and (at.position > state.statement_at or is_sibling)


def _apply_statements(
    plans: dict[TableName, TablePlan],
    event: StatementEvent,
    at: Moment,
    template: Callable[[TableName], SourceTable | None],
) -> None:
    before = {name: plans[name] for name in event.names if name in plans and _is_new(plans[name], event, at)}
    history = [each for plan in before.values() for each in plan.state.statements]
    times = [
        time_ms for plan in before.values() for time_ms in (plan.watermark.time_ms, plan.state.statement_ms)
    ]
    for statement in event.statements:
        if isinstance(statement, RenameTable):
            if all(name in before or name not in plans for name in statement.names):
                _rename(plans, statement, at, event.has_positions)
        elif statement.table in before:
            _apply(plans, statement, event, at, template)
    for name in before:
        _note_statement(plans[name], event, history, max(event.span.first_ms, *times))
        state = plans[name].state
        if state.loaded and event.span.first_ms <= state.loaded.ended_ms:
            state.report(Problem(problems.OVERLAP, at.offset))


def _note_statement(
    plan: TablePlan, event: StatementEvent, history: Sequence[tuple[str, int]], time_ms: int
) -> None:
    """Record an applied statement. `history` has the earlier ones of all its tables, because a rename exchanges them."""
    state, span = plan.state, event.span
    _note_message(state, event)
    if event.is_in_band:
        plan.watermark = plan.watermark.advanced(span)
        return
    if not event.has_positions and any(isinstance(each, RenameTable) for each in event.statements):
        state.source = ""  # Canal may send the rows of the new name to another topic
    elif len(event.names) == 1 and event.database and not isinstance(event.statements[0], DropTable):
        _note_source(state, event)
    state.statement_at, state.statement_ms, state.statement_lane = (
        span.first_position,
        time_ms,
        event.lane,
    )
    earlier = sorted({each for each in history if each[0] != event.digest}, key=lambda each: each[::-1])
    state.statements = [*earlier, (event.digest, span.first_stamp)][-_STATEMENTS_KEPT:]
    plan.watermark = replace(plan.watermark, stamp=max(plan.watermark.stamp, span.first_stamp))


def _apply(
    plans: Mapping[TableName, TablePlan],
    statement: Statement,
    event: StatementEvent,
    at: Moment,
    template: Callable[[TableName], SourceTable | None],
) -> None:
    plan = plans[statement.table]
    match statement:
        case _ if at.position < plan.state.renamed_at:
            plan.disorder(at)
        case CreateTable() if event.is_snapshot:
            plan.declare(statement, at)
        case CreateTable(like=like):
            plan.create(
                statement, at, (like and (plans[like].state if like in plans else template(like))) or None
            )
        case AlterTable():
            plan.alter(statement, at)
        case TruncateTable():
            plan.truncate(at)
        case DropTable():
            plan.drop(at)
        case OpaqueChange():
            plan.state.report(Problem(statement.kind or problems.OPAQUE, at.offset, statement.clause))


def _rename(
    plans: dict[TableName, TablePlan],
    statement: RenameTable,
    at: Moment,
    may_be_uncaptured: bool,
) -> None:
    """Move a plan to its new name.

    Args:
        may_be_uncaptured: Whether the feed also has the statements on tables whose rows it lacks, as Debezium's has.
    """
    old, new = plans.get(statement.table), plans.get(statement.to)
    if any(each is not None and each.is_late(at) for each in (old, new)):
        for plan in filter(None, (old, new)):
            plan.disorder(at)
        return
    if old is not None:
        left = replace(deepcopy(old), is_disordered=False, former=deepcopy(old))
        left.drop(at)
        _note_rename(left.state, at)
        left.state.heir = statement.to
        plans[statement.table] = left
    if new is None:
        return
    is_swap = new.state.renamed_at == at.position
    is_unknown = old is None or not (old.state.columns or old.state.has_start)
    # An online schema change swaps in a copy, which the feed may leave out. The former rows are then the best there is.
    moving = deepcopy((is_swap and new.former) or new)
    if old is not None and not is_unknown:
        is_unknown = may_be_uncaptured and is_swap and new.state.has_had_rows and not old.state.has_had_rows
        is_copy = statement.table[-1].startswith("_")  # as gh-ost and pt-online-schema-change name theirs
        moving = moving if is_unknown and is_copy else old
    plans[statement.to] = moving = replace(moving, start=min(moving.start, new.start))
    moving.state.is_dropped, moving.state.heir = False, new.state.heir
    moving.state.source = new.state.source if is_swap else moving.state.source
    _note_rename(moving.state, at)
    if is_unknown:
        moving.state.report(Problem(problems.RENAMED, at.offset, ".".join(statement.table)))


def _note_rename(state: SourceTable, at: Moment) -> None:
    state.renamed_at, state.barrier_offset = at.position, max(state.barrier_offset, at.offset)
