"""The structure and history of one source table, which its Delta table keeps as a property."""

import re
from dataclasses import dataclass, field

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.events import Span
from commitlake.pipelines.lake.feeds.model.feed_state import Loaded, Problem
from commitlake.pipelines.lake.feeds.model.filling import Filling
from commitlake.pipelines.lake.feeds.model.units import (
    NEVER,
    NO_STAMP,
    Offset,
    SourceMs,
    SourcePosition,
    Stamp,
)
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.lake.targets.feed_directory import TableName

# Delta allows these in names only with column mapping, which not all engines read.
_FORBIDDEN = re.compile(r"[ ,;{}()\n\t=]")


@dataclass(eq=False)
class SourceColumn:
    """A column of a source table.

    Attributes:
        declared: Its type in the last statement that defined it. Debezium's settings may turn that into another.
        is_confirmed: Whether a row has shown `type` since that statement.
        is_unsigned: Whether Debezium's 64-bit integers stand for unsigned ones.
        is_retired: Whether rows no longer have it, although no statement dropped it.
        since: Rows up to this position predate it, and have the value `fill`.
        former_names: Each earlier name, after the position at which it ended.
        stored_as: Its name in the Delta table, if that has it yet.
        is_unicode: Whether a load has shown its text to be UTF-8, so that a U+FFFD in it is real.
    """

    name: str
    type: ColumnType
    declared: ColumnType | None = None
    is_confirmed: bool = True
    is_unsigned: bool = False
    is_retired: bool = False
    since: SourcePosition = NEVER
    fill: str | None = None
    former_names: list[tuple[SourcePosition, str]] = field(default_factory=list)
    stored_as: str | None = None
    is_unicode: bool = False


@dataclass
class Watermark:
    """The greatest position, source time and stamp of the changes that a table has applied, and the last one's digest."""

    position: SourcePosition = NEVER
    time_ms: SourceMs = NEVER
    stamp: Stamp = NEVER
    digest: int = NEVER

    @classmethod
    def of_first(cls, span: Span) -> Watermark:
        """Return the least values of some messages."""
        return cls(span.first_position, span.first_ms, span.first_stamp)

    def advanced(self, span: Span) -> Watermark:
        position, stamp = max(self.position, span.last_position), max(self.stamp, span.last_stamp)
        return Watermark(position, max(self.time_ms, span.last_ms), stamp, self.digest)


@dataclass(frozen=True)
class Restart:
    """Where positions started anew: in one topic at an offset, and in the others after a source time.

    Attributes:
        lane: Messages of this lane are also new from `since_ms` on.
        stamp: When the message at `offset` was sent, or 0 if that is unknown.
    """

    topic: str
    offset: Offset
    lane: str
    since_ms: SourceMs
    until_ms: SourceMs
    stamp: Stamp = NO_STAMP


@dataclass
class TableHistory:
    """The events that later ones are compared with. Planning changes it.

    Attributes:
        has_rows: Whether the table may have rows.
        has_had_rows: Whether it ever had rows.
        cleared_at: The position of its last creation, truncation or drop.
        changed_at: The position of the last change of its columns.
        snapshot_at: The position of its last snapshot.
        renamed_at: The position at which a table last got or lost this name.
        heir: The table that got the rows when one last lost this name.
        statement_at: The position of the last statement, other than Debezium's truncations.
        statement_ms: The latest source time up to that statement.
        statements: The digest and stamp of the last few statements, oldest first.
        latent: Problems that apply only if rows up to a position still arrive, each after that position.
    """

    has_rows: bool = False
    has_had_rows: bool = False
    cleared_at: SourcePosition = NEVER
    changed_at: SourcePosition = NEVER
    snapshot_at: SourcePosition = NEVER
    renamed_at: SourcePosition = NEVER
    heir: TableName | None = None
    statement_at: SourcePosition = NEVER
    statement_ms: SourceMs = NEVER
    statements: list[tuple[str, Stamp]] = field(default_factory=list)
    latent: list[tuple[SourcePosition, Problem]] = field(default_factory=list)


@dataclass
class LogExtent:
    """Where a table's messages are in the log, which decides how much of it a replay can derive.

    Attributes:
        has_start: Whether the feed showed its creation, a truncation or a snapshot. `start_offset` is the last of those.
        first_offset: The offset of its first message. While the log has that, it can be derived from nothing.
        barrier_offset: Its earlier messages cannot be applied again, because they have another name, precede a snapshot
            or arrived out of order.
        loaded: The snapshot that Canal's table began with, unless it has been emptied since.
        rename_offset: The offset of the rename that brought its rows from another name.
    """

    topics: list[str] = field(default_factory=list)
    has_start: bool = False
    start_offset: Offset = NEVER
    first_offset: Offset = NEVER
    barrier_offset: Offset = NEVER
    loaded: Loaded | None = None
    rename_offset: Offset = NEVER

    def bar_replays_through(self, offset: Offset) -> None:
        """Keep a replay on top of stored rows from applying the messages up to and including an offset."""
        self.barrier_offset = max(self.barrier_offset, Offset(offset + 1))


@dataclass
class CanalOrder:
    """The state of `ordering/canal`.

    Attributes:
        lanes: The lanes in which Canal has sent the table's rows.
        statement_lane: The lane of its last statement.
        rows_from: The stamp, or else the offset, of its first row since it was last empty.
        early_move_stamp: Changes up to this stamp may precede a key update that has been applied.
        is_loading: Whether its last rows were read from the table, rather than from its log.
    """

    lanes: list[str] = field(default_factory=list)
    statement_lane: str = ""
    rows_from: Stamp | Offset = NEVER
    early_move_stamp: Stamp = NEVER
    is_loading: bool = False

    @property
    def has_several_queues(self) -> bool:
        """Whether its rows are spread over queues, so that the changes of a key can be in more than one."""
        return len({lane.partition(" ")[2] for lane in self.lanes}) > 1


@dataclass
class DebeziumOrder:
    """The state of `ordering/debezium`.

    Attributes:
        restarts: Where the positions started anew, as after a failover of the database.
        server: MySQL's id of the current master.
    """

    restarts: list[Restart] = field(default_factory=list)
    server: str = ""


@dataclass
class ValueHandling:
    """The state that writing keeps about a table's values.

    Attributes:
        has_origins: Whether it has the column ORIGINS.
        nulls_from: The offset from which Debezium is known to send NULL instead of a column's default.
    """

    has_origins: bool = False
    nulls_from: Offset | None = None


@dataclass
class SourceTable:
    """A source table as of the last round, with a part for each step. Ordinary changes of rows leave it as it is.

    Attributes:
        key: The names of the primary key's columns.
        source: The identity of the server that it comes from.
    """

    columns: list[SourceColumn] = field(default_factory=list)
    key: list[str] = field(default_factory=list)
    is_dropped: bool = False
    source: str = ""
    problems: list[Problem] = field(default_factory=list)
    history: TableHistory = field(default_factory=TableHistory)
    extent: LogExtent = field(default_factory=LogExtent)
    filling: Filling = field(default_factory=Filling)
    canal: CanalOrder = field(default_factory=CanalOrder)
    debezium: DebeziumOrder = field(default_factory=DebeziumOrder)
    values: ValueHandling = field(default_factory=ValueHandling)

    def column(self, name: str, ignores_case: bool = True) -> SourceColumn | None:
        """Find a column. MySQL ignores the case of column names, and PostgreSQL does not."""
        similar = (each for each in self.columns if ignores_case and each.name.lower() == name.lower())
        return next((each for each in self.columns if each.name == name), next(similar, None))

    def report(self, problem: Problem) -> None:
        """Record a problem, unless one of its kind is known for the same subject."""
        if all((each.kind, each.subject) != (problem.kind, problem.subject) for each in self.problems):
            self.problems.append(problem)

    def retract(self, kind: str, subject: str) -> None:
        self.problems = [each for each in self.problems if (each.kind, each.subject) != (kind, subject)]

    def stored_names(self) -> list[str]:
        """Return each column's name in the Delta table: its own, unless Delta forbids that or it is taken.

        >>> from commitlake.pipelines.lake.feeds.model.column_types import TEXT
        >>> names = ["unit price", "unit_price", "a-b.c", "A-B.C", "message_offset"]
        >>> SourceTable([SourceColumn(name, TEXT) for name in names]).stored_names()
        ['unit_price_2', 'unit_price', 'a-b.c', 'A-B.C_2', 'message_offset_2']
        """
        wanted = [_FORBIDDEN.sub("_", each.name) or "_" for each in self.columns]
        taken, names = {OFFSET, ORIGINS}, {}

        def precedence(index: int) -> tuple[bool, bool]:
            return self.columns[index].stored_as != wanted[index], self.columns[index].name != wanted[index]

        for index in sorted(range(len(wanted)), key=precedence):
            name, number = wanted[index], 1
            while name.lower() in taken:
                number += 1
                name = f"{wanted[index]}_{number}"
            taken.add(name.lower())
            names[index] = name
        return [names[index] for index in range(len(wanted))]
