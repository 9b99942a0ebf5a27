"""Follow one table's structure through statements and the shapes of its rows. Nothing here uses Spark.

Statements travel apart from rows, so they may arrive before or after the rows around them. Rows that arrive late are
mapped by their position. A statement that arrives late and changes values is a DISORDER.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import UNSIGNED_BIGINT, ColumnType, keeps_values
from commitlake.pipelines.lake.feeds.model.events import RowEvent, Shape, ShapeField, Source
from commitlake.pipelines.lake.feeds.model.feed_state import Loaded, Problem
from commitlake.pipelines.lake.feeds.model.source_table import NEVER, SourceColumn, SourceTable, Watermark
from commitlake.pipelines.lake.feeds.model.stamps import follows_restart
from commitlake.pipelines.lake.feeds.model.statements import AlterTable, ColumnDefinition, CreateTable
from commitlake.pipelines.lake.targets.feed_directory import TableName

# A load counts as a repeat of one that ended less than this before it.
_REPEAT_MS = 2 * 86_400_000


@dataclass(frozen=True)
class Moment:
    """A message's source position, including its era, and its physical offset. `is_late` is that of its event."""

    position: int
    offset: int
    is_late: bool = False


@dataclass
class TablePlan:
    """What one round does to a table.

    Attributes:
        state: The table's state so far in the round.
        base: The stored table whose rows it starts with. None if it starts empty.
        start: The offset from which messages apply.
        applied: The watermark before the round. Changes up to it may be repeats.
        rows: The messages to apply, with their eras added to their positions.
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
    start: int = 0
    applied: Watermark = field(default_factory=Watermark)
    watermark: Watermark = field(default_factory=Watermark)
    rows: list[RowEvent] = field(default_factory=list)
    replayed_to: int | None = None
    lost_from: int | None = None
    is_disordered: bool = False
    checked_to: int = 0
    rival: str | None = None
    former: "TablePlan | None" = None

    def restart(self) -> None:
        """Forget a table that never had rows, and have it derived again."""
        self.state, self.base, self.is_disordered = SourceTable(), None, True
        self.applied = self.watermark = Watermark()

    def is_late(self, at: Moment) -> bool:
        """Return whether an earlier round has applied a change that the source made after this moment."""
        return at.is_late or at.position < self.applied.position

    def disorder(self, at: Moment) -> None:
        self.is_disordered = True
        self.state.report(Problem(problems.DISORDER, at.offset))

    def doubt(self, kind: str, at: Moment, subject: str = "") -> None:
        """Report a problem that concerns the rows before a moment, if there are any or they arrive later."""
        problem = Problem(kind, at.offset, subject)
        if self.state.has_rows:
            self.state.report(problem)
        else:
            self.state.latent.append((at.position, problem))

    def clear(self, at: Moment) -> None:
        """Remove all rows, and with them every doubt."""
        state = self.state
        self.base, self.rows, self.replayed_to = None, [], None
        state.columns = [each for each in state.columns if not each.is_retired]
        state.problems, state.has_rows, state.has_start, state.start_offset = [], False, True, at.offset
        state.latent = [(position, each) for position, each in state.latent if position > at.position]
        state.rows_from, state.loaded = NEVER, None

    def truncate(self, at: Moment) -> None:
        if at.position <= self.state.cleared_at or at.position < self.state.snapshot_at:
            return
        if self.is_late(at):
            self.disorder(at)
            return
        self.clear(at)
        self.state.cleared_at = at.position

    def drop(self, at: Moment) -> None:
        self.truncate(at)
        self.state.is_dropped = self.state.cleared_at == at.position

    def create(self, statement: CreateTable, at: Moment, like: SourceTable | None) -> None:
        if self.is_late(at) or (statement.may_exist and not self.state.is_dropped):
            if not self.state.columns or self.is_late(at):
                self.declare(statement, at)
            return
        self.truncate(at)
        state = self.state
        state.is_dropped, state.changed_at = False, at.position
        if like is None:
            state.columns = list(map(_defined, statement.columns))
            state.key = []
            self._set_key(statement.key, at)
        else:
            columns = (each for each in like.columns if not each.is_retired)
            state.columns = [replace(each, since=NEVER, former_names=[], stored_as=None) for each in columns]
            state.key = list(like.key)

    def declare(self, statement: CreateTable, at: Moment) -> None:
        """Learn the declared types of a table that may already have rows."""
        state, is_late = self.state, at.is_late or at.position <= self.applied.position
        state.is_dropped = False
        for definition in statement.columns:
            column, defined = state.column(definition.name), _defined(definition)
            if column is None:
                if not is_late:
                    state.columns.append(defined)
                    self.doubt(problems.NEW_COLUMN, at, definition.name)
            elif is_late and defined.is_unsigned and not column.is_unsigned:
                self.disorder(at)
            elif is_late:
                column.declared = definition.type
            else:
                self._redefine(column, definition, at)
        state.latent = [(position, each) for position, each in state.latent if position != at.position]
        if is_late and statement.key and not state.key:
            self.disorder(at)
        elif statement.key and not is_late:
            self._set_key(statement.key, at)
        if is_late and any(each.kind == problems.SIGN for each in state.problems):
            self.disorder(at)

    def alter(self, statement: AlterTable, at: Moment) -> None:
        state = self.state
        if not state.columns:
            return  # its first row will describe it
        is_late, state.changed_at = self.is_late(at), max(state.changed_at, at.position)
        keys = [state.column(name) for name in state.key]
        named = {
            name: state.column(name) for name in (*statement.dropped, *statement.changed, *statement.renamed)
        }
        if is_late and not self._commutes(statement):
            self.disorder(at)
            return
        for name in statement.dropped:
            if (column := named[name]) is not None:
                state.columns.remove(column)
                state.retract(problems.LOST_COLUMN, column.name)
        for name, definition in statement.changed.items():
            if (column := named[name]) is not None:
                self._redefine(column, definition, at)
        for name, new_name in statement.renamed.items():
            if (column := named[name]) is not None and column.name != new_name:
                self._rename(column, new_name, at, named.values())
        for definition in statement.added:
            self._add(definition, at)
        state.key = [each.name if each else name for name, each in zip(state.key, keys, strict=True)]
        remaining = [name for name in state.key if state.column(name)]
        self._set_key(remaining if statement.key is None else statement.key, at, is_declared=True)

    def _commutes(self, statement: AlterTable) -> bool:
        """Return whether a statement has the same effect after the rows that followed it."""
        state = self.state
        changed = (
            (state.column(name), new.type == UNSIGNED_BIGINT) for name, new in statement.changed.items()
        )
        return (
            statement.key is None
            and all(old == new for old, new in statement.renamed.items())
            and all(each.fill is None and each.type != UNSIGNED_BIGINT for each in statement.added)
            and all(column is None or column.is_retired for column in map(state.column, statement.dropped))
            and all(column is None or column.is_unsigned == is_unsigned for column, is_unsigned in changed)
        )

    def _rename(self, column: SourceColumn, name: str, at: Moment, moving: Collection[object]) -> None:
        other = self.state.column(name)
        if other is not None and all(
            other is not each for each in moving
        ):  # rows showed it before the statement
            self.state.report(Problem(problems.LOST_COLUMN, at.offset, column.name))
            return
        column.former_names.append((at.position, column.name))
        column.name = name

    def _add(self, definition: ColumnDefinition, at: Moment) -> None:
        state, name = self.state, definition.name
        if not definition.is_fill_known:
            self.doubt(problems.NEW_DEFAULT, at, name)
        if (shown := state.column(name)) is None:
            state.columns.append(replace(_defined(definition), since=at.position, fill=definition.fill))
            return
        shown.declared, shown.since = definition.type, min(shown.since, at.position)
        if definition.fill is None:
            state.retract(problems.NEW_COLUMN, shown.name)

    def _redefine(self, column: SourceColumn, definition: ColumnDefinition, at: Moment) -> None:
        old, new = column.declared or column.type, definition.type
        if not keeps_values(old, new) or (definition.is_generated and at.position == self.state.changed_at):
            self.doubt(problems.NEW_TYPE, at, column.name)
        if column.type.sql == old.sql and not self.is_late(at):
            column.type, column.is_confirmed = new, False
        column.is_unsigned = new == UNSIGNED_BIGINT or (column.is_unsigned and new.family != "integer")
        column.declared = new

    def _set_key(self, names: Sequence[str], at: Moment, is_declared: bool = False) -> None:
        key = [column.name for name in names if (column := self.state.column(name)) is not None]
        if set(key) != set(self.state.key):
            # A longer key was unique all along, and MySQL's earlier updates show how they changed it.
            is_extended = is_declared and set() < set(self.state.key) < set(key)
            if (self.state.has_rows or self.state.key) and not is_extended:
                self.doubt(problems.NEW_KEY, at)
            self.state.key = key

    def add_rows(self, event: RowEvent) -> None:
        """Accept messages with rows, at the position of the first of them."""
        state, span = self.state, event.span
        at = Moment(span.first_position, span.first_offset)
        if span.last_position <= state.cleared_at or (event.is_snapshot and at.position < state.snapshot_at):
            return
        if self._repeats_dropped_rows(event):
            return
        if at.position < state.renamed_at:
            self.disorder(at)
            return
        if event.shape is None:
            state.report(Problem(problems.NO_TYPES, at.offset))
            return
        if event.is_snapshot and at.position != state.snapshot_at:
            self._begin_snapshot(at)
        elif event.is_read and not event.is_snapshot:
            state.has_start = True
        for position, problem in state.latent:
            if state.cleared_at < position and at.position < position:
                state.report(problem)
        self._check_order(event, at, event.shape.source)
        self.observe(event.shape, at)
        if not state.key:
            self._check_repeats(event, at, event.shape.source)
        self._accept(event)

    def load(self, event: RowEvent) -> None:
        """Replace the table with a snapshot. Its history of statements stays, by which later messages are ordered."""
        assert event.load is not None
        assert event.shape is not None
        state, load, end = self.state, event.load, event.span.last_offset
        at, earlier = Moment(load.barrier, load.barrier), state.loaded
        if (
            max(state.cleared_at, state.renamed_at) >= at.position
        ):  # a statement was placed after rows that follow it
            return
        disorder = [
            each for each in state.problems if each.kind == problems.DISORDER and each.offset >= at.offset
        ]
        self.clear(at)
        state.problems, state.latent, state.columns, state.key = disorder, [], [], []
        state.changed_at, state.first_offset = at.position, at.offset
        state.start_offset = at.offset - 1  # the message at the barrier follows it
        self.observe(event.shape, at)
        is_repeat = earlier is not None and load.ended_ms - earlier.ended_ms < _REPEAT_MS
        state.loaded = Loaded(end, load.ended_ms, earlier.repeats + 1 if earlier and is_repeat else 0)
        state.barrier_offset, state.is_loading = max(state.barrier_offset, end + 1), False
        if load.rows:
            state.has_rows = state.has_had_rows = True
            self.rows.append(event)

    @property
    def overlap_ms(self) -> int | None:
        """If some of `rows` may be older than the table's snapshot, the source time up to which they are."""
        loaded = self.state.loaded
        changes = (each for each in self.rows if each.load is None)
        return (
            loaded.ended_ms
            if loaded and any(each.span.first_ms <= loaded.ended_ms for each in changes)
            else None
        )

    def _repeats_dropped_rows(self, event: RowEvent) -> bool:
        """After a failover, Canal goes back to rows of tables that have since been renamed or dropped."""
        state = self.state
        if event.has_positions or not (state.is_dropped and state.statements):
            return False
        return event.span.last_ms <= state.statement_ms and follows_restart(
            state.statements[-1][1], event.mark.stamp
        )

    def _check_order(self, event: RowEvent, at: Moment, source: Source) -> None:
        if source == "canal" and self.state.is_dropped:
            self.disorder(at)  # they are repeats, or their CREATE TABLE is still to come
        elif source == "mysql" and not event.has_positions and self.watermark.position > at.position:
            self.state.report(Problem(problems.UNORDERED, at.offset))

    def _check_repeats(self, event: RowEvent, at: Moment, source: Source) -> None:
        """Without a key, a repeated change does not simply overwrite the first."""
        state, applied = self.state, self.applied
        if self.replayed_to is not None or event.is_snapshot:
            return
        if event.has_positions and at.position <= applied.position:
            self.disorder(at)  # only the earlier messages can tell a repeat from a late change
        elif source == "canal":
            is_loaded_again = event.is_read and state.has_rows and not state.is_loading
            is_resumed = follows_restart(applied.stamp, event.span.first_stamp) and self.base is not None
            if is_loaded_again or (is_resumed and event.span.first_ms <= applied.time_ms):
                state.report(Problem(problems.REPEAT, at.offset))

    def _accept(self, event: RowEvent) -> None:
        state, span = self.state, event.span
        state.has_rows = state.has_had_rows = True
        state.has_origins |= event.has_placeholders and bool(state.key)
        self.rows.append(event)
        if event.is_read and not event.is_snapshot:  # the time of such rows is the clock's
            span = replace(span, last_ms=NEVER)
        is_last = span.last_position >= self.watermark.position
        self.watermark = self.watermark.advanced(span)
        if event.shape is not None and event.shape.source == "canal":
            since = span.first_stamp or span.first_offset
            state.rows_from = since if state.rows_from == NEVER else min(since, state.rows_from)
            state.lanes, state.is_loading = sorted({*state.lanes, event.lane}), event.is_read
            self.watermark.digest = event.last_digest if is_last else self.watermark.digest

    def _begin_snapshot(self, at: Moment) -> None:
        if self.is_late(at):
            self.disorder(at)
        else:
            # A transaction that was open during the snapshot has earlier positions, but follows it in the log.
            later_rows = [each for each in self.rows if each.span.first_offset > at.offset]
            self.clear(at)
            self.rows, self.state.barrier_offset = later_rows, at.offset
        self.state.snapshot_at = at.position

    def observe(self, shape: Shape, at: Moment) -> None:
        """Reconcile the columns and the key with those of a row, unless they have changed since that row."""
        state = self.state
        if at.position < state.changed_at:
            for column in filter(None, (state.column(each.name, False) for each in shape.fields)):
                if (
                    column.declared is None and self.replayed_to is None
                ):  # it predates the rows of another queue
                    column.since = min(column.since, at.position - 1)
            return
        state.is_dropped = False
        is_mysql = shape.source != "other"
        found = {each.name: state.column(each.name, is_mysql) for each in shape.fields}
        self._note_missing(found, is_mysql, at)
        for each in (one for one in shape.fields if found[one.name] is None):
            since = at.position - 1 if state.has_rows else NEVER
            found[each.name] = SourceColumn(each.name, each.type, since=since)
            if each.may_have_default and state.has_rows:
                state.report(Problem(problems.NEW_COLUMN, at.offset, each.name))
        shown = [self._confirmed(found[each.name], each, shape, at) for each in shape.fields]
        state.columns = shown + [each for each in state.columns if each.is_retired]
        # Debezium's key can be configured, so a statement is more reliable. It sends none for a table that is gone.
        is_declared = shape.source == "mysql" and bool(state.key) and state.statement_at != NEVER
        self._set_key(shape.key if shape.key and not is_declared else state.key, at)

    def _note_missing(self, found: Mapping[str, SourceColumn | None], is_mysql: bool, at: Moment) -> None:
        """Handle the columns that a row lacks or has elsewhere. `found` has the known column for each of the row's."""
        state = self.state
        kept = [column for column in found.values() if column is not None]
        has_added = len(kept) < len(found)
        missing = [each for each in state.columns if not each.is_retired and each not in kept]
        is_reordered = not is_mysql and kept != [each for each in state.columns if each in kept]
        if has_added or missing or is_reordered:
            state.changed_at = at.position
        if is_reordered and state.has_rows:  # PostgreSQL cannot move a column, so one was replaced
            moved = next(new for new, old in zip(kept, state.columns, strict=False) if new is not old)
            state.report(Problem(problems.LOST_COLUMN, at.offset, moved.name))
        for column in missing:
            if state.has_rows and (is_mysql or has_added):
                column.is_retired = True
                state.report(Problem(problems.LOST_COLUMN, at.offset, column.name))
            else:
                state.columns.remove(column)

    def _confirmed(
        self, column: SourceColumn | None, shown: ShapeField, shape: Shape, at: Moment
    ) -> SourceColumn:
        assert column is not None
        kind: ColumnType = shown.type
        if not shown.is_sized and column.type.family == kind.family:
            kind = column.type  # a statement or an earlier message may have given the size
        if shape.source == "mysql" and column.is_unsigned and kind.sql == "bigint":
            kind = UNSIGNED_BIGINT
        if kind != column.type and column.is_confirmed:
            self.state.changed_at = at.position
            if not keeps_values(column.type, kind):
                self.doubt(problems.NEW_TYPE, at, shown.name)
        column.name, column.type, column.is_confirmed, column.is_retired = shown.name, kind, True, False
        if shape.source == "canal":
            column.declared = kind
        return column


def _defined(definition: ColumnDefinition) -> SourceColumn:
    kind = definition.type
    return SourceColumn(definition.name, kind, kind, is_confirmed=False, is_unsigned=kind == UNSIGNED_BIGINT)
