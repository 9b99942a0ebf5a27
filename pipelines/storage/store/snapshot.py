"""Repeatable reads of a store: each table is pinned to one Delta version, against which writes are planned."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, reduce
from typing import Protocol, TypeVar

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StringType, StructType

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.delta_file_lists import ListedFile
from commitlake.pipelines.engine.spark_internals.delta_log import STRICT_READ, DeltaSnapshot, TableLog
from commitlake.pipelines.engine.spark_internals.files import read_bytes
from commitlake.pipelines.engine.spark_internals.lost_rows import LostRows
from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.cache import StoreCache
from commitlake.pipelines.storage.store.format_version import FORMAT_PROPERTY, supported_format
from commitlake.pipelines.storage.store.plan import PlannedContents, Write
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal
from commitlake.pipelines.storage.store.tiny_files import TinyFileReader
from commitlake.pipelines.storage.store.transaction_versions import expect_not_expired
from commitlake.pipelines.uris import literal_path
from commitlake.schemas import COMMITLOG, DERIVED, PROGRESS, STORE_SETTINGS, Table

T = TypeVar("T")

# The key of a write that covers many consumer groups. It conflicts with the writes of every group.
ALL_GROUPS = "*"

# Most partitions to read directly from their files. Each partition needs its own scan.
MAX_DIRECT_PARTITIONS = 8
# Largest table, in files and bytes, to read directly instead of through Delta.
MAX_DIRECT_FILES, MAX_DIRECT_BYTES = 32, 4 * 1024**2


class OpenStore(Protocol):
    """The attributes of `StoreTables` that a snapshot needs, declared as a protocol to avoid a circular import."""

    spark: SparkSession
    uri: str
    cache: StoreCache
    tiny_files: TinyFileReader | None

    @property
    def settings(self) -> Settings: ...

    def path(self, table: Table) -> str: ...

    def delta(self, table: Table) -> TableLog: ...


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

    def commit_id(self, table: Table, version: int) -> str | None:
        """Return the Delta txnId of a version, or None if its commit file does not exist."""
        return self.store.delta(table).commit_id(version)

    def checkpoint_version(self, table: Table) -> int:
        """Return the version of the checkpoint that the pinned version is read from, or -1."""
        return self._pin(table).checkpoint()[0]

    def has_other_changes(self, table: Table, since: int) -> bool:
        """Return whether a tool other than commitlake changed the table's rows after Delta version `since`."""
        return self._pin(table).has_other_changes(app_id(table), since)

    def lost_rows(self, table: Table, column: str) -> LostRows | None:
        """Return the commit by which another tool removed rows from the table, or None if no rows are missing."""
        return self.cached(
            f"lost rows {column}", (table,), lambda: self._pin(table).lost_rows(app_id(table), column)
        )

    def preload(self, *tables: Table) -> None:
        """Pin the tables, and load the Delta state that their commits will need on a background thread."""
        for table in tables:
            self.store.cache.preload(self._pin(table).load_state)

    def read(self, table: Table, **where: str) -> DataFrame:
        """Return the table's rows in the pinned version. `where` filters by partition column.

        A small table is read directly from its files, because Delta's scan planning would take longer than the read. If
        the session has one shuffle partition, the result has one partition too, so that queries need no shuffle.
        """
        rows = self._small_rows(table, where)
        if rows is not None:
            return rows.coalesce(1) if self._is_small_session else rows
        return self._all_rows(table, where)

    def read_in_tasks(self, table: Table) -> DataFrame:
        """Read the table so that slow user code can process it in parallel.

        Unlike `read`, this never coalesces a small table to one partition.
        """
        rows = self._small_rows(table, {})
        return self._all_rows(table, {}) if rows is None else rows

    @cached_property
    def _is_small_session(self) -> bool:
        return self.store.spark.conf.get("spark.sql.shuffle.partitions") == "1"

    def _small_rows(self, table: Table, where: Mapping[str, str]) -> DataFrame | None:
        files = self._small(table, where)
        return None if files is None or self.groups_share_file(table) else self._read_files(table, files)

    def _all_rows(self, table: Table, where: Mapping[str, str]) -> DataFrame:
        rows = _with_all_columns(table, self._pin(table).read(self.store.spark))
        for name, value in where.items():
            rows = rows.where(F.col(name) == value)
        return rows

    def rows(self, table: Table, **where: str) -> Sequence[Row]:
        """Collect a small table, such as settings or topics, on the driver.

        `where` filters by partition column. Unfiltered results are cached across the store's snapshots.
        """
        if where:
            return self._rows(table, where)
        return self.cached("rows", (table,), lambda: self._rows(table, where))

    def _rows(self, table: Table, where: Mapping[str, str]) -> Sequence[Row]:
        files = self._small(table, where)
        if files is not None:
            try:
                rows = (row for file in files for row in self._rows_of(table, file))
                return tuple(row for row in rows if all(row[name] == where[name] for name in where))
            except (pa.ArrowException, OSError):
                pass  # fall back to Spark, which reports damaged files in the usual way
        return tuple(self.read(table, **where).collect())

    def _rows_of(self, table: Table, file: ListedFile) -> Iterator[Row]:
        """Read one file with pyarrow, which is about 100 times faster than a Spark job for a few rows."""
        assert all(table.columns[name].dataType == StringType() for name in table.partition_by), table.name
        row_of = Row(*table.names)
        data = read_bytes(self.store.spark, f"{self.store.path(table)}/{file.name}", file.size)
        for stored in pq.read_table(pa.BufferReader(data)).to_pylist(maps_as_pydicts="strict"):
            values = {**stored, **file.partition}
            yield row_of(*(values.get(name) for name in table.names))

    def _small(self, table: Table, where: Mapping[str, str]) -> Sequence[ListedFile] | None:
        """Return the data files of the partitions that match `where`, if they are few and small enough to bypass Delta.

        Returns None otherwise, or if listing the files would need a Spark query.
        """
        listed = self.listed_files(table)
        if listed is None:
            return None
        files = [
            file
            for file in listed
            if all(file.partition.get(name, value) == value for name, value in where.items())
        ]
        is_small = len(files) <= MAX_DIRECT_FILES and sum(file.size for file in files) <= MAX_DIRECT_BYTES
        return files if is_small else None

    def read_after(self, table: Table, append_seq: int) -> DataFrame:
        """Return the rows whose `append_seq` is greater than the given one.

        Files are pruned by their statistics. If few remain, they are read directly, whatever their size.
        """
        listed = self.listed_files(table)
        files = None if listed is None else [file for file in listed if _may_have_later(file, append_seq)]
        rows = None if files is None or len(files) > MAX_DIRECT_FILES else self._read_files(table, files)
        return (self.read(table) if rows is None else rows).where(F.col("append_seq") > append_seq)

    def _read_files(self, table: Table, files: Sequence[ListedFile]) -> DataFrame | None:
        """Read data files directly, bypassing Delta's scan planning.

        Returns None if they span too many partitions or one is missing. A direct read of a missing file fails during
        analysis, whereas a Delta read only fails if the file is scanned.
        """
        by_partition: dict[tuple[str | None, ...], dict[str, int]] = {}
        for file in files:
            values = tuple(file.partition[name] for name in table.partition_by)
            by_partition.setdefault(values, {})[f"{self.store.path(table)}/{file.name}"] = file.size
        if len(by_partition) > MAX_DIRECT_PARTITIONS:
            return None
        if not by_partition:
            return frame_of(self.store.spark, [], table.columns)
        stored = StructType([field for field in table.columns if field.name not in table.partition_by])
        parts = []
        for values, sizes in by_partition.items():
            try:
                rows = self._read_parquet(table, sizes, stored)
            except AnalysisException:
                return None
            partition = {
                name: F.lit(value).cast(table.columns[name].dataType)
                for name, value in zip(table.partition_by, values, strict=True)
            }
            parts.append(rows.withColumns(partition))
        return reduce(DataFrame.unionAll, parts).select(*table.names)

    def _read_parquet(self, table: Table, sizes: Mapping[str, int], columns: StructType) -> DataFrame:
        if self.store.tiny_files is not None and table in (COMMITLOG, *DERIVED):
            rows = self.store.tiny_files.read(sizes, columns)
            if rows is not None:
                return rows
        return self.store.spark.read.schema(columns).options(**STRICT_READ).parquet(*map(literal_path, sizes))

    def files(self, table: Table) -> DataFrame:
        """Return the pinned version's files: `path`, `partitionValues`, `size` and `stats` (JSON)."""
        return self._pin(table).files(self.store.spark)

    def listed_files(self, table: Table) -> list[ListedFile] | None:
        """Return the table's data files from Delta's checksum file, or None if listing them needs a Spark query."""
        return self._pin(table).listed_files()

    def all_files(self, table: Table) -> list[ListedFile]:
        """Return the table's files, running a query if necessary."""
        return self._pin(table).all_files(self.store.spark)

    def log_files(self, table: Table, since: int) -> list[tuple[str, int]]:
        """List the `_delta_log` files to copy in a backup of the table, each with its size in bytes.

        These are the files needed to read this snapshot's version, plus the commit files from version `since` onward.
        """
        return self.store.delta(table).log_files(self._pin(table), since)

    def file_count(self, table: Table) -> int:
        return self._pin(table).file_count

    def is_empty(self, table: Table) -> bool:
        """Return whether metadata alone shows that the table is empty."""
        return self._pin(table).is_empty

    def greatest_by_statistics(self, table: Table, column: str) -> int | None:
        """Return a numeric column's maximum from file statistics: -1 if the table is empty, None if unknown."""
        return self._pin(table).greatest(column)

    def cached(self, name: str, tables: Sequence[Table], compute: Callable[[], T]) -> T:
        """Cache `compute()` across the store's snapshots, keyed by the pinned versions of `tables`.

        The result must depend on nothing else. Tables that are not pinned yet are pinned in the order given.
        """
        versions = tuple(self._pin(table).identity for table in tables)
        return self.store.cache.get_or_compute((name, *(table.name for table in tables)), versions, compute)

    def append(
        self,
        table: Table,
        rows: DataFrame,
        key: str = "",
        may_lose: bool = False,
        planned: PlannedContents | None = None,
    ) -> Write:
        """Plan an append that conflicts if another writer advances the Delta `txnVersion` after this snapshot."""
        number, version = self.transaction_version(table, key), self.version(table)
        return Write(table, rows, number, version, None, key, may_lose, planned, self._all_groups(table))

    def append_unnumbered(self, table: Table, rows: DataFrame) -> Write:
        """Plan an append without conflict detection, for history tables such as `job_runs`."""
        return Write(table, rows, None, self.version(table))

    def replace(
        self,
        table: Table,
        rows: DataFrame,
        where: str = "true",
        key: str = "",
        may_lose: bool = False,
        planned: PlannedContents | None = None,
    ) -> Write:
        """Plan to replace the rows that match `where` (default: all) with `rows`."""
        number, version = self.transaction_version(table, key), self.version(table)
        return Write(table, rows, number, version, where, key, may_lose, planned, self._all_groups(table))

    def replace_partitions(
        self, table: Table, rows: DataFrame, partitions: Mapping[str, Sequence[str]], key: str = ""
    ) -> Write:
        """Plan to overwrite some partitions with `rows`. `partitions` maps each partition column to the values to replace.

        The write fails if a row falls outside these partitions.
        """
        assert partitions, "all rows are replaced by replace()"
        assert all(values and not isinstance(values, str) for values in partitions.values()), partitions
        where = " AND ".join(
            f"{quoted_name(column)} IN ({', '.join(map(text_literal, values))})"
            for column, values in partitions.items()
        )
        if self.groups_share_file(table):
            # Every write replaces the same file, so all writers must compete for one transaction version.
            others = self.read(table).where(f"NOT ({where})")
            return self.replace(table, others.unionByName(rows).coalesce(1), key=ALL_GROUPS)
        return self.replace(table, rows, where, key)

    def _all_groups(self, table: Table) -> int | None:
        return self.transaction_version(table, ALL_GROUPS) if table.numbered_by == "group" else None

    def _pin(self, table: Table) -> DeltaSnapshot:
        if table.name not in self._pinned:
            if table in DERIVED:
                self._pin(PROGRESS)  # progress may lag the table that it describes, but must not be ahead
            found = self.store.delta(table).newest()
            if not found.exists and not table.optional:
                remedy = remedy_for_missing(self.store.uri, (table,))
                raise TableMissingError(f"The store at {self.store.uri} has no table {table.name}: {remedy}.")
            if table is STORE_SETTINGS:
                supported_format(self.store.uri, found.table_property(FORMAT_PROPERTY))
            self._pinned[table.name] = found
        return self._pinned[table.name]


def remedy_for_missing(uri: str, tables: Sequence[Table]) -> str:
    """Return advice that names the command that creates the missing tables."""
    if all(table in (*DERIVED, PROGRESS) for table in tables):
        return f"run `commitlake dispatch --store {uri}` to rebuild derived tables from the log"
    return (
        f"run `commitlake validate --store {uri}`, which creates tables added by newer releases and explains how to "
        "recover deleted ones"
    )


def _may_have_later(file: ListedFile, append_seq: int) -> bool:
    """Return whether a data file may contain rows appended after `append_seq`, judging by its min/max statistics."""
    greatest = json.loads(file.stats or "{}").get("maxValues", {}).get("append_seq")
    return greatest is None or greatest > append_seq


def _with_all_columns(table: Table, rows: DataFrame) -> DataFrame:
    """Add, as nulls, the columns introduced after the table was created."""
    missing = {
        field.name: F.lit(None).cast(field.dataType)
        for field in table.columns
        if field.name not in rows.columns
    }
    return rows.withColumns(missing) if missing else rows


def app_id(table: Table, key: str = "") -> str:
    """Return the Delta `txnAppId` used for writes to a table, or to the rows of consumer group `key` in it."""
    assert table.numbered_by == ("group" if key else "table"), (
        f"{table.name} is numbered by {table.numbered_by}"
    )
    return f"{table.name}:{key}" if key else table.name
