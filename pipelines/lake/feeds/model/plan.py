"""The plan of one table in a round, which ordering and planning build and writing carries out."""

from dataclasses import dataclass, field

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import Problem
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable, Watermark
from commitlake.pipelines.lake.feeds.model.units import LOG_START, NEVER, Offset, SourceMs, SourcePosition
from commitlake.pipelines.lake.targets.feed_directory import TableName


@dataclass(frozen=True)
class Moment:
    """A message's source position, including its era, and its physical offset. `is_late` is that of its event."""

    position: SourcePosition
    offset: Offset
    is_late: bool = False

    @classmethod
    def of(cls, event: TableEvent) -> Moment:
        """Return the moment of an event's first message."""
        return cls(
            event.span.first_position,
            event.span.first_offset,
            isinstance(event, StatementEvent) and event.is_late,
        )


@dataclass
class TablePlan:
    """The planned changes of one table in a round.

    Attributes:
        state: The table's state so far in the round.
        base: The stored table whose rows it starts with. None if it starts empty.
        start: The offset from which messages apply.
        applied: The watermark before the round. Changes up to it may be repeats.
        rows: The messages to apply, with their eras added to their positions.
        replaced: The messages of this round whose rows a snapshot has replaced.
        earlier: Messages of earlier rounds. Like `replaced`, they may be newer than some of `rows`.
        replayed_to: If the messages below this offset are applied for a second time, to rows that stay because
            their own messages have expired. Otherwise None.
        lost_from: The stored rows from this offset on are dropped, because the log lacks their messages.
        is_disordered: Whether messages arrived in an order that only a replay can resolve.
        former: If a rename has taken its rows in this round, the plan before that.
        checked_to: If a load applies messages again, the offset up to which earlier rounds have checked their order.
        rival: A second source that has sent rows for it.
    """

    state: SourceTable = field(default_factory=SourceTable)
    base: TableName | None = None
    start: Offset = LOG_START
    applied: Watermark = field(default_factory=Watermark)
    watermark: Watermark = field(default_factory=Watermark)
    rows: list[RowEvent] = field(default_factory=list)
    replaced: list[RowEvent] = field(default_factory=list)
    earlier: list[RowEvent] = field(default_factory=list)
    replayed_to: Offset | None = None
    lost_from: Offset | None = None
    is_disordered: bool = False
    checked_to: Offset = LOG_START
    rival: str | None = None
    former: TablePlan | None = None

    def restart(self) -> None:
        """Forget a table that never had rows, and have it derived again."""
        self.state, self.base, self.is_disordered = SourceTable(), None, True
        self.applied = self.watermark = Watermark()

    def is_late(self, at: Moment) -> bool:
        """Return whether an earlier round has applied a change that the source made after this moment."""
        return at.is_late or at.position < self.applied.position

    def applies_again(self, offset: Offset) -> bool:
        """Return whether the round is a replay, or a load makes it apply the message at this offset again."""
        return self.replayed_to is not None or offset < self.checked_to

    def disorder(self, offset: Offset) -> None:
        self.is_disordered = True
        self.state.report(Problem(problems.DISORDER, offset))

    def doubt(self, kind: str, at: Moment, subject: str = "") -> None:
        """Report a problem that concerns the rows before a moment, if there are any or they arrive later."""
        problem = Problem(kind, at.offset, subject)
        if self.state.history.has_rows:
            self.state.report(problem)
        else:
            self.state.history.latent.append((at.position, problem))

    def clear(self, at: Moment) -> None:
        """Remove all rows, and with them every doubt."""
        state = self.state
        self.base, self.rows, self.replayed_to = None, [], None
        state.columns = [each for each in state.columns if not each.is_retired]
        state.problems, state.history.has_rows = [], False
        state.extent.has_start, state.extent.start_offset = True, at.offset
        state.history.latent = [
            (position, each) for position, each in state.history.latent if position > at.position
        ]
        state.canal.rows_from, state.extent.loaded = NEVER, None
        state.filling = state.filling.emptied()

    @property
    def overlap_ms(self) -> SourceMs | None:
        """If some of `rows` may be older than the table's snapshot, the source time up to which they are."""
        loaded = self.state.extent.loaded
        changes = (each for each in self.rows if each.load is None)
        return (
            loaded.ended_ms
            if loaded and any(each.span.first_ms <= loaded.ended_ms for each in changes)
            else None
        )
