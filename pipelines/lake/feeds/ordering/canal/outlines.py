"""Follow which tables exist, and their columns, through statements. This rules out orders that cannot have happened."""

from collections.abc import Mapping
from dataclasses import dataclass

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.events import Shape, StatementEvent
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.statements import (
    AlterTable,
    CreateTable,
    DropTable,
    OpaqueChange,
    RenameTable,
    Statement,
)
from commitlake.pipelines.lake.targets.feed_directory import TableName

# The parts of a type on which a statement and Canal's spelling of it agree.
_Kind = tuple[str, tuple[str, ...]]


def _kind(kind: ColumnType) -> _Kind:
    return kind.sql, kind.labels


@dataclass(frozen=True)
class Outline:
    """Whether a table exists, and the type of each column by its lowercase name. None if that is not known."""

    exists: bool | None = None
    columns: Mapping[str, _Kind] | None = None

    @classmethod
    def of_table(cls, state: SourceTable) -> Outline:
        if state.is_dropped:
            return ABSENT
        columns = {each.name.lower(): _kind(each.type) for each in state.columns if not each.is_retired}
        return cls(True, columns) if columns else cls()

    @classmethod
    def of_rows(cls, shape: Shape) -> Outline:
        return cls(True, {each.name.lower(): _kind(each.type) for each in shape.fields})

    def admits(self, shape: Shape | None) -> bool:
        """Return whether rows of this shape can have been written to the table."""
        if self.exists is False or shape is None or self.columns is None:
            return self.exists is not False
        return self.columns.keys() == {each.name.lower() for each in shape.fields} and all(
            self.columns[each.name.lower()] == _kind(each.type) for each in shape.fields if each.is_sized
        )


ABSENT = Outline(False)
Outlines = Mapping[TableName, Outline]


def before(tables: Outlines, event: StatementEvent) -> Outlines:
    """Add what a statement shows about the tables before it: the names that it begins by taking were free."""
    first_uses: dict[TableName, bool] = {}
    for each in event.statements:
        first_uses.setdefault(
            each.table, isinstance(each, CreateTable) and not (each.may_exist or each.replaces)
        )
        first_uses.setdefault(each.names[-1], True)
    return {**tables, **{name: ABSENT for name, is_taken in first_uses.items() if is_taken}}


def after(tables: Outlines, event: StatementEvent) -> tuple[Outlines, bool]:
    """Return the tables after a statement, and whether the database can have accepted it."""
    result, is_possible = dict(tables), True
    for statement in event.statements:
        is_possible &= _apply(result, statement)
    return result, is_possible


def _apply(tables: dict[TableName, Outline], statement: Statement) -> bool:
    old = tables.get(statement.table, Outline())
    match statement:
        case CreateTable() if statement.may_exist and old.exists is not False:
            tables[statement.table] = Outline(True, old.columns)
        case CreateTable(like=like):
            defined = {each.name.lower(): _kind(each.type) for each in statement.columns} or None
            tables[statement.table] = Outline(True, tables.get(like, Outline()).columns if like else defined)
            return statement.replaces or not old.exists
        case DropTable():
            tables[statement.table] = ABSENT
        case RenameTable(to=to):
            is_taken = tables.get(to, Outline()).exists
            tables[statement.table], tables[to] = ABSENT, Outline(True, old.columns)
            return old.exists is not False and not is_taken
        case AlterTable() if old.columns is not None:
            columns, is_possible = _altered(old.columns, statement)
            tables[statement.table] = Outline(True, columns)
            return is_possible
        case OpaqueChange():
            pass
        case _:
            return old.exists is not False
    return True


def _altered(columns: Mapping[str, _Kind], statement: AlterTable) -> tuple[dict[str, _Kind], bool]:
    dropped = {name.lower() for name in statement.dropped}
    types = {name.lower(): _kind(each.type) for name, each in statement.changed.items()}
    names = {old.lower(): new.lower() for old, new in statement.renamed.items()}
    kept = {
        names.get(name, name): types.get(name, kind) for name, kind in columns.items() if name not in dropped
    }
    added = {each.name.lower(): _kind(each.type) for each in statement.added}
    return kept | added, {*dropped, *types, *names} <= columns.keys() and not added.keys() & kept.keys()


def can_precede(event: StatementEvent, table: TableName, shape: Shape | None) -> bool:
    """Return whether the database would accept the statement's changes of columns after rows of this shape."""
    columns = None if shape is None else Outline.of_rows(shape).columns
    first = next(each for each in event.statements if table in each.names)
    return columns is None or not isinstance(first, AlterTable) or _altered(columns, first)[1]


def has_same_effect(event: StatementEvent, table: TableName, shape: Shape | None) -> bool:
    """Return whether rows of this shape end up the same, whichever side of the statement they are on."""
    shown = {each.name.lower() for each in shape.fields} if shape else set()

    def is_neutral(statement: Statement) -> bool:
        if isinstance(statement, AlterTable):
            renamed = (name for pair in statement.renamed.items() if pair[0] != pair[1] for name in pair)
            moved = {*statement.dropped, *renamed, *(each.name for each in statement.added)}
            return statement.key is None and shown.isdisjoint(map(str.lower, moved))
        return isinstance(statement, OpaqueChange) or (
            isinstance(statement, CreateTable) and statement.may_exist
        )

    return all(is_neutral(each) for each in event.statements if table in each.names)
