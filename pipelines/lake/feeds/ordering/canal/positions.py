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
from commitlake.pipelines.lake.feeds.model.statements import AlterTable, OpaqueChange
from commitlake.pipelines.lake.feeds.model.units import SourcePosition
from commitlake.pipelines.lake.feeds.ordering.canal import lateness
from commitlake.pipelines.lake.feeds.ordering.canal.marks import Mark, is_partitioned, precedes
from commitlake.pipelines.lake.feeds.ordering.canal.outlines import Outline, can_precede, has_same_effect
from commitlake.pipelines.lake.feeds.ordering.canal.statement_order import EARLIER_ROUND, Step, ordered_steps
from commitlake.pipelines.lake.targets.feed_directory import TableName

# As the index of the step that some rows follow: they precede all of their table's.
_START = -1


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
        lateness.check_late_rows(plans[event.table], event)
    statements = [
        lateness.flagged_if_late(each, plans) for each in events if isinstance(each, StatementEvent)
    ]
    if not statements:
        return list(rows)
    lateness.check_creations(statements, plans)

    applied = dict(
        sorted(
            (each for plan in plans.values() for each in plan.state.history.statements), key=lambda x: x[1]
        )
    )
    replayed = {each.span.first_offset for each in statements if lateness.is_replayed(each, plans)}
    steps = ordered_steps(statements, _outlines(rows, statements, plans), applied, replayed)
    _date_repeats(steps, rows, plans)
    lanes = [each for plan in plans.values() for each in plan.state.canal.lanes]
    may_mix = is_partitioned([*lanes, *(each.lane for each in events)])
    placed = [
        each
        for name in plans
        for each in _place(name, [one for one in rows if one.table == name], steps, may_mix)
    ]
    for step in steps:
        if step.repeats == EARLIER_ROUND:
            lateness.check_late_repeat(step.event, applied[step.event.digest], plans)
    result = _positioned(steps, placed)
    if not any(step.is_contested for step in steps):
        return [*statements, *rows]
    _bar_replays(steps, events, plans)
    return result


def _outlines(
    rows: Sequence[RowEvent], statements: Sequence[StatementEvent], plans: Mapping[TableName, TablePlan]
) -> dict[TableName, Outline]:
    """Return the tables before the statements. Rows that precede all of their table's statements are the newest evidence."""
    tables = {name: Outline.of_table(plan.state) for name, plan in plans.items()}
    for event in rows:
        own = [each for each in statements if event.table in each.names]
        is_current = plans[event.table].replayed_to is None and tables[event.table].exists is not False
        if first := lateness.first_statement(own, event.table):
            is_current &= not _is_tied(event, first) or can_precede(first, event.table, event.shape)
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


def _place(name: TableName, rows: Sequence[RowEvent], steps: Sequence[Step], may_mix: bool) -> list[_Rows]:
    """Find the place of a table's rows, which are in the log's order. Flag the steps that stay unordered with some.

    Args:
        may_mix: Whether Canal is known to have several partitions, which may then share a queue.
    """
    own = [index for index, step in enumerate(steps) if name in step.event.names]
    placed = [_Rows(event, _places(event, own, steps, may_mix)) for event in rows]
    for lane in {event.lane for event in rows}:
        _keep_lane_order([each for each in placed if each.event.lane == lane])
    for each in placed:
        for step in (steps[index] for index in own if each.places[0] < index <= each.places[-1]):
            step.is_doubtful |= not has_same_effect(step.event, name, each.event.shape)
    return placed


def _places(event: RowEvent, own: Sequence[int], steps: Sequence[Step], may_mix: bool) -> list[int]:
    is_before = {index: _precedes(event, steps[index].event) for index in own}
    places, fitting = _between(event, is_before, steps)
    if may_mix or not fitting:
        tied = [
            index for index in own if _is_tied(event, steps[index].event) and not steps[index].is_replayed
        ]
        # The columns of a CREATE can differ from those of its rows, which is too little to give the rows to a former table.
        replacing = [index for index in tied if is_before[index] is False and not _only_alters(steps[index])]
        unknown = dict.fromkeys(index for index in tied if may_mix or index not in replacing)
        wider, wider_fitting = _between(event, is_before | unknown, steps)
        if wider_fitting and wider_fitting != fitting:
            places, fitting = wider, wider_fitting
            for index in replacing:
                steps[index].is_doubtful |= fitting[-1] < index
    for index in places[1:]:
        steps[index].is_contested = True
    return fitting or places


def _is_tied(rows: RowEvent, statement: StatementEvent) -> bool:
    """Return whether rows have the statement's batch and send time."""
    first, last = rows.span.first_stamp, rows.span.last_stamp
    return 0 < first <= statement.span.first_stamp <= last and stamps.may_share_batch(first, last)


def _only_alters(step: Step) -> bool:
    return all(isinstance(each, AlterTable | OpaqueChange) for each in step.event.statements)


def _between(
    event: RowEvent, is_before: Mapping[int, bool | None], steps: Sequence[Step]
) -> tuple[list[int], list[int]]:
    """Return the places that the order with each step leaves, and those of them where the table has the rows' columns."""
    first = max((index for index, each in is_before.items() if each is False), default=_START)
    end = min((index for index, each in is_before.items() if each), default=len(steps))
    if end < first:  # the stamps contradict the queues
        steps[first].is_doubtful = steps[first].is_contested = True
    places = [first, *(index for index in is_before if first < index < end)]
    fitting = [place for place, later in pairwise(places) if _fits_before(event, steps[later])]
    if _fits_after(event, steps, places[-1], end):
        fitting.append(places[-1])
    return places, fitting


def _fits_after(event: RowEvent, steps: Sequence[Step], place: int, end: int) -> bool:
    if place == _START:
        return end == len(steps) or _fits_before(event, steps[end])
    return steps[place].after.get(event.table, Outline()).admits(event.shape)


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
    steps: Sequence[Step], events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]
) -> None:
    """Keep a replay on top of expired messages' rows from reading these events again, since it could not place them."""
    for plan in plans.values():
        plan.state.extent.bar_replays_through(max(each.span.last_offset for each in events))
    for step in steps:  # such a replay finds these only in tables that release 0.4.0 wrote
        if step.is_contested and step.is_replayed:
            for name in plans.keys() & {*step.event.names}:
                plans[name].state.report(Problem(problems.UNORDERED, step.event.span.first_offset))
