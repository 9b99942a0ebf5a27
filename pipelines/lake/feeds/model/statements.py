"""The effects of a DDL statement on tables."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.targets.feed_directory import TableName

# The database of a name that has none, until that of the session is known.
UNQUALIFIED = ""


@dataclass(frozen=True)
class ColumnDefinition:
    """A column in CREATE TABLE or ALTER TABLE.

    Attributes:
        fill: The value that existing rows get if it is added, as text. None for NULL.
        is_fill_known: False if that value depends on the time, the row or the server's settings.
        is_generated: Whether an expression computes its values.
    """

    name: str
    type: ColumnType
    is_key: bool = False
    fill: str | None = None
    is_fill_known: bool = True
    is_generated: bool = False


@dataclass
class _OnTable:
    table: TableName

    @property
    def names(self) -> tuple[TableName, ...]:
        """The tables that it changes."""
        return (self.table,)


@dataclass
class CreateTable(_OnTable):
    """CREATE TABLE, with its columns or `like` another table. `replaces` is MariaDB's OR REPLACE.

    Attributes:
        cascades: The names of the foreign keys by which MySQL changes its rows without logging them.
    """

    columns: list[ColumnDefinition] = field(default_factory=list)
    key: list[str] = field(default_factory=list)
    like: TableName | None = None
    may_exist: bool = False
    replaces: bool = False
    cascades: list[str] = field(default_factory=list)


@dataclass
class AlterTable(_OnTable):
    """The clauses of ALTER TABLE. All names on the left refer to the table before the statement.

    Attributes:
        key: The new primary key. None if it stays.
        cascades: As in `CreateTable`, of the added foreign keys.
    """

    added: list[ColumnDefinition] = field(default_factory=list)
    dropped: list[str] = field(default_factory=list)
    changed: dict[str, ColumnDefinition] = field(default_factory=dict)
    renamed: dict[str, str] = field(default_factory=dict)
    key: list[str] | None = None
    cascades: list[str] = field(default_factory=list)
    dropped_constraints: list[str] = field(default_factory=list)


@dataclass
class RenameTable(_OnTable):
    to: TableName

    @property
    def names(self) -> tuple[TableName, ...]:
        return self.table, self.to


@dataclass
class DropTable(_OnTable):
    """DROP TABLE, or DROP DATABASE if the name has only one part."""


@dataclass
class TruncateTable(_OnTable):
    pass


@dataclass
class OpaqueChange(_OnTable):
    """A statement whose effect on a table's rows is unknown. `kind` is the problem to report, if it has its own."""

    clause: str
    kind: str | None = None


Statement = CreateTable | AlterTable | RenameTable | DropTable | TruncateTable | OpaqueChange


def with_names(statement: Statement, convert: Callable[[TableName], TableName]) -> Statement:
    """Convert the name of each table in a statement."""
    if isinstance(statement, RenameTable):
        return RenameTable(convert(statement.table), convert(statement.to))
    if isinstance(statement, CreateTable) and statement.like:
        statement = replace(statement, like=convert(statement.like))
    return replace(statement, table=convert(statement.table))
