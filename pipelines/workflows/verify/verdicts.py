"""The outcome of a table's comparison, what it changes in the feed's state, and which table is next. No Spark here."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import ColumnDifference, FeedState, Problem
from commitlake.pipelines.lake.feeds.model.units import LOG_START, NEVER, Offset
from commitlake.pipelines.lake.targets.feed_directory import TableName

# A column's difference is forgotten at a proof this much later. By then, the feed has had time to repeat its error.
MEMORY_MS = 7 * 86_400_000


@dataclass(frozen=True)
class RowExample:
    """A row that does not match.

    Attributes:
        kind: `missing` from the lake, `extra` in it, `different`, or `unsettled` if that could not be decided.
        key: The values of its key as text, by column. Empty if the table has no key.
        source: With `values`, its values in MySQL, or only those that differ. `lake` has those in the lake.
    """

    kind: str
    key: Mapping[str, str | None]
    source: Mapping[str, str | None] | None = None
    lake: Mapping[str, str | None] | None = None


@dataclass(frozen=True)
class TableVerdict:
    """The comparison of one table with MySQL. The counts are of rows.

    Attributes:
        table: DATABASE.TABLE.
        feed: The directory of its change feed.
        missing: Rows that only MySQL has. `extra` counts those that only the lake has.
        changing: Rows that the feed changed again each time that they were compared.
        unsettled: Rows that did not match, but whose changes may still be on their way.
        different_columns: The columns in which the `different` rows differ.
        skipped_columns: Why each of the columns that were not compared was left out.
        examples: A few of the rows that do not match.
        problem: Why the table was not compared, or not to the end. If that is a failure, `code` has its error code.
        may_be_erased: Whether an erasure may have removed rows that the lake lacks.
        reported: Why the table is `inexact` or `stopped` after the comparison, and what to do about it.
        different_structure: By column, how a Canal table's structure differs from MySQL's.
        timestamp_columns: The TIMESTAMP columns of a Canal table that differ, or are in the key of unmatched rows.
        is_only_in_lake: Whether MySQL no longer has the table, although the feed has caught up.
    """

    table: str
    feed: str | None = None
    equal: int = 0
    missing: int = 0
    extra: int = 0
    different: int = 0
    changing: int = 0
    unsettled: int = 0
    different_columns: tuple[str, ...] = ()
    skipped_columns: Mapping[str, str] = field(default_factory=dict)
    examples: tuple[RowExample, ...] = ()
    problem: str | None = None
    code: str | None = None
    may_be_erased: bool = False
    reported: str | None = None
    different_structure: Mapping[str, str] = field(default_factory=dict)
    timestamp_columns: tuple[str, ...] = ()
    is_only_in_lake: bool = False

    @property
    def status(self) -> Literal["proved", "differs", "unproved"]:
        """`proved` needs every column, and at least as many equal rows as changing ones."""
        if self.missing or self.extra or self.different or self.different_structure or self.is_only_in_lake:
            return "differs"
        is_open = self.problem or self.skipped_columns or self.unsettled or self.changing > self.equal
        return "unproved" if is_open else "proved"

    @property
    def differences(self) -> str:
        """The counts and columns, without any key or value, such as `2 rows that only MySQL has`."""
        columns = self.different_columns
        named = f" in the column{'s' * (len(columns) > 1)} {listed(columns, 3)}" if columns else ""
        counts = {
            "that only MySQL has": self.missing,
            "that only the lake has": self.extra,
            f"with other values than MySQL's{named}": self.different,
        }
        found = [f"{plural(count, 'row')} {kind}" for kind, count in counts.items() if count]
        if structure := [f"{name} ({how})" for name, how in self.different_structure.items()]:
            found.append(
                f"another structure in the column{'s' * (len(structure) > 1)} {listed(structure, 3)}"
            )
        return "a table that only the lake has" if self.is_only_in_lake else " and ".join(found)

    @property
    def doubts(self) -> list[str]:
        """Sentences on everything that was not compared."""
        found = [f"Column {name} was not compared: {why}." for name, why in self.skipped_columns.items()]
        if self.problem is None and (self.unsettled or self.changing > self.equal):
            found.append("Its rows changed too often to be compared.")
        return [*([self.problem] if self.problem else []), *found]


def record(
    verdict: TableVerdict,
    name: TableName,
    began_ms: int,
    state: FeedState,
    offset: Offset,
    rename_offset: Offset = NEVER,
) -> None:
    """Note a verdict in the feed's state. A difference leaves `proved_ms` as it is, so that its age keeps growing."""
    if name not in state.tables:
        return
    if state.tables[name].is_written:
        state.compared_ms[name] = began_ms
    earlier = state.observed_of(name, *problems.DIFFERENCES)
    current = [each for each in earlier if each in table_status.observed_problems(state, name)]
    state.withdraw(name, [each for each in earlier if verdict.status != "unproved" or each not in current])
    if verdict.status == "proved":
        state.note_proof(name, began_ms, rename_offset)
        # MySQL's time of the last change also moves for a statement that changes nothing.
        state.withdraw(name, state.observed_of(name, problems.UNCAPTURED, problems.UNCONVERTIBLE))
        if earlier == current:  # a proof of freshly loaded rows says nothing about the feed
            _forget_columns(state, name, began_ms)
    elif verdict.status == "differs":
        # A load that is already running counts, if it is the table's first or was started for an earlier difference.
        at = current[0].offset if current else offset if state.tables[name].has_start else LOG_START
        is_reloaded = earlier != current or any(each.kind == problems.DIFFERS_AGAIN for each in current)
        kind = _kind_of(verdict, _recurring_columns(verdict, state, name, began_ms), is_reloaded)
        state.observe(name, Problem(kind, at, verdict.differences))
        for column in _columns_of(verdict):
            known = state.differed.setdefault(name, {})
            known[column] = ColumnDifference(known[column].offset if column in known else at, began_ms)


def _columns_of(verdict: TableVerdict) -> set[str]:
    return {*verdict.different_columns, *verdict.timestamp_columns, *verdict.different_structure}


def _recurring_columns(verdict: TableVerdict, state: FeedState, name: TableName, began_ms: int) -> set[str]:
    """Return the columns that differ although the table was reloaded after their last difference."""
    entry = state.tables[name]
    if entry.loaded is not None and entry.loaded.ended_ms > began_ms:  # it may have compared the former rows
        return set()
    reloaded = {
        column for column, each in state.differed.get(name, {}).items() if each.offset <= entry.start_offset
    }
    # Only reloads can repair the columns that a foreign key sets, and the table is reported for that key.
    has_cascade = state.observed_of(name, problems.CASCADE)
    return reloaded & ({*verdict.timestamp_columns} if has_cascade else _columns_of(verdict))


def _kind_of(verdict: TableVerdict, recurring: set[str], is_reloaded: bool) -> str:
    if verdict.is_only_in_lake:
        return problems.VANISHED
    if verdict.may_be_erased:
        return problems.DIFFERS_ERASED
    if recurring:
        return problems.RECURS_IN_TIMES if recurring & {*verdict.timestamp_columns} else problems.RECURS
    return problems.DIFFERS_AGAIN if is_reloaded else problems.DIFFERS


def _forget_columns(state: FeedState, name: TableName, proved_ms: int) -> None:
    """Keep only the recent differences that a reload has ended."""
    kept = {
        column: each
        for column, each in state.differed.pop(name, {}).items()
        if each.offset <= state.tables[name].start_offset and proved_ms - each.found_ms < MEMORY_MS
    }
    if kept:
        state.differed[name] = kept


def due_tables(state: FeedState, names: Iterable[TableName], before_ms: int) -> dict[TableName, int]:
    """Return the tables that were not compared since `before_ms`, each with the time of its last comparison, or -1.

    One that differed is also due as soon as it is reloaded, but only once, because a reload may not cure it. One that
    was absent from the lake is due once the lake has it.
    """

    def last_ms(name: TableName) -> int:
        if name not in state.tables or not state.tables[name].is_written:
            return state.absent_ms.get(name, -1)
        lapsed = {*state.observed_of(name, *problems.DIFFERENCES)} - {
            *table_status.observed_problems(state, name)
        }
        is_reloaded = any(each.kind != problems.DIFFERS_AGAIN for each in lapsed)
        return -1 if is_reloaded else state.compared_ms.get(name, -1)

    return {name: last_ms(name) for name in names if last_ms(name) < before_ms}
