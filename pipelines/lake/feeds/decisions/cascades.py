"""Follow the foreign keys that change rows through a feed's statements. MySQL's binlog lacks those changes.

They are observed problems, so a check of the server corrects them, and no load or truncation ends them.
"""

import re
from collections.abc import Iterable

from commitlake.pipelines.lake.feeds.model.events import StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem
from commitlake.pipelines.lake.feeds.model.problems import CASCADE, WAS_AT_RISK
from commitlake.pipelines.lake.feeds.model.statements import (
    AlterTable,
    CreateTable,
    DropTable,
    RenameTable,
    Statement,
)
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.targets.feed_directory import TableName


def note_cascades(state: FeedState, events: Iterable[TableEvent]) -> None:
    """Report the tables to which statements give such a key, and end that when they remove it."""
    statements = [each for each in events if isinstance(each, StatementEvent)]
    for event in sorted(statements, key=lambda each: each.span.first_position):
        for statement in event.statements:
            _apply(state, statement, event.span.first_offset)


def _apply(state: FeedState, statement: Statement, offset: Offset) -> None:
    name, known = statement.table, state.observed_of(statement.table, CASCADE)
    if isinstance(statement, DropTable | RenameTable):
        state.withdraw(name, known)
    if isinstance(statement, RenameTable):
        _add(state, statement.to, (_renamed(each.subject, statement) for each in known), offset)
    if isinstance(statement, AlterTable):
        dropped = {each.lower() for each in statement.dropped_constraints}
        if gone := [each for each in known if each.subject.lower() in dropped]:
            state.withdraw(name, gone)
            state.observe(name, Problem(WAS_AT_RISK, offset))
    if isinstance(statement, CreateTable | AlterTable):
        _add(state, name, statement.cascades, offset)


def _add(state: FeedState, name: TableName, keys: Iterable[str], offset: Offset) -> None:
    """Keep the offset of a key that is known, so that it is announced once."""
    for key in sorted({*keys} - {each.subject for each in state.observed_of(name, CASCADE)}):
        state.observe(name, Problem(CASCADE, offset, key))


def _renamed(key: str, statement: RenameTable) -> str:
    """MySQL renames the keys that it has named after their table."""
    number = re.fullmatch(f"{re.escape(statement.table[-1])}(_ibfk_.*)", key)
    return key if number is None else statement.to[-1] + number[1]
