"""The interfaces of a format's ordering code: one module for events on the driver, and one for changes in Spark."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from pyspark.sql import DataFrame

from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable, Watermark
from commitlake.pipelines.lake.feeds.model.units import Offset, Stamp
from commitlake.pipelines.lake.targets.feed_directory import TableName

# In place of a table's name: every table.
ANY_TABLE = ""


class EventOrder(Protocol):
    """Orders a round's events. The methods that take a plan note in it what arrived too late or cannot be ordered."""

    def contested_stamps(self, events: Sequence[Event]) -> dict[str, set[Stamp]]:
        """Return the stamps around which a survey must describe each message, by lowercase table name or ANY_TABLE."""

    def positioned(
        self, events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]
    ) -> list[TableEvent]:
        """Return the events that apply, with positions that follow the database's order."""

    def is_new_statement(self, plan: TablePlan, event: StatementEvent) -> bool:
        """Return whether a table has yet to apply a positioned statement."""

    def is_obsolete(self, plan: TablePlan, event: RowEvent) -> bool:
        """Return whether rows can be ignored, although their position follows the table's last truncation."""

    def check_rows(self, plan: TablePlan, event: RowEvent) -> None:
        """Check that rows are in order, before the table takes their columns."""

    def check_keyless_rows(self, plan: TablePlan, event: RowEvent) -> None:
        """Check that rows are no repeats. Without a key, a repeated change does not simply overwrite the first."""

    def note_source(self, state: SourceTable, event: TableEvent) -> None:
        """Record where a table's rows, or a statement that it has applied, came from."""

    def note_rows(self, plan: TablePlan, event: RowEvent) -> None:
        """Record rows or a load that the plan has accepted."""

    def rank(self, mark: Watermark) -> int:
        """Return the value of a watermark that orders changes of different queues."""

    def is_overtaken(self, plan: TablePlan, event: RowEvent, mark: Watermark) -> bool:
        """Return whether one of the changes up to a watermark may be a newer change of a key that these rows have."""

    def as_applied(self, plan: TablePlan, event: RowEvent) -> RowEvent:
        """Give the rows of an earlier round the positions by which `ChangeOrder.selection` finds them."""

    def rewind(self, state: SourceTable, lost_from: Offset) -> None:
        """Forget the messages from an offset on, because other messages now have those offsets."""


class ChangeOrder(Protocol):
    """Orders the changes of one table. Its SQL refers to the columns of parsed messages, or of `typed_changes`."""

    def columns(self, plan: TablePlan) -> list[str]:
        """Name the further columns of the parsed messages that the changes need."""

    def position_sql(self, plan: TablePlan) -> str:
        """Return a parsed message's source position."""

    def selection(self, plan: TablePlan) -> list[str]:
        """Return conditions of which each of the plan's messages matches one."""

    def sort_keys(self, plan: TablePlan) -> list[str]:
        """Return the values that sort a table's changes."""

    def rank_sql(self, plan: TablePlan) -> tuple[str, str]:
        """Return a change's rank, and a value that is equal for the changes that keep their order in any case."""

    def with_turns(self, rows: DataFrame, plan: TablePlan, same_key: str) -> tuple[DataFrame, list[str]]:
        """Add columns that order the changes of one key before `sort_keys` do, and name them.

        Args:
            same_key: The PARTITION BY clause for the changes of one key.
        """

    def may_lack_row_sql(self, plan: TablePlan) -> str:
        """Match the changes that need not find their row, such as repeats. It can use `previous_position`."""

    def with_key_findings(self, rows: DataFrame, plan: TablePlan, window: str) -> DataFrame:
        """Add findings about the order of a key's changes, which `window` sorts. It can use `lacks_row` and `was_stored`."""

    def compared_changes_sql(self, plan: TablePlan) -> str | None:
        """Return the condition for the changes that `with_key_findings` compares with their rows' values, if any."""

    def with_repeats(self, rows: DataFrame, plan: TablePlan, equal: str) -> DataFrame:
        """Skip or flag the repeats in a table without a key. `equal` begins the window of identical rows."""
