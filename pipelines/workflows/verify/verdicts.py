"""The outcome of a table's comparison, what it changes in the feed's state, and which table is next. No Spark here."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Literal

from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem, is_selected
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName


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

    @property
    def status(self) -> Literal["proved", "differs", "unproved"]:
        """`proved` needs every column, and more equal rows than changing ones. Otherwise it `differs` or is `unproved`."""
        if self.missing or self.extra or self.different:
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
        return " and ".join(f"{plural(count, 'row')} {kind}" for kind, count in counts.items() if count)

    @property
    def doubts(self) -> list[str]:
        """Sentences on everything that was not compared."""
        found = [f"Column {name} was not compared: {why}." for name, why in self.skipped_columns.items()]
        if self.problem is None and (self.unsettled or self.changing > self.equal):
            found.append("Its rows changed too often to be compared.")
        return [*([self.problem] if self.problem else []), *found]


def record(verdict: TableVerdict, name: TableName, began_ms: int, state: FeedState, offset: Offset) -> None:
    """Note a verdict in the feed's state. A difference leaves `proved_ms` as it is, so that its age keeps growing."""
    if name not in state.tables:
        return
    state.compared_ms[name] = began_ms
    earlier = [each for each in state.observed.get(name, ()) if each.kind in problems.DIFFERENCES]
    current = [
        each for each in table_status.observed_problems(state, name) if each.kind in problems.DIFFERENCES
    ]
    state.withdraw(name, [each for each in earlier if verdict.status != "unproved" or each not in current])
    if verdict.status == "proved":
        state.proved_ms[name] = began_ms
        # MySQL's time of the last change also moves for a statement that changes nothing.
        state.withdraw(
            name, [each for each in state.observed.get(name, ()) if each.kind == problems.UNCAPTURED]
        )
    elif verdict.status == "differs":
        is_reloaded = earlier != current or any(each.kind == problems.DIFFERS_AGAIN for each in current)
        kind = problems.DIFFERS_AGAIN if is_reloaded else problems.DIFFERS
        # A load that is already running counts, if it is the table's first or was started for an earlier difference.
        at = current[0].offset if current else offset if state.tables[name].has_start else LOG_START
        state.observe(
            name, Problem(problems.DIFFERS_ERASED if verdict.may_be_erased else kind, at, verdict.differences)
        )


def due_tables(
    state: FeedState, definition: Definition, databases: Collection[str], before_ms: int
) -> dict[TableName, int]:
    """Return the tables that were not compared since `before_ms`, each with the time of its last comparison, or -1.

    One that differed is also due as soon as it is reloaded, but only once, because a reload may not cure it.
    """

    def last_ms(name: TableName) -> int:
        lapsed = {*state.observed.get(name, ())} - {*table_status.observed_problems(state, name)}
        is_reloaded = any(each.kind in (problems.DIFFERS, problems.DIFFERS_ERASED) for each in lapsed)
        return -1 if is_reloaded else state.compared_ms.get(name, -1)

    return {
        name: last_ms(name)
        for name, entry in state.tables.items()
        if name[0] in databases and is_selected(name, definition.tables) and last_ms(name) < before_ms
        if entry.is_written and not (entry.is_dropped or table_status.is_stopped(entry))
    }
