"""The structure and history of one source table, which its Delta table keeps as a property."""

import re
from dataclasses import dataclass, field

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.events import Span
from commitlake.pipelines.lake.feeds.model.feed_state import Loaded, Problem
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.lake.targets.feed_directory import TableName

NEVER = -1
# Added to the positions after each restart of the source's numbering. They have up to 36 digits.
ERA = 10**36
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
    """

    name: str
    type: ColumnType
    declared: ColumnType | None = None
    is_confirmed: bool = True
    is_unsigned: bool = False
    is_retired: bool = False
    since: int = NEVER
    fill: str | None = None
    former_names: list[tuple[int, str]] = field(default_factory=list)
    stored_as: str | None = None


@dataclass
class Watermark:
    """The greatest position, source time and stamp of the changes that a table has applied, and the last one's digest."""

    position: int = NEVER
    time_ms: int = NEVER
    stamp: int = NEVER
    digest: int = NEVER

    def advanced(self, span: Span) -> "Watermark":
        position, stamp = max(self.position, span.last_position), max(self.stamp, span.last_stamp)
        return Watermark(position, max(self.time_ms, span.last_ms), stamp, self.digest)


@dataclass(frozen=True)
class Restart:
    """Where positions started anew: in one topic at an offset, and in the others after a source time.

    Attributes:
        lane: Messages of this lane are also new from `since_ms` on.
    """

    topic: str
    offset: int
    lane: str
    since_ms: int
    until_ms: int


@dataclass
class SourceTable:
    """A source table as of the last round. It changes only with the table's structure or problems.

    Attributes:
        key: The names of the primary key's columns.
        has_rows: Whether it may have rows.
        has_origins: Whether it has the column ORIGINS.
        has_start: Whether the feed showed its creation, a truncation or a snapshot. `start_offset` is the last of those.
        first_offset: The offset of its first message. While the log has that, it can be derived from nothing.
        barrier_offset: Its earlier messages have another name or precede a snapshot, so they cannot be applied again.
        cleared_at: The position of its last creation, truncation or drop.
        changed_at: The position of the last change of its columns.
        statement_at: The position of the last statement, other than Debezium's truncations.
        renamed_at: The position at which a table last got or lost this name.
        heir: The table that got the rows when one last lost this name.
        snapshot_at: The position of its last snapshot.
        statement_ms: The latest source time up to that statement, and `statement_lane` its lane.
        statements: The digest and stamp of the last few statements, oldest first.
        restarts: Where Debezium's positions started anew, as after a failover of the database.
        source: The identity of the server that it comes from, and `server` MySQL's id of the current master.
        has_had_rows: Whether it ever had rows.
        rows_from: The stamp, or else the offset, of Canal's first row since the table was last empty.
        lanes: The lanes in which Canal has sent its rows.
        early_move_stamp: Canal's changes up to this stamp may precede a key update that has been applied.
        loaded: The snapshot that Canal's table began with, unless it has been emptied since.
        is_loading: Whether its last rows were read from the table, rather than from its log.
        nulls_from: The offset from which Debezium is known to send NULL instead of a column's default.
        latent: Problems that apply only if rows up to a position still arrive, each after that position.
    """

    columns: list[SourceColumn] = field(default_factory=list)
    key: list[str] = field(default_factory=list)
    topics: list[str] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    is_dropped: bool = False
    has_rows: bool = False
    has_origins: bool = False
    has_start: bool = False
    start_offset: int = NEVER
    first_offset: int = NEVER
    barrier_offset: int = NEVER
    cleared_at: int = NEVER
    changed_at: int = NEVER
    statement_at: int = NEVER
    renamed_at: int = NEVER
    heir: TableName | None = None
    snapshot_at: int = NEVER
    statement_ms: int = NEVER
    statement_lane: str = ""
    statements: list[tuple[str, int]] = field(default_factory=list)
    restarts: list[Restart] = field(default_factory=list)
    source: str = ""
    server: str = ""
    has_had_rows: bool = False
    rows_from: int = NEVER
    lanes: list[str] = field(default_factory=list)
    early_move_stamp: int = NEVER
    loaded: Loaded | None = None
    is_loading: bool = False
    nulls_from: int | None = None
    latent: list[tuple[int, Problem]] = field(default_factory=list)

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

    def rewind(self, position: int) -> None:
        """Undo the statements from a position on, as far as the rows before it allow, so that they can be applied again."""
        keys = [self.column(name) for name in self.key]
        self.columns = [each for each in self.columns if each.since < position]
        for column in self.columns:
            while column.former_names and column.former_names[-1][0] >= position:
                _, column.name = column.former_names.pop()
        self.key = [each.name for each in keys if each is not None and each in self.columns]
        for name in ("cleared_at", "changed_at", "statement_at", "renamed_at"):
            setattr(self, name, min(getattr(self, name), position - 1))
        self.statements = []

    @property
    def has_several_queues(self) -> bool:
        """Whether Canal spreads its rows over queues, so that a key update leaves the queue of the former key."""
        return len({lane.partition(" ")[2] for lane in self.lanes}) > 1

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
