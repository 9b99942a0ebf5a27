"""Read a Delta table's transaction log: its versions and commits.

Delta's Python package cannot pin a version together with its transaction versions, so this module uses Delta's JVM classes.
"""

import os
import re
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_commits import (
    AddedRows,
    CommitInfo,
    DeltaCommit,
    checkpoint_file,
    commit_file,
)
from commitlake.pipelines.engine.spark_internals.delta_log_stores import FILE_LOG_STORES, log_store_class
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import (
    hadoop_path,
    is_not_found,
    length_of,
    path_on_disk,
    read_bytes,
)
from commitlake.pipelines.engine.spark_internals.jvm import java_causes, java_session, jvm, per_application
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.times import format_time, system_time_ms
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of

# Most tables whose latest snapshot is kept, which is enough for about ten stores.
SNAPSHOTS_KEPT = 300

# The table property with the seconds of history that the table keeps, if the store's setting has replaced the default.
HISTORY_PROPERTY = "commitlake.historySeconds"

# Hadoop's description of a file in a Delta log.
_LISTED_FILE = re.compile(
    r"/_delta_log/(0[^/;]+); isDirectory=false; length=(\d+);.*? modification_time=(\d+)"
)

# LogStore class by URI scheme. It is an application setting, so it is the same for all tables.
_log_stores: dict[str, str] = {}


@per_application
def _latest_snapshots() -> dict[str, DeltaSnapshot]:
    """The snapshot last seen of each table path, least recently replaced first."""
    return {}


class LogFile(NamedTuple):
    size_bytes: int
    modified_ms: int


class TableLog:
    """The transaction log of one table. With `as_of_ms`, `newest` returns the version at that time."""

    def __init__(self, spark: SparkSession, path: str, as_of_ms: int | None = None) -> None:
        self.spark = spark
        self._as_of_ms = as_of_ms
        self.java = jvm(spark)
        self.path = path

    @cached_property
    def delta_log(self) -> Any:
        return self.java.org.apache.spark.sql.delta.DeltaLog.forTable(java_session(self.spark), self.path)

    def update(self) -> DeltaSnapshot:
        """List `_delta_log` from the last known checkpoint on, and return the latest snapshot."""
        # Opening a table lists its log. Given this time, Delta does not list it a second time.
        called_ms = self.java.scala.Some(system_time_ms())
        return self._kept(self.delta_log.update(False, called_ms, self.java.scala.Option.empty()))

    def newest(self) -> DeltaSnapshot:
        """Return the latest snapshot, from a cache if that is current. Delta's coordinated commits are unsupported."""
        if self._as_of_ms is not None:
            return self._snapshot_at(self._as_of_ms)
        if scheme_of(self.path) in S3_SCHEMES:  # one LIST request, instead of four for the checks below
            return self.update()
        if (kept := self._kept_if_newest()) is not None:
            return kept
        known = self._kept(self.delta_log.unsafeVolatileSnapshot())
        return known if self._is_newest(known) and not self._has_new_checkpoint(known) else self.update()

    def _has_new_checkpoint(self, known: DeltaSnapshot) -> bool:
        """Return whether a version has a checkpoint that its snapshot does not use.

        Delta adopts a checkpoint only from a listing. Without one, it replays every commit that this process has made.
        """
        return self._has_file(checkpoint_file(known.version)) and known.checkpoint_version < known.version

    def _kept_if_newest(self) -> DeltaSnapshot | None:
        kept = _latest_snapshots().get(self.path)
        return kept if kept is not None and self._is_newest(kept) else None

    def _kept(self, java_snapshot: Any) -> DeltaSnapshot:
        """Wrap Delta's latest snapshot, reusing the facts that were read from it or from its predecessor."""
        latest = _latest_snapshots()
        earlier = latest.get(self.path)
        if earlier is not None and earlier.java.equals(java_snapshot):
            return earlier
        snapshot = DeltaSnapshot(self, java_snapshot, None if earlier is None else earlier.known_state)
        latest.pop(self.path, None)
        latest[self.path] = snapshot
        for path in list(latest)[:-SNAPSHOTS_KEPT]:
            latest.pop(path, None)
        return snapshot

    def _is_newest(self, known: DeltaSnapshot) -> bool:
        """Return whether a cached snapshot is current: no later commit exists, and the table was not recreated.

        Another process may also have written later checkpoints, and deleted the one from which it is read.
        """
        if not known.exists:
            return self.local_log is not None and not os.path.exists(self.local_log)
        return (
            self.commits_are_files
            and self.modified_ms(commit_file(known.version + 1)) is None
            and self.modified_ms(commit_file(known.version)) == known.last_commit_written_ms
            and self._has_file(commit_file(max(known.checkpoint_version, 0)))
        )

    def has_commit_of(self, snapshot: DeltaSnapshot) -> bool:
        """Return whether the commit file that created a snapshot still exists, and has not been written anew."""
        modified_ms = self.modified_ms(commit_file(snapshot.version))
        # An object store may list times in milliseconds, but report a single object's in seconds.
        return modified_ms is not None and modified_ms // 1000 == snapshot.last_commit_written_ms // 1000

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
        return hadoop_path(self.spark, f"{self.path}/_delta_log")

    @cached_property
    def local_log(self) -> str | None:
        """The path of `_delta_log` if it is on a local disk, where Python can check its files without calling the JVM."""
        path = path_on_disk(self.spark, self.path)
        return None if path is None else f"{path}/_delta_log"

    def _file(self, name: str) -> Any:
        return self.java.org.apache.hadoop.fs.Path(self._log_directory[0], name)

    def _has_file(self, name: str) -> bool:
        if self.local_log is not None:
            return os.path.isfile(f"{self.local_log}/{name}")
        # Unlike exists(), this does not also look for a directory, which costs a second request on S3.
        return bool(self._log_directory[1].isFile(self._file(name)))

    def modified_ms(self, name: str) -> int | None:
        """Return a log file's modification time in epoch milliseconds, or None if it does not exist."""
        if self.local_log is not None:
            with suppress(FileNotFoundError, NotADirectoryError):
                return os.stat(f"{self.local_log}/{name}").st_mtime_ns // 1_000_000
            return None
        try:
            return int(self._log_directory[1].getFileStatus(self._file(name)).getModificationTime())
        except Py4JJavaError as failure:
            if is_not_found(failure):
                return None
            raise

    def _snapshot_at(self, timestamp_ms: int) -> DeltaSnapshot:
        """Return the version at a time, or the empty version 0 if the table was created later."""
        newest = self.update()
        if not newest.exists:
            return newest
        commit = self._commit_at(timestamp_ms)
        if (seconds := newest.table_property(HISTORY_PROPERTY)) is not None:
            # The data files of a version are deleted before its commit, once it has been replaced for this long.
            oldest_ms = system_time_ms() - int(seconds) * 1_000
            is_replaced = commit.version() < newest.version
            is_deleted = commit.version() > 0 and commit.timestamp() > timestamp_ms
            if is_deleted or (
                is_replaced and (self.modified_ms(commit_file(commit.version() + 1)) or 0) <= oldest_ms
            ):
                raise history_expired(
                    self.path, timestamp_ms, max(oldest_ms, commit.timestamp()), is_short=True
                )
        if commit.version() > 0 and commit.timestamp() > timestamp_ms:
            raise history_expired(self.path, timestamp_ms, commit.timestamp())
        return self._load(commit.version())

    def at_version(self, version: int) -> DeltaSnapshot | None:
        """Return a past version, or None if Delta can no longer reconstruct it."""
        try:
            return self._load(version)
        except Exception as failure:
            if not any(True for _ in java_causes(failure)):
                raise
            return None

    def _load(self, version: int) -> DeltaSnapshot:
        none = self.java.scala.Option.empty()
        return DeltaSnapshot(self, self.delta_log.getSnapshotAt(version, none, none, False))

    def first_commit_ms(self) -> int:
        """Return the commit time of the oldest readable version in epoch milliseconds."""
        if self.update().table_property("delta.enableInCommitTimestamps") is None:
            version = self.delta_log.history().getEarliestRecreatableCommit()
            if (modified_ms := self.modified_ms(commit_file(version))) is not None:
                return modified_ms  # a search by time would list every commit
        return int(self._commit_at(0).timestamp())

    def _commit_at(self, timestamp_ms: int) -> Any:
        none, timestamp = self.java.scala.Option.empty(), self.java.java.sql.Timestamp(timestamp_ms)
        history = self.delta_log.history()
        if self.local_log is not None:
            # Delta would search each thousand commits in a task, and each would read the whole directory.
            history = self.java.org.apache.spark.sql.delta.DeltaHistoryManager(self.delta_log, 10**9)
        # The flags are canReturnLastCommit, mustBeRecreatable and canReturnEarliestCommit.
        return history.getActiveCommitAtTime(timestamp, none, True, True, True)

    def commits_since(self, version: int) -> Iterator[CommitInfo]:
        """Yield every commit after `version`, oldest first."""
        if not self.commits_are_files:
            self.complete(version)
        while (commit := self.commit(version := version + 1)) is not None:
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
        while (commit := self.commit(version)) is not None:
            if commit.transaction_version(app_id) == number:
                return commit.info
            version -= 1
        return None

    def added_rows(self, version: int, column: str | None = None) -> AddedRows | None:
        """Return how many rows a commit added and their range of `column`. None without its log file or statistics."""
        commit = self.commit(version)
        return None if commit is None else commit.added_rows(column)

    def commit_id(self, version: int) -> str | None:
        """Return a commit's txnId: "" if its writer set none, None if its file does not exist."""
        commit = self.commit(version)
        return None if commit is None else commit.id

    def commit(self, version: int) -> DeltaCommit | None:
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

    def file_names(self) -> list[str]:
        """List the `_delta_log` files of all versions, in no order. A busy table has too many for a JVM call each."""
        if self.local_log is not None:
            return [name for name in os.listdir(self.local_log) if name.startswith("0")]
        return list(self.list_files())

    def list_files(self) -> dict[str, LogFile]:
        """List the `_delta_log` files of all versions, and on a local disk also Hadoop's checksums and temporary files."""
        files = {}
        if self.local_log is not None:
            with os.scandir(self.local_log) as entries:
                for entry in (each for each in entries if each.name.lstrip(".").startswith("0")):
                    with suppress(FileNotFoundError):
                        status = entry.stat()
                        files[entry.name] = LogFile(status.st_size, status.st_mtime_ns // 1_000_000)
            return files
        listed = self.delta_log.store().listFrom(
            self._file(f"{0:020d}."), self.delta_log.newDeltaHadoopConf()
        )
        batches = listed.grouped(1_000)
        while batches.hasNext():
            for name, size, modified in _LISTED_FILE.findall(batches.next().mkString("\n")):
                files[name] = LogFile(int(size), int(modified))
        return files

    def listed_commit(self, version: int, size_bytes: int) -> DeltaCommit | None:
        """Like `commit`, for a file whose size is known. That saves the JVM's calls, or a request on S3."""
        name = commit_file(version)
        try:
            if self.local_log is not None:
                return DeltaCommit.parse(version, Path(self.local_log, name).read_text(encoding="utf-8"))
            content = read_bytes(self.spark, f"{self.path}/_delta_log/{name}", size_bytes)
        except OSError:
            return self.commit(version)  # which tells a missing file from a failure
        return DeltaCommit.parse(version, content.decode())

    def log_files(self, snapshot: DeltaSnapshot, since: int) -> list[tuple[str, int]]:
        """List the `_delta_log` files of a snapshot as (name, size in bytes): checkpoint, later commits and `.crc` file.

        Earlier commits back to version `since` are included if they still exist, unless the table's history is being
        cut, which could delete them at any moment.
        """
        since = snapshot.version if HISTORY_PROPERTY in snapshot.properties else since
        directory, files = self._log_directory
        # A cached snapshot does not know a later checkpoint of its version, which may have replaced its commit files.
        listed = self.update()
        checkpoint, found = (listed if listed.identity == snapshot.identity else snapshot).checkpoint()
        for version in range(self._oldest_commit(since, checkpoint), snapshot.version + 1):
            path = self.java.org.apache.hadoop.fs.Path(directory, commit_file(version))
            if version > checkpoint or files.exists(path):
                found.append((commit_file(version), int(files.getFileStatus(path).getLen())))
        if (
            size_bytes := length_of(self.spark, f"{self.path}/_delta_log/{snapshot.version:020d}.crc")
        ) is not None:
            found.append((f"{snapshot.version:020d}.crc", size_bytes))
        return found

    def _oldest_commit(self, since: int, checkpoint: int) -> int:
        """Return the first version from `since` on whose commit still exists, and at most that of the checkpoint."""
        versions = range(min(since, max(checkpoint, 0)), max(checkpoint, 0))
        if not versions or self._has_file(commit_file(versions.start)):
            return versions.start
        return versions.start + bisect_left(
            versions, True, key=lambda each: self._has_file(commit_file(each))
        )


def history_expired(path: str, timestamp_ms: int, oldest_ms: int, is_short: bool = False) -> BadInput:
    """Build the error for a time-travel read before the oldest retained version. `is_short` names the store's setting."""
    remedy = (
        " That start moves with the clock. To keep more from now on, set historyReservedTime to more hours."
        if is_short
        else ""
    )
    return BadInput(
        f"{path} cannot be read as of {format_time(timestamp_ms)}, because its history starts at {format_time(oldest_ms)}. "
        f"Choose a later time.{remedy}",
        code="AS_OF_TOO_EARLY",
    )


def forget_logs(spark: SparkSession) -> None:
    """Clear the cached snapshots, after log files were changed other than by a commit."""
    jvm(spark).org.apache.spark.sql.delta.DeltaLog.clearCache()
    _latest_snapshots().clear()


def has_commit(spark: SparkSession, path: str, version: int) -> bool:
    """Return whether the table at `path` has the commit file of `version`."""
    return TableLog(spark, path)._has_file(commit_file(version))


def is_delta_table(spark: SparkSession, path: str) -> bool:
    """Return whether a directory holds a Delta table with at least one commit. Raises BadInput for an invalid path."""
    table = TableLog(spark, path)
    if scheme_of(path) not in S3_SCHEMES and (kept := table._kept_if_newest()) is not None:
        return kept.exists
    hadoop_path(spark, path)
    # isDeltaTable keeps other local paths, such as plain files, away from DeltaLog. On S3 it would only add requests.
    may_be_table = scheme_of(path) in S3_SCHEMES or jvm(spark).io.delta.tables.DeltaTable.isDeltaTable(
        java_session(spark), path
    )
    return bool(may_be_table) and table.newest().exists
