"""One version of a Delta table: its metadata, transaction versions, data files and rows.

Delta answers most of these questions by replaying the log in Spark jobs. This module reads the version's checksum file
instead. If that lists no files, as with more than 50, it applies the commits since a version or checkpoint that it knows.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Any, Protocol

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_commits import (
    DeltaCommit,
    checkpoint_file,
    commit_file,
)
from commitlake.pipelines.engine.spark_internals.delta_file_lists import (
    EMPTY_STATE,
    FILE_COLUMNS,
    AddAction,
    TableState,
    as_arrow,
    checkpoint_actions,
    column_maximum,
)
from commitlake.pipelines.engine.spark_internals.files import read_bytes
from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm, per_application_by
from commitlake.pipelines.engine.spark_internals.lost_rows import LostRows, loses_rows
from commitlake.pipelines.flushing import hadoop_checksum
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of

# Scan options that override a session configured to skip unreadable files.
STRICT_READ = {"ignoreMissingFiles": "false", "ignoreCorruptFiles": "false"}
TRANSACTION_RETENTION = "delta.setTransactionRetentionDuration"

# Most data files to hold on the driver, at a few kilobytes each. Larger tables are listed by a query.
FILES_LISTED = 20_000
# Largest checkpoint to read on the driver. It also lists the files removed in the last week.
CHECKPOINT_BYTES = 8 * 1024**2
# Largest commit file on S3 to keep in memory.
CACHED_COMMIT_BYTES = 64 * 1024

# A version whose state is known: its number, its commit's id and that state.
KnownState = tuple[int, str, TableState]


class CommitFiles(Protocol):
    """The members of `TableLog` that a snapshot needs, declared as a protocol to avoid a circular import."""

    spark: SparkSession
    path: str

    @property
    def local_log(self) -> str | None: ...

    def commit(self, version: int) -> DeltaCommit | None: ...


class DeltaSnapshot:
    """One version of a table. Each fact is read once.

    Attributes:
        java: Delta's Snapshot object.
        known_state: The latest state that has been computed for this version or an earlier one.
    """

    def __init__(self, table: CommitFiles, java: Any, known_state: KnownState | None = None) -> None:
        self._table, self.java, self.known_state = table, java, known_state
        self.path, self.version = table.path, int(java.version())

    @property
    def exists(self) -> bool:
        """Whether the table has at least one commit."""
        return self.version >= 0

    @cached_property
    def metadata(self) -> Mapping[str, Any]:
        """The `metaData` action. For a table that does not exist, it has only a new id and defaults."""
        return dict(json.loads(self.java.metadata().json())["metaData"])

    @cached_property
    def schema(self) -> StructType:
        """The table's schema. Unlike that of its rows, it includes Delta's own field metadata."""
        return StructType.fromJson(json.loads(self.metadata["schemaString"]))

    @property
    def table_id(self) -> str:
        return str(self.metadata["id"])

    @property
    def is_partitioned(self) -> bool:
        return bool(self.metadata["partitionColumns"])

    @property
    def has_column_mapping(self) -> bool:
        """Whether data files, partition values and statistics use physical column names."""
        return self.table_property("delta.columnMapping.mode") not in (None, "none")

    @property
    def properties(self) -> Mapping[str, str]:
        found: Mapping[str, str] = self.metadata["configuration"]
        return found

    @cached_property
    def protocol(self) -> Mapping[str, Any]:
        """The `protocol` action."""
        return dict(json.loads(self.java.protocol().json())["protocol"])

    def table_property(self, name: str) -> str | None:
        """Return a table property, or None if it is not set."""
        return self.properties.get(name)

    @property
    def removed_file_retention_ms(self) -> int:
        """The value of `delta.deletedFileRetentionDuration`, or its default."""
        delta = jvm(self._table.spark).org.apache.spark.sql.delta
        return int(delta.DeltaLog.tombstoneRetentionMillis(self.java.metadata()))

    @property
    def identity(self) -> tuple[str, int, int]:
        """A key for this table version that stays unique even if the table is deleted and recreated at the same path."""
        return (self.table_id, self.version, self.last_commit_written_ms) if self.exists else ("", -1, 0)

    @cached_property
    def checkpoint_version(self) -> int:
        """The version of the checkpoint from which this snapshot is read, or -1."""
        return int(self.java.logSegment().checkpointProvider().version())

    @property
    def commits_since_checkpoint(self) -> int:
        return self.version - max(self.checkpoint_version, 0)

    def checkpoint(self) -> tuple[int, list[tuple[str, int]]]:
        """Return the version of the snapshot's checkpoint (-1 if none), and its files' names and sizes in bytes."""
        provider = self.java.logSegment().checkpointProvider()
        files = provider.topLevelFiles()
        listed = [files.apply(index) for index in range(files.size())]
        return int(provider.version()), [
            (str(each.getPath().getName()), int(each.getLen())) for each in listed
        ]

    @cached_property
    def last_commit_written_ms(self) -> int:
        """Modification time of the last commit file in epoch milliseconds."""
        return int(self.java.logSegment().lastCommitFileModificationTimestamp())

    @cached_property
    def empty_commit(self) -> str | None:
        """The name of an empty commit file since the checkpoint, which Delta reads as no change. None if there is none.

        Other storage than a local disk never completes one, so only the last commit is checked there.
        """
        listed = self.java.logSegment().deltas()
        if not (count := int(listed.size())):
            return None
        if (directory := self._table.local_log) is None:
            return None if listed.last().getLen() else commit_file(self.version)
        for name in map(commit_file, range(self.version, self.version - count, -1)):
            with suppress(FileNotFoundError):
                if not os.stat(f"{directory}/{name}").st_size:
                    return name
        return None

    def read(self, spark: SparkSession, pinned: bool = True) -> DataFrame:
        """Return this version's rows. With `pinned=False`, each query reads the table's latest version instead.

        Bypasses DataFrameReader, which lists the whole Delta log for `versionAsOf` and loses the STRICT_READ options.
        """
        java, session = jvm(spark), java_session(spark)
        no_filters, no_catalog = java.PythonUtils.toSeq(java.java.util.List.of()), java.scala.Option.empty()
        base = self.java.deltaLog().createRelation(no_filters, java.scala.Some(self.java), no_catalog, pinned)
        layout = (
            base.location(),
            base.partitionSchema(),
            base.dataSchema(),
            base.bucketSpec(),
            base.fileFormat(),
        )
        relation = base.copy(*layout, java.PythonUtils.toScalaMap(STRICT_READ), session)
        return DataFrame(session.baseRelationToDataFrame(relation), spark)

    def files(self, spark: SparkSession) -> DataFrame:
        """Return a DataFrame with one row per data file: `path`, `partitionValues`, `size` and `stats` (JSON)."""
        if self._files is None:
            return DataFrame(self.java.allFiles().toDF(), spark).select(*FILE_COLUMNS.names)
        return spark.createDataFrame(as_arrow(self._files))

    @cached_property
    def listed_files(self) -> list[AddAction] | None:
        """The data files, if they are known without a Spark query and can all be read as plain Parquet."""
        is_plain = not self.has_column_mapping and all(file.is_plain for file in self._files or ())
        return self._files if is_plain else None

    def all_files(self) -> list[AddAction]:
        """List the data files on the driver, with a Spark query if necessary."""
        if self._files is not None:
            return self._files
        return parsed_files(self._table.spark, self.java.allFiles().collectAsList())

    def removed_files(self) -> list[AddAction]:
        """List the files that commits removed within the table's retention. Their fields have `deletionTimestamp`."""
        return parsed_files(self._table.spark, self.java.tombstones().collectAsList())

    def greatest(self, column: str) -> int | None:
        """Return a numeric column's maximum from file statistics: -1 if the table is empty, None if unknown."""
        return None if self.listed_files is None else column_maximum(self.listed_files, column)

    @property
    def file_count(self) -> int:
        """The number of data files. Runs a query if there is no checksum file."""
        return int(self._checksum["numFiles"] if self._checksum else self._queried_state.numOfFiles())

    @property
    def size_bytes(self) -> int | None:
        """The size of the data files, without a query. None if the `.crc` file is missing."""
        return int(self._checksum["tableSizeBytes"]) if self._checksum else None

    @property
    def is_empty(self) -> bool:
        """Whether the table is known to have no data files, without a query. False if the `.crc` file is missing."""
        return not self.exists or self._checksum.get("numFiles") == 0

    @property
    def has_stale_checksum(self) -> bool:
        """Whether Delta has read a checksum file that is not known to belong to this version's commit."""
        return self.exists and not self._checksum and bool(self.java.checksumOpt().isDefined())

    def transaction_version(self, app_id: str) -> int:
        """Return the latest transaction version of `app_id`, or -1 if it has none."""
        return self.transaction_versions().get(app_id, -1)

    def transaction_versions(self) -> Mapping[str, int]:
        """Return the latest transaction version of each application, with a Spark query if necessary."""
        return self._transactions

    def has_other_changes(self, app_id: str, since: int) -> bool:
        """Return whether a writer other than `app_id` changed rows after version `since`, as RESTORE or UPDATE do."""
        return any(
            commit.changes_rows and commit.transaction_version(app_id) is None
            for commit in self.commits_after(since)
        )

    def lost_rows(self, app_id: str, column: str) -> LostRows | None:
        """Detect rows that another tool removed, by RESTORE or DELETE for example, since `app_id` last committed.

        The per-partition maximum of `column`, which must have statistics, shows whether the latest rows remain.
        """
        external = [
            *takewhile(lambda commit: commit.transaction_version(app_id) is None, self.commits_after(-1))
        ][::-1]
        first = next((commit for commit in external if commit.changes_rows), None)
        if first is None or not loses_rows(
            [action for commit in external for action in commit.actions], column
        ):
            return None
        return LostRows(first.version, first.info.operation or "commit")

    def commits_after(self, since: int) -> Iterator[DeltaCommit]:
        """Yield the commits after version `since`, newest first, stopping at one that Delta's log cleanup has deleted."""
        for version in range(self.version, since, -1):
            if (commit := self.commit(version)) is None:
                return
            yield commit

    @cached_property
    def last_commit(self) -> DeltaCommit | None:
        """The commit that created this version, or None if its file does not exist."""
        return self._read_commit(self.version)

    def commit(self, version: int) -> DeltaCommit | None:
        """Return the commit that created a version, or None if its file does not exist."""
        return self.last_commit if version == self.version else self._read_commit(version)

    def _read_commit(self, version: int) -> DeltaCommit | None:
        """On S3, use the listing of the commits since the checkpoint, which saves two requests for a known one."""
        if scheme_of(self._table.path) in S3_SCHEMES:
            listed = self.java.logSegment().deltas()
            count = int(listed.size())
            if 0 <= (index := count - 1 - (self.version - version)) < count:
                file = listed.apply(index)
                if (path := str(file.getPath().toString())).endswith(f"/{commit_file(version)}"):
                    size_bytes = int(file.getLen())
                    read = _cached_commit if size_bytes <= CACHED_COMMIT_BYTES else _listed_commit
                    with suppress(OSError):  # it may have been deleted since
                        return read(self._table.spark, path, version, size_bytes, file.getModificationTime())
        return self._table.commit(version)

    def write_checkpoint(self, cleans_up: bool = False) -> None:
        """Checkpoint this version. Delta raises an error if the log does not match the version's checksum file.

        Args:
            cleans_up: Do all that Delta does after a commit that is due for a checkpoint. It then also deletes the commits
                that are past the log's retention, which other sessions may still need, and only logs a failure.
        """
        if self._table.local_log is not None:
            # Delta would keep an empty one, which a power cut can leave.
            earlier = Path(self._table.local_log, checkpoint_file(self.version))
            if earlier.exists() and not earlier.stat().st_size:
                hadoop_checksum(earlier).unlink(missing_ok=True)
                earlier.unlink()
        log, no_catalog = self.java.deltaLog(), jvm(self._table.spark).scala.Option.empty()
        if cleans_up:
            # Delta 4.5 has a third parameter, for tables with another kind of checkpoint.
            more = (no_catalog,) if "checkpoint$default$3" in dir(log) else ()
            log.checkpoint(self.java, no_catalog, *more)
        else:
            log.writeCheckpointFiles(self.java, no_catalog)

    @cached_property
    def _checksum(self) -> Mapping[str, Any]:
        """The version's checksum file. Empty if it is missing or its txnId belongs to another commit.

        A stale one can remain after a commit file is deleted or restored, because Delta neither overwrites nor checks it.
        """
        stored = self.java.checksumOpt()
        if not stored.isDefined() or self.last_commit is None:
            return {}
        checksum = self._local_checksum() or _as_json(self._table.spark, stored.get())
        return checksum if checksum.get("txnId") == self.last_commit.id else {}

    def _local_checksum(self) -> Any:
        """Read the checksum file from a local disk, if possible. A py4j reply of over 8 KB stalls for 40 ms."""
        if self._table.local_log is not None:
            with suppress(OSError, ValueError):
                return json.loads(Path(self._table.local_log, f"{self.version:020d}.crc").read_bytes())
        return None

    @cached_property
    def _files(self) -> list[AddAction] | None:
        if (listed := self._checksum.get("allFiles")) is not None:
            return [AddAction(fields) for fields in listed]
        return None if self._state is None else list(self._state.files.values())

    @cached_property
    def _transactions(self) -> Mapping[str, int]:
        if (listed := self._checksum.get("setTransactions")) is None:
            may_expire = self.table_property(TRANSACTION_RETENTION) is not None
            if not may_expire and self._state is not None:
                return self._state.transactions
            listed = _as_json(self._table.spark, self._queried_state.setTransactions())
        return {each["appId"]: each["version"] for each in listed}

    @property
    def _queried_state(self) -> Any:
        """Delta's state, from a query of the log. The snapshot's own accessors would trust a stale checksum file."""
        return self.java.computedState()

    @cached_property
    def _state(self) -> TableState | None:
        """The state according to the commit files. None unless the checksum file confirms it."""
        if not self.exists:
            return EMPTY_STATE
        if not self._checksum or self._checksum["numFiles"] > FILES_LISTED:
            return None
        try:
            state = self._replayed()
        except pa.ArrowException, OSError, ValueError, KeyError:
            return None  # Delta reports a damaged log in the usual way
        totals = (
            None if state is None else (len(state.files), sum(file.size for file in state.files.values()))
        )
        if state is None or totals != (self._checksum["numFiles"], self._checksum["tableSizeBytes"]):
            return None
        self.known_state = (self.version, self._checksum["txnId"], state)
        return state

    def _replayed(self) -> TableState | None:
        checkpoint, parts = self.checkpoint()
        version, commit_id, state = self.known_state or (-1, "", EMPTY_STATE)
        # The id shows whether the table was replaced since, for example by a backup.
        is_useful = version >= 0 and checkpoint - 1 <= version <= self.version
        if not is_useful or getattr(self.commit(version), "id", None) != commit_id:
            if sum(size for _, size in parts) > CHECKPOINT_BYTES:
                return None
            version, state, directory = checkpoint, EMPTY_STATE, f"{self._table.path}/_delta_log"
            for name, size in parts:
                actions = checkpoint_actions(read_bytes(self._table.spark, f"{directory}/{name}", size))
                if actions is None:
                    return None
                state = state.after([actions])
        commits = [commit.actions for commit in self.commits_after(version)]
        return state.after(reversed(commits)) if len(commits) == self.version - version else None


def _listed_commit(
    spark: SparkSession, path: str, version: int, size_bytes: int, modified_ms: int
) -> DeltaCommit:
    return DeltaCommit.parse(version, read_bytes(spark, path, size_bytes).decode())


_cached_commit = per_application_by(lambda spark, *file: file)(_listed_commit)


def listed_bytes(scan: DataFrame) -> int:
    """Return the size of the files that Spark has found for a scan, without looking at them again."""
    return int(str(scan._jdf.queryExecution().analyzed().stats().sizeInBytes()))


def parsed_files(spark: SparkSession, actions: Any) -> list[AddAction]:
    """Convert a Java or Scala collection of Delta's file actions."""
    return [AddAction(fields) for fields in _as_json(spark, actions)]


def _as_json(spark: SparkSession, value: Any) -> Any:
    """Transfer one of Delta's objects as JSON, because each py4j call takes about 0.3 ms."""
    return json.loads(jvm(spark).org.apache.spark.sql.delta.util.JsonUtils.mapper().writeValueAsString(value))
