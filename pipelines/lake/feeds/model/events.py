"""What a range of a feed contains, summarized so that the driver can plan without seeing a row."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.statements import Statement
from commitlake.pipelines.lake.feeds.model.units import (
    NO_STAMP,
    NO_TIME,
    Offset,
    SourceMs,
    SourcePosition,
    Stamp,
)
from commitlake.pipelines.lake.targets.feed_directory import TableName

# How a source reveals schema changes. Canal and Debezium's MySQL connector send statements, and `other` sends none.
Source = Literal["canal", "mysql", "other"]


@dataclass(frozen=True)
class ShapeField:
    """A column as a message describes it.

    Attributes:
        encoding: Debezium's schema of the field, as JSON. For Canal, the name of a type that it cannot decode.
        may_have_default: Whether existing rows may have got a value other than NULL when it was added.
        is_sized: False for a DECIMAL or BINARY whose size the message leaves out.
    """

    name: str
    type: ColumnType
    encoding: str = ""
    may_have_default: bool = True
    is_sized: bool = True


@dataclass(frozen=True)
class Shape:
    """The columns and key that a message gives for its rows. `id` identifies it among the parsed messages."""

    id: int
    source: Source
    fields: tuple[ShapeField, ...]
    key: tuple[str, ...] = ()

    @property
    def is_mysql(self) -> bool:
        return self.source != "other"

    @property
    def has_declared_types(self) -> bool:
        """Whether its types are spelled as in the table's definition."""
        return self.source == "canal"

    @property
    def is_converted_mysql(self) -> bool:
        """Whether a connector has mapped MySQL's types and key to its own, so that statements are more reliable."""
        return self.is_mysql and not self.has_declared_types


@dataclass(frozen=True)
class Span:
    """The least and greatest physical offset, source position, source time and stamp of some messages.

    A position orders changes as the source made them. Canal has none, so there it is derived from the offset.
    """

    first_offset: Offset
    last_offset: Offset
    first_position: SourcePosition
    last_position: SourcePosition
    first_ms: SourceMs = NO_TIME
    last_ms: SourceMs = NO_TIME
    first_stamp: Stamp = NO_STAMP
    last_stamp: Stamp = NO_STAMP

    @classmethod
    def of_offsets(cls, first: Offset, last: Offset) -> Span:
        """Return a range of the log that stands for one moment, at the position of its first offset."""
        return cls(first, last, SourcePosition(first), SourcePosition(first))

    def at(self, first: int, last: int) -> Span:
        """Return the same messages with other source positions."""
        return replace(self, first_position=SourcePosition(first), last_position=SourcePosition(last))


@dataclass(frozen=True)
class Load:
    """A complete snapshot of one of Canal's tables.

    Attributes:
        id: The `id` of its messages.
        barrier: The log's end offset before the table was read.
        ended_ms: The database's time after it was read.
        feed: The id of the feed that made it. Empty in release 0.5.0.
        legacy_text: The columns whose character set is not UTF-8, or None if that is unknown.
    """

    id: int
    barrier: Offset
    ended_ms: SourceMs
    rows: int
    feed: str = ""
    legacy_text: tuple[str, ...] | None = None


@dataclass(frozen=True)
class _Messages:
    """The fields that all events share.

    Attributes:
        lane: For Canal, the topic and queue. For Debezium, the server id, binlog file and day.
        source: The identity of the database server, as `sources.named` gives it.
        has_positions: Whether they have their place in the database's log, which some of Debezium's connectors omit.
    """

    topic: str
    span: Span
    lane: str = field(default="", kw_only=True)
    source: str = field(default="", kw_only=True)
    has_positions: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class RowEvent(_Messages):
    """Messages with rows of one table and shape, between which no statement concerns that table.

    Attributes:
        sent_as: The source and the table as the messages name them.
        shape: None if the messages do not describe their columns.
        is_snapshot: Whether they belong to a snapshot that replaces the table's rows.
        is_read: Whether they were read from the table rather than from its log, as in any kind of snapshot.
        has_placeholders: Whether a value may stand for an unchanged TOAST value.
        last_digest: For Canal's table without a key, a hash of the last message's change.
        floor: If Canal's messages were reordered, the lowest position that these have.
        load: If they are a snapshot of Canal's table, what its end marker says.
        markers: For a snapshot's rows, the union of their bits in `filling.MARKERS`.
    """

    table: TableName
    sent_as: tuple[str, TableName]
    shape: Shape | None
    is_snapshot: bool = False
    is_read: bool = False
    has_placeholders: bool = False
    last_digest: int = 0
    floor: SourcePosition | None = None
    load: Load | None = None
    markers: int = 0

    @property
    def names(self) -> tuple[TableName, ...]:
        return (self.table,)


@dataclass(frozen=True)
class StatementEvent(_Messages):
    """One message with a statement.

    Attributes:
        database: The database that the message names, if any.
        is_snapshot: Whether it only describes an existing table at the start of a snapshot.
        is_in_band: Whether it travels with the table's rows, rather than with the other statements.
        digest: Equal for a statement and its repeats.
        is_late: Whether Canal may have sent it before messages that an earlier round has applied.
        unplaced: The lowercase names of its tables, if it omits their database and the feed has seen none of them.
    """

    statements: tuple[Statement, ...]
    database: str = ""
    is_snapshot: bool = False
    is_in_band: bool = False
    digest: str = ""
    is_late: bool = False
    unplaced: tuple[str, ...] = ()

    @cached_property
    def names(self) -> tuple[TableName, ...]:
        """The tables that it changes."""
        return tuple(dict.fromkeys(name for each in self.statements for name in each.names))


@dataclass(frozen=True)
class UnreadableEvent(_Messages):
    """Messages of a topic whose effect cannot be attributed to a table. `kind` is the problem."""

    kind: str
    count: int = 1


TableEvent = RowEvent | StatementEvent
Event = TableEvent | UnreadableEvent
