"""Plan a round: put a feed's events in source order, and apply them to the tables that they name. It needs no Spark."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace

from commitlake.pipelines.lake.feeds import problems
from commitlake.pipelines.lake.feeds.events import Event, RowEvent, StatementEvent
from commitlake.pipelines.lake.feeds.evolution import Moment, TablePlan
from commitlake.pipelines.lake.feeds.mysql_ddl import (
    AlterTable,
    CreateTable,
    DropTable,
    OpaqueChange,
    RenameTable,
    Statement,
    TruncateTable,
)
from commitlake.pipelines.lake.feeds.source_table import NEVER, SourceTable
from commitlake.pipelines.lake.targets.feed_state import Problem, TableName

TableEvent = RowEvent | StatementEvent


def resolved(events: Iterable[Event], known: Collection[TableName]) -> list[TableEvent]:
    """Expand DROP DATABASE, and spell the names in statements as the rows do, since MySQL may ignore their case."""
    relevant = [each for each in events if isinstance(each, RowEvent | StatementEvent)]
    shown = {*known, *(each.table for each in relevant if isinstance(each, RowEvent))}
    statements = (one for each in relevant if isinstance(each, StatementEvent) for one in each.statements)
    everything = sorted({*shown, *(name for each in statements for name in _names(each) if len(name) > 1)})

    def spelled(name: TableName) -> TableName:
        lower = tuple(part.lower() for part in name)
        return lower if name not in shown and lower in shown else name

    def expanded(statement: Statement) -> Iterator[Statement]:
        if len(statement.table) == 1:
            yield from (DropTable(name) for name in everything if name[0] == statement.table[0])
        elif isinstance(statement, RenameTable):
            yield RenameTable(spelled(statement.table), spelled(statement.to))
        else:
            yield replace(statement, table=spelled(statement.table))

    def resolve(event: StatementEvent) -> StatementEvent:
        # A snapshot begins by dropping and creating every table, which did not happen at the source.
        real = (each for each in event.statements if not event.is_snapshot or isinstance(each, CreateTable))
        return replace(event, statements=tuple(one for each in real for one in expanded(each)))

    return [each if isinstance(each, RowEvent) else resolve(each) for each in relevant]


def _names(statement: Statement) -> list[TableName]:
    return [statement.table, statement.to] if isinstance(statement, RenameTable) else [statement.table]


def names_in(event: TableEvent) -> list[TableName]:
    """Return the tables that an event changes."""
    return (
        [event.table]
        if isinstance(event, RowEvent)
        else [n for each in event.statements for n in _names(each)]
    )


def linked(events: Iterable[TableEvent], names: Iterable[TableName]) -> set[TableName]:
    """Add the tables that exchange rows with the given ones by being renamed. They advance together."""
    statements = (one for each in events if isinstance(each, StatementEvent) for one in each.statements)
    pairs, found = [{each.table, each.to} for each in statements if isinstance(each, RenameTable)], set(names)
    while more := {name for pair in pairs if pair & found for name in pair} - found:
        found |= more
    return found


def plan_round(
    events: Sequence[TableEvent],
    plans: Mapping[TableName, TablePlan],
    template: Callable[[TableName], SourceTable | None] = lambda name: None,
) -> dict[TableName, TablePlan]:
    """Apply the result of `resolved` to the tables in `plans`, and return their new plans. Other tables are ignored.

    Args:
        template: Returns the structure of a table that is not in `plans`, for CREATE TABLE LIKE.
    """
    result = deepcopy(dict(plans))
    steps: list[tuple[tuple[int, int, int], TableEvent]] = []
    for event in sorted(events, key=lambda each: (each.span.first_ms, each.span.first_position)):
        if isinstance(event, RowEvent) and event.has_positions and (plan := result.get(event.table)):
            _note_restart(plan, event)
    for event in events:
        plan = next((result[name] for name in names_in(event) if name in result), None)
        if plan is not None:
            span, era = event.span, plan.state.era_of
            first, last = span.first_position + era(span.first_ms), span.last_position + era(span.last_ms)
            event = replace(event, span=replace(span, first_position=first, last_position=last))
            rank = 0 if isinstance(event, StatementEvent) else 1 if event.is_snapshot else 2
            steps.append(((first, rank, span.first_offset), event))
            if isinstance(event, RowEvent) and last > first:  # its shape may return after another one
                steps.append(((last, 3, span.last_offset), event))
    for name, plan in result.items():
        plan.watermark = plans[name].watermark
    for (position, rank, offset), event in sorted(steps, key=lambda step: step[0]):
        if isinstance(event, StatementEvent):
            _apply_statements(result, event, Moment(position, offset), template)
        elif event.span.last_offset < (plan := result[event.table]).start:
            continue
        elif rank < 3:
            _note_message(plan.state, event)
            plan.add_rows(event)
        elif event.shape is not None and any(each is event for each in plan.rows):
            plan.observe(event.shape, Moment(position, offset))
    return result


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


def _note_restart(plan: TablePlan, event: RowEvent) -> None:
    """Begin a new era if changes are later than all before them, and yet have lower positions."""
    state, span, seen = plan.state, event.span, plan.watermark
    if span.last_offset < plan.start:
        return
    if span.first_ms > seen.time_ms and span.first_position + state.era_of(span.first_ms) < seen.position:
        state.restarts_ms.append(span.first_ms)
    last = span.last_position + state.era_of(span.last_ms)
    plan.watermark = replace(seen, position=max(seen.position, last), time_ms=max(seen.time_ms, span.last_ms))


def _note_message(state: SourceTable, event: TableEvent) -> None:
    state.topics = sorted({*state.topics, event.topic})
    if state.first_offset == NEVER or event.span.first_offset < state.first_offset:
        state.first_offset = event.span.first_offset


def _apply_statements(
    plans: dict[TableName, TablePlan],
    event: StatementEvent,
    at: Moment,
    template: Callable[[TableName], SourceTable | None],
) -> None:
    def is_new(plan: TablePlan) -> bool:
        state = plan.state
        # Canal names another of the statement's tables in each repeat.
        is_repeat = (
            event.digest != state.statement_digest and event.digest[:16] == state.statement_digest[:16]
        )
        return (
            at.offset >= plan.start
            and (event.is_in_band or at.position > state.statement_at)
            and not is_repeat
        )

    names = {name for name in names_in(event) if name in plans and is_new(plans[name])}
    replaced = {name: plans[name] for name in names}
    for statement in event.statements:
        if isinstance(statement, RenameTable):
            if all(name in names or name not in plans for name in _names(statement)):
                _rename(plans, statement, at, replaced)
        elif statement.table in names:
            _apply(plans, statement, event, at, template)
    for plan in (plans[name] for name in names):
        _note_message(plan.state, event)
        if not event.is_in_band:
            plan.state.statement_at, plan.state.statement_digest = at.position, event.digest
        else:
            plan.watermark = replace(plan.watermark, position=max(plan.watermark.position, at.position))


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
            plan.state.report(Problem(problems.OPAQUE, at.offset, statement.clause))


def _rename(
    plans: dict[TableName, TablePlan],
    statement: RenameTable,
    at: Moment,
    before: Mapping[TableName, TablePlan],
) -> None:
    """Move a plan to its new name. `before` has the plans from before the statement."""
    old, new = plans.get(statement.table), plans.get(statement.to)
    if late := [each for each in (old, new) if each is not None and each.is_late(at)]:
        for plan in late:
            plan.disorder(at)
        return
    if old is not None:
        left = replace(deepcopy(old), is_disordered=False)
        left.drop(at)
        left.state.renamed_at, left.state.barrier_offset = at.position, at.offset
        plans[statement.table] = left
    if new is None:
        return
    is_unknown = old is None or not (old.state.columns or old.state.has_start)
    # An online schema change swaps in a copy, which the feed may leave out. The former rows are then the best there is.
    moving = deepcopy(before[statement.to]) if old is None or is_unknown else old
    plans[statement.to] = moving = replace(moving, start=min(moving.start, new.start))
    moving.state.is_dropped, moving.state.renamed_at, moving.state.barrier_offset = (
        False,
        at.position,
        at.offset,
    )
    if is_unknown:
        moving.state.report(Problem(problems.RENAMED, at.offset, ".".join(statement.table)))
