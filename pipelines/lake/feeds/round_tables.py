"""Open the tables of a round, and read the facts about them that its decisions need."""

from pyspark.sql import SparkSession

from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.lake.feeds.decisions.stops import TableFindings, overlaps
from commitlake.pipelines.lake.feeds.model.feed_state import ROUND, FeedState, Round
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.writing.tables import before_round, stored_state
from commitlake.pipelines.lake.targets.feed_directory import TableName, table_uri
from commitlake.pipelines.lake.targets.target import Target, TargetChange
from commitlake.pipelines.storage.store.old_files import data_files


class RoundTables:
    """The tables of the feed at `uri` that a round of the store `owner` has opened.

    Attributes:
        changes: The uncommitted change of each.
    """

    def __init__(self, spark: SparkSession, uri: str, owner: str, this: Round) -> None:
        self._spark, self._uri, self._owner, self._this = spark, uri, owner, this
        self.changes: dict[TableName, TargetChange] = {}
        self._before: dict[TableName, Target | None] = {}

    def open(self, name: TableName, state: FeedState) -> TableFindings:
        """Begin a change of a table, and return what its directory holds.

        Raises:
            CommitConflictError: If the table has applied a later round.
            StoreError: If it belongs to another store.
        """
        self.changes[name] = TargetChange(self._spark, table_uri(self._uri, name))
        table = self.changes[name].target
        if table.version.transaction_version(ROUND) > self._this.number:
            raise CommitConflictError(f"Another run has advanced {table.uri}.")
        exists = table.version.exists
        if name not in state.tables:
            # A concurrent run lists a table before it creates it, so this round's own commit to the feed will conflict.
            is_taken = exists or overlaps(name, state.tables) or bool(data_files(self._spark, table.uri))
            return TableFindings(exists, is_foreign=is_taken)
        if not exists or table.definition is None or not table.definition.changes:
            return TableFindings(exists, is_foreign=exists)
        if not table.belongs_to(self._owner):
            raise StoreError(
                f"{table.uri} belongs to the store at {table.owner}.", code="TARGET_OF_ANOTHER_STORE"
            )
        operations = [] if state.must_replay else table.foreign_changes()  # a replay does not need them
        return TableFindings(foreign_change=operations[-1] if operations else None)

    def is_applied(self, name: TableName) -> bool:
        """Return whether an interrupted or concurrent run had written this round to an open table."""
        return self.changes[name].target.version.transaction_version(ROUND) == self._this.number

    def before(self, name: TableName) -> Target | None:
        """Return an open table as it was when the round began. None if `before_round` cannot."""
        if name not in self._before:
            table = self.changes[name].target
            self._before[name] = before_round(table) if self.is_applied(name) else table
        return self._before[name]

    def state_before(self, name: TableName) -> SourceTable | None:
        table = self.before(name)
        return None if table is None else stored_state(table)

    def latest_state(self, name: TableName) -> SourceTable | None:
        """Read the state of any table, without beginning a change."""
        return stored_state(Target(self._spark, table_uri(self._uri, name)))
