"""Read a Delta table's metadata: versions, transaction versions, file lists and commits.

Delta stores the latest `txnVersion` of each `txnAppId` in every snapshot, and rejects a write whose version is already
taken. Its Python package cannot read these values, so this module reads them from the JVM.
"""

import json
import time
from collections.abc import Iterator
from functools import cached_property
from itertools import takewhile
from typing import Any
from urllib.parse import unquote

from py4j.protocol import Py4JJavaError
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.delta_commits import AddedRows, CommitInfo, DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import (
    FILE_COLUMNS,
    ListedFile,
    as_arrow,
    column_maximum,
    directly_readable,
)
from commitlake.pipelines.engine.spark_internals.delta_log_stores import FILE_LOG_STORES, log_store_class
from commitlake.pipelines.engine.spark_internals.files import hadoop_path, is_not_found, read_bytes
from commitlake.pipelines.engine.spark_internals.jvm import java_causes, java_session, jvm
from commitlake.pipelines.engine.spark_internals.lost_rows import LostRows, loses_rows
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of

# Scan options that override a session configured to skip unreadable files.
STRICT_READ = {"ignoreMissingFiles": "false", "ignoreCorruptFiles": "false"}

_COLUMN_MAPPING = "delta.columnMapping.mode"

# Maximum number of data files to list from a `.crc` file. Larger tables are listed by a query.
FILES_LISTED = 500

# LogStore class by URI scheme. It is an application setting, so it is the same for all tables.
_log_stores: dict[str, str] = {}

# By table path, the identity of the last version whose checksum file was verified against its commit.
_verified: dict[str, tuple[str, int, int]] = {}


class TableLog:
    """The transaction log of one table. With `as_of_ms`, `newest` returns the version at that time."""

    def __init__(self, spark: SparkSession, path: str, as_of_ms: int | None = None) -> None:
        self._spark = spark
        self._as_of_ms = as_of_ms
        self.java = jvm(spark)
        self.path = path

    @cached_property
    def delta_log(self) -> Any:
        return self.java.org.apache.spark.sql.delta.DeltaLog.forTable(java_session(self._spark), self.path)

    def update(self) -> "DeltaSnapshot":
        """List `_delta_log` and return the latest snapshot. On a local disk that takes 85 ms per thousand commits."""
        # Opening a table lists its log. Given this time, Delta does not list it a second time.
        called_ms = self.java.scala.Some(time.time_ns() // 1_000_000)
        return DeltaSnapshot(self, self.delta_log.update(False, called_ms, self.java.scala.Option.empty()))

    def newest(self) -> "DeltaSnapshot":
        """Return the latest snapshot, from Delta's cache if that is current. Delta's coordinated commits are unsupported."""
        if self._as_of_ms is not None:
            return self._snapshot_at(self._as_of_ms)
        if scheme_of(self.path) in S3_SCHEMES:  # one LIST request, instead of four for the checks below
            return self.update()
        known = DeltaSnapshot(self, self.delta_log.unsafeVolatileSnapshot())
        return known if self._is_newest(known) else self.update()

    def _is_newest(self, known: "DeltaSnapshot") -> bool:
        """Return whether a cached snapshot is current: no later commit exists, and the table was not recreated."""
        if not self.commits_are_files or self._has_file(commit_file(known.version + 1)):
            return False
        last, files = self._file(commit_file(known.version)), self._log_directory[1]
        return (
            bool(files.exists(last))
            and files.getFileStatus(last).getModificationTime() == known.last_commit_written_ms
        )

    @property
    def commits_are_files(self) -> bool:
        """Whether a commit's log file always exists once the commit succeeds. The DynamoDB LogStore may write it later."""
        scheme = self.path.partition("/")[0]
        if scheme not in _log_stores:
            _log_stores[scheme] = log_store_class(self.delta_log.store(), self._log_directory[0])
        return _log_stores[scheme] in FILE_LOG_STORES

    @cached_property
    def _log_directory(self) -> tuple[Any, Any]:
        """The Hadoop Path of `_delta_log` and its FileSystem."""
        return hadoop_path(self._spark, f"{self.path}/_delta_log")

    def _file(self, name: str) -> Any:
        return self.java.org.apache.hadoop.fs.Path(self._log_directory[0], name)

    def _has_file(self, name: str) -> bool:
        # Unlike exists(), this does not also look for a directory, which costs a second request on S3.
        return bool(self._log_directory[1].isFile(self._file(name)))

    def _snapshot_at(self, timestamp_ms: int) -> "DeltaSnapshot":
        """Return the version at a time, or the empty version 0 if the table was created later."""
        newest = self.update()
        if not newest.exists:
            return newest
        commit = self._commit_at(timestamp_ms)
        if commit.version() > 0 and commit.timestamp() > timestamp_ms:
            raise history_expired(self.path, timestamp_ms, commit.timestamp())
        return self._load(commit.version())

    def at_version(self, version: int) -> "DeltaSnapshot | None":
        """Return a past version, or None if Delta can no longer reconstruct it."""
        try:
            return self._load(version)
        except Exception as failure:
            if not any(True for _ in java_causes(failure)):
                raise
            return None

    def _load(self, version: int) -> "DeltaSnapshot":
        none = self.java.scala.Option.empty()
        # Releases after Delta 4.0 have a fourth parameter.
        more = (False,) if "getSnapshotAt$default$4" in dir(self.delta_log) else ()
        return DeltaSnapshot(self, self.delta_log.getSnapshotAt(version, none, none, *more))

    def first_commit_ms(self) -> int:
        """Return the commit time of the oldest readable version in epoch milliseconds."""
        return int(self._commit_at(0).timestamp())

    def _commit_at(self, timestamp_ms: int) -> Any:
        none, timestamp = self.java.scala.Option.empty(), self.java.java.sql.Timestamp(timestamp_ms)
        # The flags are canReturnLastCommit, mustBeRecreatable and canReturnEarliestCommit.
        return self.delta_log.history().getActiveCommitAtTime(timestamp, none, True, True, True)

    def commits_since(self, version: int) -> Iterator[CommitInfo]:
        """Yield every commit after `version`, oldest first."""
        if not self.commits_are_files:
            self.complete(version)
        while (commit := self._commit(version := version + 1)) is not None:
            yield commit.info

    def has_lost_commit(self, version: int) -> bool:
        """Return whether commit `version + 1` was lost: its log file is missing, but its `.crc` file exists."""
        return self._has_file(f"{version + 1:020d}.crc") and not self._has_file(commit_file(version + 1))

    def complete(self, version: int) -> None:
        """Make an external LogStore, such as DynamoDB's, finish a crashed writer's commits. Listing the log does that."""
        self.delta_log.store().listFrom(
            self._file(commit_file(version + 1)), self.delta_log.newDeltaHadoopConf()
        )

    def commit_numbered(self, app_id: str, number: int, version: int) -> CommitInfo | None:
        """Find the commit, at or before `version`, that set `app_id`'s txnVersion to `number`. None if it has expired."""
        while (commit := self._commit(version)) is not None:
            if commit.transaction_version(app_id) == number:
                return commit.info
            version -= 1
        return None

    def added_rows(self, version: int, column: str | None = None) -> AddedRows | None:
        """Return how many rows a commit added and their range of `column`. None without its log file or statistics."""
        commit = self._commit(version)
        return None if commit is None else commit.added_rows(column)

    def commit_id(self, version: int) -> str | None:
        """Return a commit's txnId: "" if its writer set none, None if its file does not exist."""
        commit = self._commit(version)
        return None if commit is None else commit.id

    def _commit(self, version: int) -> DeltaCommit | None:
        """Read a commit, or return None if its file does not exist."""
        if version < 0:
            return None
        try:
            opened = self._log_directory[1].open(self._file(commit_file(version)))
        except Py4JJavaError as failure:
            if is_not_found(failure):
                return None
            raise
        try:
            return DeltaCommit.parse(
                version, self.java.org.apache.commons.io.IOUtils.toString(opened, "UTF-8")
            )
        finally:
            opened.close()

    def log_files(self, snapshot: "DeltaSnapshot", since: int) -> list[tuple[str, int]]:
        """List the `_delta_log` files of a snapshot as (name, size in bytes): checkpoint, later commits and `.crc` file.

        Earlier commits back to version `since` are included if they still exist.
        """
        directory, files = self._log_directory
        checkpoint, found = snapshot.checkpoint()
        first = min(since, max(checkpoint, 0))
        names = [commit_file(version) for version in range(first, snapshot.version + 1)]
        needed = names[checkpoint + 1 - first :] if checkpoint >= first else names
        for name in (*names, f"{snapshot.version:020d}.crc"):
            path = self.java.org.apache.hadoop.fs.Path(directory, name)
            if name in needed or files.exists(path):
                found.append((name, int(files.getFileStatus(path).getLen())))
        return found


class DeltaSnapshot:
    """One version of a table."""

    def __init__(self, table: TableLog, snapshot: Any) -> None:
        self._table, self._snapshot = table, snapshot

    @property
    def version(self) -> int:
        return int(self._snapshot.version())

    @property
    def exists(self) -> bool:
        """Whether the table has at least one commit."""
        return self.version >= 0

    @property
    def table_id(self) -> str:
        return str(self._snapshot.metadata().id())

    @property
    def is_partitioned(self) -> bool:
        return bool(self._snapshot.metadata().partitionColumns().nonEmpty())

    @property
    def identity(self) -> tuple[str, int, int]:
        """A key for this table version that stays unique even if the table is deleted and recreated at the same path."""
        return (self.table_id, self.version, self.last_commit_written_ms) if self.exists else ("", -1, 0)

    def checkpoint(self) -> tuple[int, list[tuple[str, int]]]:
        """Return the version of the snapshot's checkpoint (-1 if none), and its files' names and sizes in bytes."""
        provider = self._snapshot.logSegment().checkpointProvider()
        files = provider.topLevelFiles()
        listed = [files.apply(index) for index in range(files.size())]
        return int(provider.version()), [
            (str(each.getPath().getName()), int(each.getLen())) for each in listed
        ]

    @property
    def last_commit_written_ms(self) -> int:
        """Modification time of the last commit file in epoch milliseconds."""
        return int(self._snapshot.logSegment().lastCommitFileModificationTimestamp())

    def read(self, spark: SparkSession, pinned: bool = True) -> DataFrame:
        """Return this version's rows. With `pinned=False`, each query reads the table's latest version instead.

        Bypasses DataFrameReader, which lists the whole Delta log for `versionAsOf` and loses the STRICT_READ options.
        """
        java, session = jvm(spark), java_session(spark)
        no_filters, no_catalog = java.PythonUtils.toSeq(java.java.util.List.of()), java.scala.Option.empty()
        base = self._snapshot.deltaLog().createRelation(
            no_filters, java.scala.Some(self._snapshot), no_catalog, pinned
        )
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
        listed = self.listed_files()
        if listed is None:
            return DataFrame(self._snapshot.allFiles().toDF(), spark).select(*FILE_COLUMNS.names)
        return spark.createDataFrame(as_arrow(listed))

    def listed_files(self) -> list[ListedFile] | None:
        """List the data files from Delta's `.crc` file. None if it omits them or has more than FILES_LISTED.

        This avoids the four Spark jobs, about half a second, with which Delta lists a version that it has not read yet.
        """
        return self._listed_files if self.exists else []

    @cached_property
    def _listed_files(self) -> list[ListedFile] | None:
        checksum = self._checksum_file
        if checksum is None or checksum.numFiles() > FILES_LISTED:
            return None
        if self.table_property(_COLUMN_MAPPING) not in (None, "none"):
            return None  # the files use physical column names
        files = self._in_checksum_file("allFiles")
        return None if files is None else directly_readable(files)

    def all_files(self, spark: SparkSession) -> list[ListedFile]:
        """List this version's data files on the driver (a few hundred bytes each), with a Spark query if necessary."""
        listed = self.listed_files()
        if listed is not None:
            return listed
        rows = self.files(spark).select("path", "partitionValues", "size", "stats").collect()
        return [ListedFile(unquote(row.path), row.partitionValues, row["size"], row.stats) for row in rows]

    def greatest(self, column: str) -> int | None:
        """Return a numeric column's maximum from file statistics: -1 if the table is empty, None if unknown."""
        files = self.listed_files()
        return None if files is None else column_maximum(files, column)

    @property
    def file_count(self) -> int:
        """The number of data files. Runs a query if there is no checksum file."""
        checksum = self._checksum_file
        return int(self._snapshot.numOfFiles() if checksum is None else checksum.numFiles())

    @property
    def is_empty(self) -> bool:
        """Whether the table is known to have no data files, without a query. False if the `.crc` file is missing."""
        checksum = self._checksum_file
        return not self.exists or (checksum is not None and checksum.numFiles() == 0)

    def transaction_version(self, app_id: str) -> int:
        """Return the latest transaction version of `app_id`, or -1 if it has none."""
        known = self._known_numbers if self.exists else {}
        if known is not None:
            return known.get(app_id, -1)
        stored = self._snapshot.transactions().get(app_id)
        return int(stored.get()) if stored.isDefined() else -1

    def has_other_changes(self, app_id: str, since: int) -> bool:
        """Return whether a writer other than `app_id` changed rows after version `since`, as RESTORE or UPDATE do."""
        return any(
            commit.changes_rows and commit.transaction_version(app_id) is None
            for commit in self._commits_after(since)
        )

    def lost_rows(self, app_id: str, column: str) -> LostRows | None:
        """Detect rows that another tool removed, by RESTORE or DELETE for example, since `app_id` last committed.

        The per-partition maximum of `column`, which must have statistics, shows whether the latest rows remain.
        """
        external = [
            *takewhile(lambda commit: commit.transaction_version(app_id) is None, self._commits_after(-1))
        ][::-1]
        first = next((commit for commit in external if commit.changes_rows), None)
        if first is None or not loses_rows(
            [action for commit in external for action in commit.actions], column
        ):
            return None
        return LostRows(first.version, first.info.operation or "commit")

    def _commits_after(self, since: int) -> Iterator[DeltaCommit]:
        """Yield the commits after version `since`, newest first, stopping at one that Delta's log cleanup has deleted."""
        for version in range(self.version, since, -1):
            commit = self._last_commit if version == self.version else self._table._commit(version)
            if commit is None:
                return
            yield commit

    def table_property(self, name: str) -> str | None:
        """Return a table property, or None if it is not set."""
        found = self._snapshot.metadata().configuration().get(name)
        return str(found.get()) if found.isDefined() else None

    def load_state(self) -> None:
        """Replay the Delta log now, as the next commit must. Delta caches the result, so this can run in advance."""
        self._snapshot.transactions()

    def write_checkpoint(self) -> None:
        """Checkpoint this version without Delta's cleanup of old commits, which other sessions may still need.

        Delta raises an error if the log does not match the version's checksum file.
        """
        self._table.delta_log.writeCheckpointFiles(self._snapshot, self._table.java.scala.Option.empty())

    @cached_property
    def _known_numbers(self) -> dict[str, int] | None:
        """The latest txnVersion of each txnAppId, from the `.crc` file. None if not listed there, as with over 100 ids."""
        numbered = self._in_checksum_file("setTransactions")
        return None if numbered is None else {each["appId"]: each["version"] for each in numbered}

    @cached_property
    def _checksum_file(self) -> Any:
        """The version's checksum file, or None if it is missing or its txnId belongs to another commit.

        A stale one can remain after a commit file is deleted or restored, because Delta neither overwrites nor checks it.
        """
        checksum = self._snapshot.checksumOpt()
        if not checksum.isDefined():
            return None
        if _verified.get(self._table.path) != self.identity:
            written_for, commit = checksum.get().txnId(), self._last_commit
            if commit is None or not written_for.isDefined() or written_for.get() != commit.id:
                return None
            _verified[self._table.path] = self.identity
        return checksum.get()

    @cached_property
    def _last_commit(self) -> DeltaCommit | None:
        if scheme_of(self._table.path) in S3_SCHEMES:
            # The listing has the file's size, which saves a HEAD request.
            listed = self._snapshot.logSegment().deltas().lastOption()
            if listed.isDefined() and (path := listed.get().getPath()).getName() == commit_file(self.version):
                content = read_bytes(self._table._spark, path.toString(), listed.get().getLen())
                return DeltaCommit.parse(self.version, content.decode())
        return self._table._commit(self.version)

    def _in_checksum_file(self, field: str) -> list[dict[str, Any]] | None:
        """Return a list field of the checksum file, or None if the field or the file is missing.

        The list is transferred as JSON in one call, because each py4j call takes about 0.3 ms.
        """
        checksum = self._checksum_file
        found = None if checksum is None else getattr(checksum, field)()
        if found is None or not found.isDefined():
            return None
        mapper = self._table.java.org.apache.spark.sql.delta.util.JsonUtils.mapper()
        listed: list[dict[str, Any]] = json.loads(mapper.writeValueAsString(found.get()))
        return listed


def history_expired(path: str, timestamp_ms: int, oldest_ms: int) -> BadInput:
    """Build the error for a time-travel read before the oldest retained version."""
    return BadInput(
        f"{path} cannot be read as of {timestamp_ms}: its oldest retained version is from {oldest_ms} (epoch "
        "milliseconds). Choose a later time.",
        code="AS_OF_TOO_EARLY",
    )


def commit_file(version: int) -> str:
    return f"{version:020d}.json"


def has_commit(spark: SparkSession, path: str, version: int) -> bool:
    """Return whether the table at `path` has the commit file of `version`."""
    return TableLog(spark, path)._has_file(commit_file(version))


def is_delta_table(spark: SparkSession, path: str) -> bool:
    """Return whether a directory holds a Delta table with at least one commit. Raises BadInput for an invalid path."""
    hadoop_path(spark, path)
    # isDeltaTable keeps other local paths, such as plain files, away from DeltaLog. On S3 it would only add requests.
    may_be_table = scheme_of(path) in S3_SCHEMES or jvm(spark).io.delta.tables.DeltaTable.isDeltaTable(
        java_session(spark), path
    )
    return bool(may_be_table) and TableLog(spark, path).newest().exists
