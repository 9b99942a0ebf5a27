"""Give Canal's messages positions that follow the binlog, although its statements and rows travel apart.

A position is the message's offset, unless something that precedes it in the binlog comes later in the log. It is then just
above the position of that. Rows that share a batch with a statement are placed by their columns. If that leaves a choice
that matters, the table is reported.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from commitlake.pipelines.lake.feeds.model import problems, stamps
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.statements import CreateTable, OpaqueChange
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset, SourcePosition, Stamp
from commitlake.pipelines.lake.feeds.ordering.canal.marks import Mark, follows_restart, precedes
from commitlake.pipelines.lake.feeds.ordering.canal.outlines import Outline, can_precede, has_same_effect
from commitlake.pipelines.lake.feeds.ordering.canal.statement_order import EARLIER_ROUND, Step, ordered_steps
from commitlake.pipelines.lake.targets.feed_directory import TableName

# As the index of the step that some rows follow: they precede all of their table's.
_START = -1
# Problems that a late statement may explain.
_OF_MISSING_STATEMENTS = (problems.UNORDERED, problems.LOST_COLUMN, problems.DISORDER)


@dataclass
class _Rows:
    """Rows, and the steps of their table that they may directly follow, in order."""

    event: RowEvent
    places: list[int]


def in_binlog_order(events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]) -> list[TableEvent]:
    """Position the events of tables that statements connect, without the repeats. Note in the plans what came too late."""
    rows = sorted(
        (each for each in events if isinstance(each, RowEvent)), key=lambda each: each.span.first_offset
    )
    for event in rows:
        _check_late_rows(plans[event.table], event)
    statements = [_flagged_if_late(each, plans) for each in events if isinstance(each, StatementEvent)]
    if not statements:
        return list(rows)

    applied = dict(
        sorted(
            (each for plan in plans.values() for each in plan.state.history.statements), key=lambda x: x[1]
        )
    )
    replayed = {each.span.first_offset for each in statements if _is_replayed(each, plans)}
    steps = ordered_steps(statements, _outlines(rows, statements, plans), applied, replayed)
    _date_repeats(steps, rows, plans)
    placed = [
        each for name in plans for each in _place(name, [one for one in rows if one.table == name], steps)
    ]
    for step in steps:
        if step.repeats == EARLIER_ROUND:
            _check_late_repeat(step.event, applied[step.event.digest], plans)
    result = _positioned(steps, placed)
    if not any(step.is_contested for step in steps):
        return [*statements, *rows]
    _bar_replays(steps, events, plans, replayed)
    return result


def _is_replayed(event: StatementEvent, plans: Mapping[TableName, TablePlan]) -> bool:
    """Return whether the stored rows on top of which a replay runs already reflect a statement."""
    return any(
        event.span.first_offset < (plans[name].replayed_to or 0) for name in event.names if name in plans
    )


def _check_late_rows(plan: TablePlan, event: RowEvent) -> None:
    """Rows must follow the statements of earlier rounds, and any key update that arrived before the row that it moved."""
    state, mark = plan.state, Mark.of(event)
    if plan.replayed_to is not None or event.span.last_offset < plan.checked_to:
        return
    last = (
        Mark(state.canal.statement_lane, state.history.statements[-1][1], NEVER)
        if state.history.statements
        else None
    )
    is_before_move = (
        0 < mark.stamp <= state.canal.early_move_stamp and len({*state.canal.lanes, mark.lane}) > 1
    )
    is_after = last is None or precedes(last, mark)
    if is_after is None and _shows_last_statement(state, event):
        is_after = True
        state.extent.bar_replays_through(event.span.last_offset)
    if is_before_move or not is_after:
        plan.disorder(mark.offset)


def _shows_last_statement(state: SourceTable, event: RowEvent) -> bool:
    """Return whether rows have a column that the last statement introduced, which is the only one of their batch."""
    of_batch = [
        each for _, each in state.history.statements if stamps.may_share_batch(each, event.span.first_stamp)
    ]
    has_new_column = any(each.since == state.history.statement_at for each in state.columns)
    return len(of_batch) == 1 and has_new_column and Outline.of_table(state).admits(event.shape)


def _flagged_if_late(event: StatementEvent, plans: Mapping[TableName, TablePlan]) -> StatementEvent:
    """Flag a statement that may precede what an earlier round has applied."""

    def is_late_for(plan: TablePlan) -> bool:
        lanes = filter(None, (*plan.state.canal.lanes, plan.state.canal.statement_lane))
        return not all(precedes(Mark(lane, plan.applied.stamp, NEVER), Mark.of(event)) for lane in lanes)

    if _is_replayed(event, plans):
        return event
    late = [plans[name] for name in event.names if name in plans and is_late_for(plans[name])]
    creates = any(isinstance(each, CreateTable) and not each.may_exist for each in event.statements)
    for plan in late:
        if creates or any(each.kind in _OF_MISSING_STATEMENTS for each in plan.state.problems):
            plan.disorder(event.span.first_offset)
    return replace(event, is_late=bool(late))


def _check_late_repeat(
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


def _outlines(
    rows: Sequence[RowEvent], statements: Sequence[StatementEvent], plans: Mapping[TableName, TablePlan]
) -> dict[TableName, Outline]:
    """Return the tables before the statements. Rows that precede all of their table's statements are the newest evidence."""
    tables = {name: Outline.of_table(plan.state) for name, plan in plans.items()}
    for event in rows:
        own = (each for each in statements if event.table in each.names)
        is_current = plans[event.table].replayed_to is None and tables[event.table].exists is not False
        if event.shape and is_current and all(_precedes(event, each) for each in own):
            tables[event.table] = Outline.of_rows(event.shape)
    return tables


def _date_repeats(
    steps: Sequence[Step], rows: Sequence[RowEvent], plans: Mapping[TableName, TablePlan]
) -> None:
    """Note the latest source time of the rows before each repeated statement. Later ones cannot be repeats of those."""
    for step in steps:
        if step.repeats is None:
            continue
        own = [plans[name] for name in step.event.names if name in plans]
        times = [
            each.state.history.statement_ms if step.repeats == EARLIER_ROUND else each.applied.time_ms
            for each in own
        ]
        if step.repeats != EARLIER_ROUND:
            first = steps[step.repeats].event
            earlier = (each for each in rows if each.table in first.names and _precedes(each, step.event))
            times += [each.span.last_ms for each in earlier if _precedes(each, first) is not False]
        step.latest_ms = max(step.event.span.first_ms, *times)


def _precedes(rows: RowEvent, statement: StatementEvent) -> bool | None:
    last = Mark(rows.lane, rows.span.last_stamp, rows.span.last_offset)
    verdicts = {precedes(each, Mark.of(statement)) for each in (Mark.of(rows), last)}
    return verdicts.pop() if len(verdicts) == 1 else None


def _place(name: TableName, rows: Sequence[RowEvent], steps: Sequence[Step]) -> list[_Rows]:
    """Find the place of a table's rows, which are in the log's order. Flag the steps that stay unordered with some."""
    own = [index for index, step in enumerate(steps) if name in step.event.names]
    placed = [_Rows(event, _places(event, own, steps)) for event in rows]
    for lane in {event.lane for event in rows}:
        _keep_lane_order([each for each in placed if each.event.lane == lane])
    for each in placed:
        for step in (steps[index] for index in own if each.places[0] < index <= each.places[-1]):
            step.is_doubtful |= not has_same_effect(step.event, name, each.event.shape)
    return placed


def _places(event: RowEvent, own: Sequence[int], steps: Sequence[Step]) -> list[int]:
    is_before = {index: _precedes(event, steps[index].event) for index in own}
    first = max((index for index in own if is_before[index] is False), default=_START)
    end = min((index for index in own if is_before[index]), default=len(steps))
    if end < first:  # the stamps contradict the queues
        steps[first].is_doubtful = steps[first].is_contested = True
    places = [first, *(index for index in own if first < index < end)]
    if len(places) == 1:
        return places
    for index in places[1:]:
        steps[index].is_contested = True
    fitting = [place for place, later in pairwise(places) if _fits_before(event, steps[later])]
    if steps[places[-1]].after.get(event.table, Outline()).admits(event.shape):
        fitting.append(places[-1])
    return fitting or places


def _fits_before(event: RowEvent, step: Step) -> bool:
    return (
        step.before.get(event.table, Outline()).admits(event.shape)
        and can_precede(step.event, event.table, event.shape)
        and (step.latest_ms is None or event.span.first_ms <= step.latest_ms)
    )


def _keep_lane_order(lane: Sequence[_Rows]) -> None:
    for earlier, later in pairwise(lane):
        later.places = [each for each in later.places if each >= earlier.places[0]] or later.places
    for later, earlier in pairwise(reversed(lane)):
        earlier.places = [each for each in earlier.places if each <= later.places[-1]] or earlier.places


def _superseded(steps: Sequence[Step]) -> set[tuple[TableName, int]]:
    """Return the places between a statement and its repeat. All that is there precedes the first, or is sent again."""
    return {
        (name, place)
        for index, step in enumerate(steps)
        if step.repeats is not None
        for name in step.event.names
        for place in range(step.repeats, index)
    }


def _positioned(steps: Sequence[Step], placed: Collection[_Rows]) -> list[TableEvent]:
    """Assign positions, and flag the steps for which they differ from the offsets."""
    superseded, result = _superseded(steps), list[TableEvent]()
    following: dict[int, list[RowEvent]] = {}
    for each in placed:
        if kept := [place for place in each.places if (each.event.table, place) not in superseded]:
            following.setdefault(kept[0], []).append(each.event)
    reached: dict[TableName, int] = {}

    def add_rows(place: int, floor: int) -> None:
        for event in following.get(place, ()):
            first, last = max(event.span.first_offset, floor), max(event.span.last_offset, floor)
            result.append(replace(event, floor=SourcePosition(floor), span=event.span.at(first, last)))
            reached[event.table] = max(reached.get(event.table, 0), last)
            if first > event.span.first_offset:
                steps[place].is_contested = True

    add_rows(_START, 0)
    for index, step in enumerate(steps):
        names, offset = step.event.names, step.event.span.first_offset
        position = max(offset, *(reached.get(name, -1) + 1 for name in names))
        step.is_contested |= position > offset
        if step.repeats != EARLIER_ROUND and not any((name, index) in superseded for name in names):
            result.append(_at(step, position))
        reached |= dict.fromkeys(names, position)
        add_rows(index, position + 1)
    return result


def _at(step: Step, position: int) -> StatementEvent:
    event = step.event
    remaining = (name for name in event.names if step.after.get(name, Outline()).exists is not False)
    doubts = (
        tuple(OpaqueChange(name, "", problems.UNORDERED) for name in remaining) if step.is_doubtful else ()
    )
    span = event.span.at(position, position)
    return replace(event, span=span, statements=(*event.statements, *doubts))


def _bar_replays(
    steps: Sequence[Step],
    events: Sequence[TableEvent],
    plans: Mapping[TableName, TablePlan],
    replayed: Collection[Offset],
) -> None:
    """Keep a replay on top of expired messages' rows from reading these events again, since it could not place them."""
    for plan in plans.values():
        plan.state.extent.bar_replays_through(max(each.span.last_offset for each in events))
    for step in steps:  # such a replay finds these only in tables that release 0.4.0 wrote
        if step.is_contested and step.event.span.first_offset in replayed:
            for name in plans.keys() & {*step.event.names}:
                plans[name].state.report(Problem(problems.UNORDERED, step.event.span.first_offset))
