"""Repeatable reads of a store: each table is pinned to one Delta version, against which writes are planned."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from operator import and_, or_
from typing import Any, Protocol

import pyarrow as pa
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import (
    SMALL_ROWS,
    has_one_partition,
    in_one_task,
    note_large_read,
)
from commitlake.pipelines.engine.runtime.row_functions import are_few
from commitlake.pipelines.engine.spark_internals.arrow import table_of
from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles, checkpoints_among
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction, row_count
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import read_bytes
from commitlake.pipelines.engine.spark_internals.lost_rows import LostRows
from commitlake.pipelines.errors import EmptyCommitError, TableMissingError
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.cache import StoreCache
from commitlake.pipelines.storage.store.direct_reads import (
    are_small,
    collect_files,
    fit_the_driver,
    read_files,
    read_to_arrow,
)
from commitlake.pipelines.storage.store.foreign_changes import expect_no_foreign_change, foreign_change
from commitlake.pipelines.storage.store.format_version import FORMAT_PROPERTY, supported_format
from commitlake.pipelines.storage.store.plan import PlannedContents, Write
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between, equal_to, one_of
from commitlake.pipelines.storage.store.tiny_files import TinyFileReader
from commitlake.pipelines.storage.store.transaction_versions import expect_not_expired
from commitlake.schemas import DERIVED, PROGRESS, STORE_SETTINGS, TABLES_BY_NAME, Table

# A DataFrame, or rows that the driver holds: an Arrow table with the table's schema, tuples in column order, or mappings
# in which a missing key is null.
type Rows = DataFrame | pa.Table | Sequence[Any]

# The key of a write that covers many consumer groups. It conflicts with the writes of every group.
ALL_GROUPS = "*"


class OpenStore(Protocol):
    """The attributes of `StoreTables` that a snapshot needs, declared as a protocol to avoid a circular import."""

    spark: SparkSession
    uri: str
    cache: StoreCache
    tiny_files: TinyFileReader | None

    @property
    def settings(self) -> Settings: ...

    def path(self, table: Table) -> str: ...

    def path_of(self, name: str) -> str: ...

    def has_table(self, table: Table) -> bool: ...

    def delta(self, table: Table) -> TableLog: ...

    def version_to_pin(self, table: Table) -> DeltaSnapshot: ...


class Snapshot:
    """The tables of a store, each pinned to its latest version on first use.

    Rows and transaction versions come from the same Delta version, so a write planned from stale rows conflicts.
    """

    def __init__(self, store: OpenStore) -> None:
        self.store = store
        self._pinned: dict[str, DeltaSnapshot] = {}

    def version(self, table: Table) -> int:
        """Return the pinned Delta version, or -1 for an optional table that does not exist."""
        return self._pin(table).version

    def transaction_version(self, table: Table, key: str = "") -> int:
        """Return the last Delta `txnVersion` committed for the table, or for consumer group `key`; -1 if there is none."""
        pinned = self._pin(table)
        number = pinned.transaction_version(app_id(table, key))
        if number < 0 and pinned.version > 0:
            expect_not_expired(table, self.store.path(table), pinned)
        return number

    def application_version(self, table: Table, application: str) -> int:
        """Return the last Delta `txnVersion` of an application id other than the table's own; -1 if there is none."""
        return self._pin(table).transaction_version(application)

    @property
    def format_version(self) -> int:
        """The store's format version. Unlike `StoreTables.format_version`, it is not cached across snapshots."""
        return supported_format(self.store.uri, self.table_property(STORE_SETTINGS, FORMAT_PROPERTY))

    def table_property(self, table: Table, name: str) -> str | None:
        """Return a table property such as `delta.appendOnly`, or None if it is not set."""
        return self._pin(table).table_property(name)

    def groups_share_file(self, table: Table) -> bool:
        """Return whether all consumer groups' rows of this table are stored in one file, rather than partitioned by group.

        A store that mirrors a live broker uses this layout.
        """
        pinned = self._pin(table)
        return table.numbered_by == "group" and pinned.exists and not pinned.is_partitioned

    def table_id(self, table: Table) -> str:
        """Return the Delta table id, which changes if the table is recreated."""
        return self._pin(table).table_id

    def identity(self, table: Table) -> tuple[str, int, int]:
        """Return a key for the pinned version that differs from that of any other, even of a recreated table."""
        return self._pin(table).identity

    def commit_id(self, table: Table, version: int) -> str | None:
        """Return the Delta txnId of a version, or None if its commit file does not exist."""
        pinned = self._pinned.get(table.name)
        if pinned is not None and (commit := pinned.commit(version)) is not None:
            return commit.id
        return self.store.delta(table).commit_id(version)

    def commit_numbered(self, table: Table, number: int) -> DeltaCommit | None:
        """Return the commit that set the table's transaction version to `number`, or None if it has expired."""
        commits = self._pin(table).commits_after(-1)
        return next((each for each in commits if each.transaction_version(app_id(table)) == number), None)

    def last_token(self, table: Table) -> str | None:
        """Return the user metadata of the commit that created the pinned version, or None if its file does not exist."""
        commit = self._pin(table).last_commit
        return None if commit is None else commit.info.token

    def checkpoint_version(self, table: Table) -> int:
        """Return the version of the checkpoint that the pinned version is read from, or -1."""
        return self._pin(table).checkpoint_version

    def has_other_changes(self, table: Table, since: int) -> bool:
        """Return whether a tool other than commitlake changed the table's rows after Delta version `since`."""
        return self._pin(table).has_other_changes(app_id(table), since)

    def has_foreign_change(self, table: Table) -> bool:
        """Return whether another tool has changed the table's rows since commitlake's last write, other than by RESTORE."""
        return foreign_change(table, self._pin(table)) is not None

    def lost_rows(self, table: Table, column: str) -> LostRows | None:
        """Return the commit by which another tool removed rows from the table, or None if no rows are missing."""
        return self.cached(
            f"lost rows {column}", (table,), lambda: self._pin(table).lost_rows(app_id(table), column)
        )

    def read(self, table: Table, within: RowFilter = EVERY_ROW, **partition: str) -> DataFrame:
        """Return the table's rows in the pinned version, optionally only those `within` ranges or in one partition.

        Pass ranges here rather than to `where`, so that the driver can choose the files. If they are small and the session
        has one shuffle partition, the result has one partition too, so that queries need no shuffle.
        """
        rows, is_small = self._scan(table, within & equal_to(**partition))
        return rows.coalesce(1) if is_small and has_one_partition(self.store.spark) else rows

    def read_in_tasks(self, table: Table, within: RowFilter = EVERY_ROW) -> DataFrame:
        """Like `read`, but never coalesce the rows, so that slow user code can process them in parallel."""
        return self._scan(table, within)[0]

    def read_to_summarize(self, table: Table, within: RowFilter) -> DataFrame:
        """Like `read`, for a query that reads nothing else. If the files are small, it runs with the settings for that."""
        rows, is_small = self._scan(table, within)
        return in_one_task(rows) if is_small else rows

    def read_after(self, table: Table, append_seq: int) -> DataFrame:
        """Return the rows whose `append_seq` is greater than the given one."""
        return self.read(table, between("append_seq", append_seq + 1))

    def read_few(self, table: Table, within: RowFilter) -> pa.Table | None:
        """Read rows of the log or a derived table on the driver. Return None if they or their files are too large."""
        if (files := self._matching_files(table, within)) is None:
            return None
        tiny = self.store.tiny_files
        content = partial(read_bytes, self.store.spark) if tiny is None else tiny.content
        if (rows := read_to_arrow(content, self.store.path(table), table, files)) is None:
            return None
        rows = within.select(rows)
        return rows if are_few(rows) else None

    def may_have(self, table: Table, within: RowFilter) -> bool:
        """Return False if metadata alone shows that no row lies `within` the ranges."""
        listed = self.listed_files(table)
        return listed is None or any(map(within.may_match, listed))

    def _scan(self, table: Table, within: RowFilter) -> tuple[DataFrame, bool]:
        """Return the rows, and whether they come from a few small files."""
        files, rows = self._matching_files(table, within), None
        is_small = files is not None and are_small(files)
        # Delta skips files by any later condition, so a large table without ranges is left to it.
        if files is not None and (is_small or within):
            rows = read_files(self.store.spark, self.store.path(table), table, files, self.store.tiny_files)
        if rows is None:
            rows = with_missing_columns(self._pin(table).read(self.store.spark), table, table.names)
        if not is_small or (row_count(files or ()) or 0) > SMALL_ROWS:
            note_large_read(self.store.spark)
        return rows.where(within.condition()) if within else rows, is_small

    def _matching_files(self, table: Table, *filters: RowFilter) -> list[AddAction] | None:
        """Return the files that may match any of the filters. None if the table must be read through Delta."""
        listed = self.listed_files(table)
        if listed is None:
            return None
        return [file for file in listed if any(each.may_match(file) for each in filters)]

    def rows(self, table: Table, *any_of: RowFilter, **partition: str) -> Sequence[Row]:
        """Collect the rows of a bookkeeping table, such as settings or topics, on the driver.

        Optionally collects only those in one partition, or those that match any of some filters.
        """
        if any_of or partition:
            return self._rows(table, *(each & equal_to(**partition) for each in any_of or (EVERY_ROW,)))
        return self.cached("rows", (table,), lambda: self._rows(table, EVERY_ROW))

    def _rows(self, table: Table, *any_of: RowFilter) -> Sequence[Row]:
        files = self._matching_files(table, *any_of)
        if files is not None and fit_the_driver(files):
            kept: dict[str, Sequence[Row]] = self.store.cache.get_or_compute(
                ("files", table.name), (self.table_id(table),), dict
            )
            for name in kept.keys() - {file.name for file in self.listed_files(table) or ()}:
                kept.pop(name, None)
            rows = collect_files(self.store.spark, self.store.path(table), table, files, kept)
            if rows is not None:
                return tuple(row for row in rows if any(each.matches(row) for each in any_of))
        if len(any_of) == 1:
            return tuple(self.read(table, any_of[0]).collect())
        return tuple(self.read(table).where(reduce(or_, (each.condition() for each in any_of))).collect())

    def files(self, table: Table) -> DataFrame:
        """Return the pinned version's files: `path`, `partitionValues`, `size` and `stats` (JSON)."""
        return self._pin(table).files(self.store.spark)

    def listed_files(self, table: Table) -> list[AddAction] | None:
        """Return the table's data files, or None if listing or reading them needs Delta's own queries."""
        return self._pin(table).listed_files

    def all_files(self, table: Table) -> list[AddAction]:
        """Return the table's files, running a query if necessary."""
        return self._pin(table).all_files()

    def log_files(self, table: Table, since: int) -> list[tuple[str, int]]:
        """List the `_delta_log` files to copy in a backup of the table, each with its size in bytes.

        These are the files needed to read this snapshot's version, plus the commit files from version `since` onward.
        """
        listed = self.store.delta(table).log_files(self._pin(table), since)
        log = LogFiles(self.store.spark, self.store.path(table))
        return [
            *listed,
            *(file for each in checkpoints_among(dict(listed)) for file in log.sidecars(each).items()),
        ]

    def file_count(self, table: Table) -> int:
        return self._pin(table).file_count

    def is_empty(self, table: Table) -> bool:
        """Return whether metadata alone shows that the table is empty."""
        return self._pin(table).is_empty

    def greatest_by_statistics(self, table: Table, column: str) -> int | None:
        """Return a numeric column's maximum from file statistics: -1 if the table is empty, None if unknown."""
        return self._pin(table).greatest(column)

    def cached[T](self, name: str, tables: Sequence[Table], compute: Callable[[], T]) -> T:
        """Cache `compute()` across the store's snapshots, keyed by the pinned versions of `tables`.

        The result must depend on nothing else. Tables that are not pinned yet are pinned in the order given.
        """
        versions = tuple(map(self.identity, tables))
        return self.store.cache.get_or_compute((name, *(table.name for table in tables)), versions, compute)

    def append(
        self,
        table: Table,
        rows: Rows,
        key: str = "",
        may_lose: bool = False,
        planned: PlannedContents | None = None,
    ) -> Write:
        """Plan an append that conflicts if another writer advances the Delta `txnVersion` after this snapshot."""
        return replace(self.replace(table, rows, EVERY_ROW, key, may_lose, planned), replaces=None)

    def append_unnumbered(self, table: Table, rows: Rows) -> Write:
        """Plan an append without conflict detection, for history tables such as `job_runs`."""
        return Write(table, _writable(table, rows), None, self.version(table))

    def replace(
        self,
        table: Table,
        rows: Rows,
        where: RowFilter = EVERY_ROW,
        key: str = "",
        may_lose: bool = False,
        planned: PlannedContents | None = None,
    ) -> Write:
        """Plan to replace the rows that match `where` (default: all) with `rows`."""
        number, version = self.transaction_version(table, key), self.version(table)
        return Write(
            table,
            _writable(table, rows),
            number,
            version,
            where,
            key,
            may_lose,
            planned,
            self._all_groups(table),
        )

    def replace_partitions(
        self, table: Table, rows: Rows, partitions: Mapping[str, Sequence[str]], key: str = ""
    ) -> Write:
        """Plan to overwrite some partitions with `rows`. `partitions` maps each partition column to the values to replace.

        The write fails if a row falls outside these partitions.
        """
        assert partitions, "all rows are replaced by replace()"
        assert all(values and not isinstance(values, str) for values in partitions.values()), partitions
        where = reduce(and_, (one_of(column, values) for column, values in partitions.items()))
        if not self.groups_share_file(table):
            return self.replace(table, rows, where, key)
        # Every write replaces the same file, so all writers must compete for one transaction version.
        others = [row for row in self.rows(table) if not where.matches(row)]
        own = rows.select(*table.names).collect() if isinstance(rows, DataFrame) else rows
        return self.replace(table, [*others, *own], key=ALL_GROUPS)

    def _all_groups(self, table: Table) -> int | None:
        return self.transaction_version(table, ALL_GROUPS) if table.numbered_by == "group" else None

    def _pin(self, table: Table) -> DeltaSnapshot:
        if table.name not in self._pinned:
            if table in DERIVED:
                self._pin(PROGRESS)  # progress may lag the table that it describes, but must not be ahead
            found = self.store.version_to_pin(table)
            if not found.exists and not table.optional:
                remedy = remedy_for_missing(self.store.uri, (table,))
                raise TableMissingError(f"The store at {self.store.uri} has no table {table.name}: {remedy}.")
            expect_no_empty_commit(self.store.uri, table, found)
            if table is STORE_SETTINGS:
                supported_format(self.store.uri, found.table_property(FORMAT_PROPERTY))
            if table.name in TABLES_BY_NAME:
                expect_no_foreign_change(self.store.uri, table, found)
            self._pinned[table.name] = found
        return self._pinned[table.name]


def expect_no_empty_commit(uri: str, table: Table, version: DeltaSnapshot) -> None:
    """Raise EmptyCommitError if a version of one of the store's tables lacks the changes of an empty commit file."""
    if table.name in TABLES_BY_NAME and version.exists and version.empty_commit is not None:
        raise EmptyCommitError(
            f"{table.name}: _delta_log/{version.empty_commit} is empty, probably after a power cut, so the table lacks "
            f"that commit's changes. Run `commitlake validate --store {shlex.quote(uri)} --repair`, then retry."
        )


def remedy_for_missing(uri: str, tables: Sequence[Table]) -> str:
    """Return advice that names the command that creates the missing tables."""
    if all(table in (*DERIVED, PROGRESS) for table in tables):
        return f"run `commitlake dispatch --store {shlex.quote(uri)}` to rebuild derived tables from the log"
    return (
        f"run `commitlake validate --store {shlex.quote(uri)}`, which creates tables added by newer releases and "
        "explains how to recover deleted ones"
    )


def _writable(table: Table, rows: Rows) -> DataFrame | pa.Table:
    return rows if isinstance(rows, DataFrame | pa.Table) else table_of(rows, table.columns)


def with_missing_columns(rows: DataFrame, table: Table, names: Sequence[str]) -> DataFrame:
    """Add, as nulls, those of the named columns that were introduced after the table was created."""
    missing = {
        name: F.lit(None).cast(table.columns[name].dataType) for name in names if name not in rows.columns
    }
    return rows.withColumns(missing) if missing else rows


def app_id(table: Table, key: str = "") -> str:
    """Return the Delta `txnAppId` used for writes to a table, or to the rows of consumer group `key` in it."""
    assert table.numbered_by == ("group" if key else "table"), (
        f"{table.name} is numbered by {table.numbered_by}"
    )
    return f"{table.name}:{key}" if key else table.name
