"""Resolve the tables that events name, and find those that exchange rows."""

from collections.abc import Callable, Collection, Iterable, Iterator, Set
from dataclasses import replace

from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, folded
from commitlake.pipelines.lake.feeds.model.problems import MISSPELLED
from commitlake.pipelines.lake.feeds.model.statements import (
    UNQUALIFIED,
    CreateTable,
    DropTable,
    OpaqueChange,
    RenameTable,
    Statement,
    with_names,
)
from commitlake.pipelines.lake.targets.feed_directory import TableName


def resolved_in(state: FeedState, events: Iterable[Event]) -> list[TableEvent]:
    """Like `resolved`, with the names that a feed knows."""
    known = [name for name in state.tables if not state.observed_of(name, MISSPELLED)]
    return resolved(events, known, state.exact_names, state.folded_names)


def resolved(
    events: Iterable[Event],
    known: Collection[TableName],
    exact: Collection[str] = (),
    in_lower_case: Collection[str] = (),
) -> list[TableEvent]:
    """Qualify the names in statements, spell them as the rows do, and expand DROP DATABASE.

    Args:
        exact: The databases in which the case of a name matters. In the others, MySQL may ignore it.
        in_lower_case: The databases whose names MySQL is known to store in lower case.
    """
    relevant = [each for each in events if isinstance(each, RowEvent | StatementEvent)]
    shown = {*known, *(each.table for each in relevant if isinstance(each, RowEvent))}
    statements = [each for each in relevant if isinstance(each, StatementEvent)]
    certain = (_in_database(each, each.database) for each in statements if _shows_database(each))
    everything = sorted(
        {*shown, *(name for each in certain for one in each for name in one.names if len(name) > 1)}
    )

    qualified = [one for each in statements for one in _qualified(each, everything)]
    spelled = _spelling(qualified, shown, exact, in_lower_case)

    def expanded(statement: Statement) -> Iterator[Statement]:
        if len(statement.table) == 1:
            (database,) = spelled(statement.table)
            names = dict.fromkeys(map(spelled, everything))
            yield from (DropTable(name) for name in names if name[0] == database)
        else:
            yield with_names(statement, spelled)

    def resolve(event: StatementEvent) -> StatementEvent:
        # A snapshot begins by dropping and creating every table, which did not happen at the source.
        real = (
            each
            for each in _qualified(event, everything)
            if not event.is_snapshot or isinstance(each, CreateTable)
        )
        statements = tuple(one for each in real for one in expanded(each))
        is_placed = _shows_database(event) or _candidates(event, everything)
        return replace(event, statements=statements, unplaced=() if is_placed else _unqualified(event))

    return _without_void_loads([each if isinstance(each, RowEvent) else resolve(each) for each in relevant])


def _spelling(
    statements: Iterable[Statement],
    shown: Set[TableName],
    exact: Collection[str],
    in_lower_case: Collection[str],
) -> Callable[[TableName], TableName]:
    """Return a function that spells a statement's name as the table's rows do, or will."""
    names = {*shown}

    def spelled(name: TableName) -> TableName:
        lower = folded(name)
        is_twin = name not in names and lower in names and lower[0] not in exact
        return lower if is_twin or lower[0] in in_lower_case else name

    # A server that has folded a table's former name folds its new one too.
    renames = [each for each in statements if isinstance(each, RenameTable)]
    while more := {folded(each.to) for each in renames if spelled(each.table) != each.table} - names:
        names |= more
    return spelled


def _without_void_loads(events: list[TableEvent]) -> list[TableEvent]:
    """Leave out the loads during which a statement on their table arrived. Their rows may be from either side of it."""
    statements = [each for each in events if isinstance(each, StatementEvent)]

    def is_void(load: RowEvent) -> bool:
        within = range(load.span.first_offset, load.span.last_offset)
        return any(each.span.first_offset in within and load.table in each.names for each in statements)

    return [each for each in events if not (isinstance(each, RowEvent) and each.load and is_void(each))]


def _shows_database(event: StatementEvent) -> bool:
    """A message's database is that of one of its tables, so it is the session's only if no name in it has that database."""
    databases = {name[0] for name in event.names}
    return UNQUALIFIED not in databases or event.database not in {UNQUALIFIED, *databases}


def _in_database(event: StatementEvent, database: str) -> list[Statement]:
    return [
        with_names(each, lambda name: (database, *name[1:]) if name[0] == UNQUALIFIED else name)
        for each in event.statements
    ]


def _qualified(event: StatementEvent, known: Collection[TableName]) -> list[Statement]:
    """If the message does not show the session's database, it is the one that has the tables. Report them if several do."""
    if _shows_database(event):
        return _in_database(event, event.database)
    candidates = _candidates(event, known)
    if event.database and len(candidates) <= 1:
        return _in_database(event, candidates[0] if candidates else event.database)
    clause = "a statement whose database the message does not show"
    opaque = {
        name: each if isinstance(each, OpaqueChange) else OpaqueChange(name, clause)
        for database in candidates
        for each in _in_database(event, database)
        for name in each.names
        if name in known or name in event.names
    }
    return list(opaque.values())


def _unqualified(event: StatementEvent) -> tuple[str, ...]:
    return tuple(each.table[-1].lower() for each in event.statements if each.table[0] == UNQUALIFIED)


def _candidates(event: StatementEvent, known: Collection[TableName]) -> list[str]:
    """Return the databases that have a table which the statement names without its database."""
    needed = {*_unqualified(event)}
    having = sorted({name[0] for name in known if name[-1].lower() in needed})
    return [each for each in having if not any(map(_renames_to_itself, _in_database(event, each)))]


def _renames_to_itself(statement: Statement) -> bool:
    return isinstance(statement, RenameTable) and statement.table == statement.to


def linked(events: Iterable[TableEvent], names: Iterable[TableName]) -> set[TableName]:
    """Add the tables that exchange rows with the given ones by being renamed. They advance together."""
    statements = (one for each in events if isinstance(each, StatementEvent) for one in each.statements)
    pairs, found = [{each.table, each.to} for each in statements if isinstance(each, RenameTable)], set(names)
    while more := {name for pair in pairs if pair & found for name in pair} - found:
        found |= more
    return found
