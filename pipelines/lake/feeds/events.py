"""What a range of a feed contains, summarized so that the driver can plan without seeing a row."""

from dataclasses import dataclass
from typing import Literal

from commitlake.pipelines.lake.feeds.column_types import ColumnType
from commitlake.pipelines.lake.feeds.mysql_ddl import Statement
from commitlake.pipelines.lake.targets.feed_state import TableName

# How a source reveals schema changes. Canal and Debezium's MySQL connector send statements, and `other` sends none.
Source = Literal["canal", "mysql", "other"]


@dataclass(frozen=True)
class ShapeField:
    """A column as a message describes it.

    Attributes:
        encoding: Debezium's schema of the field, as JSON.
        may_have_default: Whether existing rows may have got a value other than NULL when it was added.
    """

    name: str
    type: ColumnType
    encoding: str = ""
    may_have_default: bool = True


@dataclass(frozen=True)
class Shape:
    """The columns and key that a message gives for its rows. `id` identifies it among the parsed messages."""

    id: int
    source: Source
    fields: tuple[ShapeField, ...]
    key: tuple[str, ...] = ()


@dataclass(frozen=True)
class Span:
    """The least and greatest physical offset, source position and source time of some messages.

    A position orders changes as the source made them. Canal has none, so there it is the offset.
    """

    first_offset: int
    last_offset: int
    first_position: int
    last_position: int
    first_ms: int = 0
    last_ms: int = 0


@dataclass(frozen=True)
class RowEvent:
    """Messages with rows of one table and shape, between which no statement concerns that table.

    Attributes:
        shape: None if the messages do not describe their columns.
        is_snapshot: Whether they belong to a snapshot that replaces the table's rows.
        is_read: Whether they were read from the table rather than from its log, as in any kind of snapshot.
        has_positions: Whether the source gave them positions, by which repeated ones can be recognized.
        has_placeholders: Whether a value may stand for an unchanged TOAST value.
    """

    table: TableName
    topic: str
    span: Span
    shape: Shape | None
    is_snapshot: bool = False
    is_read: bool = False
    has_positions: bool = False
    has_placeholders: bool = False


@dataclass(frozen=True)
class StatementEvent:
    """One message with a statement.

    Attributes:
        is_snapshot: Whether it only describes an existing table at the start of a snapshot.
        is_in_band: Whether it travels with the table's rows, rather than with the other statements.
        digest: Identifies a statement on several tables, which Canal may send once for each.
    """

    topic: str
    span: Span
    statements: tuple[Statement, ...]
    is_snapshot: bool = False
    is_in_band: bool = False
    digest: str = ""


@dataclass(frozen=True)
class UnreadableEvent:
    """Messages of a topic that cannot be attributed to a table."""

    topic: str
    span: Span
    count: int = 1


Event = RowEvent | StatementEvent | UnreadableEvent
