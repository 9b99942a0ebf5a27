"""Put Canal's statements on some related tables in the binlog's order, and find those that Canal has repeated."""

import heapq
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count

from commitlake.pipelines.lake.feeds.model import stamps
from commitlake.pipelines.lake.feeds.model.events import StatementEvent
from commitlake.pipelines.lake.feeds.model.statements import AlterTable, RenameTable
from commitlake.pipelines.lake.feeds.model.units import Offset, SourceMs, Stamp
from commitlake.pipelines.lake.feeds.ordering.canal.marks import Mark, follows_restart, precedes
from commitlake.pipelines.lake.feeds.ordering.canal.outlines import Outlines, after, before

# The search for the order of one batch's statements ends at these limits, and the order is then unknown.
_MAX_STATEMENTS, _MAX_STEPS = 100, 5_000
# Two identical statements of one second reach Canal closer together than this.
_REPEAT_MS = 5_000
EARLIER_ROUND = -1


@dataclass
class Step:
    """A statement in its place.

    Attributes:
        before: The tables before it. For a repeat, those before its first copy.
        repeats: The index of the step that has its first copy, or EARLIER_ROUND.
        latest_ms: For a repeat, the latest source time of the rows that precede the statement.
        is_doubtful: Whether its place, or whether it is a repeat, is unknown.
        is_contested: Whether the log's order did not settle what it applies to.
        is_replayed: Whether the stored rows already reflect it, so that `before` does too.
    """

    event: StatementEvent
    before: Outlines
    after: Outlines
    repeats: int | None = None
    latest_ms: SourceMs | None = None
    is_doubtful: bool = False
    is_contested: bool = False
    is_replayed: bool = False


def ordered_steps(
    events: Sequence[StatementEvent],
    tables: Outlines,
    applied: Mapping[str, Stamp],
    replayed: Collection[Offset],
) -> list[Step]:
    """Order statements, starting from `tables`.

    Args:
        applied: By digest, the stamp of each recent statement that the tables have applied, oldest first.
        replayed: The offsets of the statements that `tables` already reflects.
    """
    steps: list[Step] = []
    for batch in _batches(events):
        orders = _possible_orders(batch, tables) if len({each.lane for each in batch}) > 1 else [batch]
        for event in orders[0] if orders else batch:
            step = Step(event, tables, tables, is_replayed=event.span.first_offset in replayed)
            if not step.is_replayed:
                step = _next_step(steps, event, tables, applied)
            step.before = before(step.before, event)
            step.is_doubtful |= len(orders) != 1
            step.is_contested = step.is_doubtful or event.is_late or step.repeats is not None
            steps.append(step)
            tables = step.after
    return steps


def _batches(events: Sequence[StatementEvent]) -> list[list[StatementEvent]]:
    """Merge the lanes, and group the statements that may have been sent in one batch."""
    lanes: dict[str, list[StatementEvent]] = {}
    is_stamped = all(each.span.first_stamp > 0 for each in events)
    for event in sorted(events, key=lambda each: each.span.first_offset):
        lanes.setdefault(event.lane if is_stamped else "", []).append(event)
    batches: list[list[StatementEvent]] = []
    for event in heapq.merge(*lanes.values(), key=lambda each: each.span.first_stamp):
        if (
            is_stamped
            and batches
            and stamps.may_share_batch(batches[-1][-1].span.first_stamp, event.span.first_stamp)
        ):
            batches[-1].append(event)
        else:
            batches.append([event])
    return batches


def _possible_orders(batch: list[StatementEvent], tables: Outlines) -> list[list[StatementEvent]]:
    """Return up to two orders that the database would accept and that differ for a table. None if there are too many."""
    tried = count()

    def completions(rest: list[StatementEvent], now: Outlines) -> Iterator[list[StatementEvent]]:
        if not rest:
            yield []
        for event in rest:
            others = [each for each in rest if each is not event]
            if next(tried) < _MAX_STEPS and not any(
                precedes(Mark.of(each), Mark.of(event)) for each in others
            ):
                later, is_possible = after(now, event)
                if is_possible:
                    yield from ([event, *more] for more in completions(others, later))

    found: dict[object, list[StatementEvent]] = {}
    for order in completions(batch, tables) if len(batch) <= _MAX_STATEMENTS else ():
        uses = ((name, each.span.first_offset) for each in order for name in each.names)
        found.setdefault(tuple(sorted(uses, key=lambda use: use[0])), order)
        if len(found) > 1:
            break
    return list(found.values()) if next(tried) <= _MAX_STEPS else []


def _next_step(
    steps: Sequence[Step], event: StatementEvent, tables: Outlines, applied: Mapping[str, Stamp]
) -> Step:
    """Canal repeats everything from some point on, so applying a repeat does no harm if the database would accept it.

    The exception is a statement that exchanges names, and so can follow itself.
    """
    later, is_possible = after(tables, event)
    related = [n for n, each in enumerate(steps) if not {*each.event.names}.isdisjoint(event.names)]
    first = next((n for n in reversed(related) if steps[n].event.digest == event.digest), EARLIER_ROUND)
    first_stamp = applied.get(event.digest) if first == EARLIER_ROUND else steps[first].event.span.first_stamp
    if first_stamp is None or not any(
        isinstance(each, AlterTable | RenameTable) for each in event.statements
    ):
        return Step(event, tables, later)
    if is_possible:
        last = steps[related[-1]].event.digest if related else next(reversed(list(applied)))
        if (
            last != event.digest
            or not _renames(event)
            or stamps.may_share_batch(first_stamp, event.span.first_stamp)
        ):
            return Step(event, tables, later)
        is_much_later = stamps.sent_ms(event.span.first_stamp) - stamps.sent_ms(first_stamp) > _REPEAT_MS
        if not (is_much_later or follows_restart(first_stamp, event.span.first_stamp)):
            return Step(event, tables, later, is_doubtful=True)
    if first == EARLIER_ROUND:
        return Step(event, {}, tables, first)
    own = {name: steps[first].after[name] for name in event.names if name in steps[first].after}
    # The repeat is applied instead of the first copy, so it inherits the `is_late` flag of that copy.
    repeat = replace(event, is_late=event.is_late or steps[first].event.is_late)
    return Step(repeat, steps[first].before, {**tables, **own}, first)


def _renames(event: StatementEvent) -> bool:
    return any(
        isinstance(each, RenameTable)
        or (isinstance(each, AlterTable) and any(old != new for old, new in each.renamed.items()))
        for each in event.statements
    )
