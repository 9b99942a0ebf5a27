"""Online, incremental backups. A backup is itself a store.

Each table is pinned to one version. Its immutable data files, latest checkpoint and later commits are then copied. A table
is pinned before the tables it refers to: progress, then derived tables and consumer offsets, then the commit log, then
topics, settings and the ingestion journal. The backup is therefore crash-consistent, and every job can resume from it. A
local store is pinned under its lock, which gives a single point in time.

Data files are copied first, and the Delta logs that refer to them are staged. Neither changes the previous backup, which
`backup_switch` then replaces. That switch drops the files of earlier runs that are no longer needed.

A backup only reads the store, so a store of an earlier format keeps it. The backup gets this release's format.
"""

import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from typing import Any
from urllib.parse import unquote

from commitlake.pipelines.engine.runtime.file_modes import create_top_directory
from commitlake.pipelines.engine.spark_internals.delta_log import has_commit
from commitlake.pipelines.engine.spark_internals.files import (
    copy_file,
    flush_files,
    hadoop_path,
    has_short_checksum,
    length_of,
    read_text,
    write_bytes,
)
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.errors import BadInput, StoreError, with_period
from commitlake.pipelines.reading.streaming.branches import LogBranch, read_branches
from commitlake.pipelines.storage.log.one_row import diverging_record
from commitlake.pipelines.storage.store.backup_switch import (
    BACKUP_FILE,
    SETTINGS_LOG,
    STAGING_DIRECTORY,
    BackupSwitch,
    switch_backup,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.format_raise import is_raised_after, raise_format
from commitlake.pipelines.storage.store.format_version import FORMAT_VERSION
from commitlake.pipelines.storage.store.history import HISTORY_SETTING, kept_seconds
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.old_files import (
    REDACTION_APP_ID,
    data_files,
    delete_files,
    history_before,
)
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables, absolute
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.schemas import (
    COMMITLOG,
    CONSUMER_OFFSETS,
    CUTS,
    DERIVED,
    ERASURES,
    FINISHED_AHEAD,
    IN_FLIGHT,
    KEY_POSITIONS,
    MESSAGE_INDEX,
    OFFSET_HISTORY,
    PROGRESS,
    QUEUE_BOUNDS,
    REJECTED_MESSAGES,
    REMAINDERS,
    SKIPS,
    STORE_SETTINGS,
    TABLES,
    TABLES_BY_NAME,
    Table,
)

# Tables that refer to commit log rows. Pinning them before the log ensures that the backup has those rows. The
# offsets precede `skips` and `offset_history`, without whose rows a message that a group passed would count as consumed.
# `key_positions` precedes the offsets, because an old offset without its rows would repeat all messages up to the front.
REFER_TO_LOG = (
    ERASURES, REMAINDERS, PROGRESS, *DERIVED, KEY_POSITIONS, CONSUMER_OFFSETS, IN_FLIGHT, FINISHED_AHEAD, SKIPS,
    OFFSET_HISTORY, QUEUE_BOUNDS,
)  # fmt: skip
# Copying is I/O-bound, so this does not depend on the number of cores.
COPY_THREADS = 8


@dataclass(frozen=True)
class BackupResult(OperationResult):
    """The outcome of a backup.

    Attributes:
        tables: Tables in the backup.
        files: Files copied by this run.
        bytes: Bytes copied by this run.
        already: Files that the destination already had.
        append_seq: Last commit log append in the backup, or -1 if the log is empty.
    """

    tables: int
    files: int
    bytes: int
    already: int
    append_seq: int


def backup(context: JobContext, to: str) -> BackupResult:
    """Copy the store to a directory that can then be opened as a store.

    Other jobs may write meanwhile. Running it again resumes an interrupted backup or updates a complete one, which
    drops the files of expired messages. If an update is interrupted, the directory still opens as a complete backup.

    Args:
        to: Path or URI of an empty directory, or of an earlier backup of this store.

    Raises:
        BadInput: If the destination overlaps the store, holds other data, or has diverged from the store.
        StoreError: If a file cannot be copied.
    """
    planned = Backup(context.store, str(to), context.now_ms)
    warn_of_stray_space(context, planned.to)
    with context.progress("copying", planned.size, "bytes") as advance:
        copied = planned.copy(advance)
    return BackupResult(len(planned.tables), copied.files, copied.bytes, copied.already, planned.append_seq)


@dataclass(frozen=True)
class BackupFile:
    """A file to copy: its path relative to the store, its size in bytes, and whether it is staged until the switch."""

    name: str
    size: int
    is_staged: bool = False


@dataclass(frozen=True)
class PinnedVersion:
    """One table's state in a backup: its Delta table `id`, its `version`, and that version's Delta txnId (`commit`)."""

    id: str
    version: int
    commit: str


@dataclass
class CopyCounts:
    """Files and bytes copied, and files that the destination already had."""

    files: int = 0
    bytes: int = 0
    already: int = 0


class Backup:
    """A pinned snapshot of a store and the directory to copy it to.

    Raises:
        BadInput: If the directory holds anything other than an unmodified backup of this store.
    """

    def __init__(self, store: StoreTables, to: str, now_ms: int) -> None:
        self.store, self.to, self.now_ms = store, absolute(store.spark, to), now_ms
        self._expect_no_overlap()
        self._finish_earlier_switch()
        self.before = self._read_manifest()
        self._snapshot = _pinned(store)
        self._present = [table for table in TABLES if self._snapshot.version(table) >= 0]
        self.tables = {table.name: _version_of(self._snapshot, table) for table in self._present}
        self._expect_same_store()
        self.data = [file for table in self._present for file in _data_files(self._snapshot, table)]

    @property
    def append_seq(self) -> int:
        """The sequence number of the last commit log write in the backup, or -1 if the log is empty."""
        return self._snapshot.transaction_version(COMMITLOG)

    @property
    def size(self) -> int:
        """Total size of the data files in bytes."""
        return sum(file.size for file in self.data)

    def copy(self, advance: Callable[[int], None]) -> CopyCounts:
        """Copy the files that the destination lacks. Calls `advance` with the size of each finished data file."""
        spark, copied = self.store.spark, CopyCounts()
        if self.before is None:
            create_top_directory(spark, self.to)
            write_bytes(
                spark, f"{self.to}/{BACKUP_FILE}", json.dumps(self._manifest("copying"), indent=1).encode()
            )
        delete_files(spark, self.to, [STAGING_DIRECTORY])
        with ThreadPoolExecutor(COPY_THREADS) as pool:
            self._copy_all(pool, self.data, copied, advance)
            logs = [file for table in self._present for file in self._log_files(table)]
            staged = [file for file, new in zip(logs, pool.map(self._is_needed, logs), strict=True) if new]
            copied.already += len(logs) - len(staged)
            self._copy_all(pool, staged, copied, lambda _: None)
        # Also those that were there: an interrupted run or another tool may have left them unflushed.
        flush_files(spark, self.to, (file.name for file in self.data))
        has_erasures = not self._snapshot.is_empty(ERASURES)
        switch = BackupSwitch(
            self._manifest("complete"),
            {file.name: file.size for file in staged},
            [*self._obsolete_files(), *self._obsolete_history(logs)],
            self._redacted_tables() if has_erasures else {},
        )
        switch_backup(spark, self.to, switch)
        if self._snapshot.format_version < FORMAT_VERSION:
            raise_format(spark, self.to)
        return copied

    def _is_needed(self, log_file: BackupFile) -> bool:
        """Return whether the destination lacks a Delta log file, or deletes it during the switch."""
        return (
            log_file.name.startswith(SETTINGS_LOG)
            or length_of(self.store.spark, f"{self.to}/{log_file.name}") != log_file.size
        )

    def _obsolete_files(self) -> list[str]:
        """List the destination's data files that the pinned versions do not need."""
        needed = {file.name for file in self.data}
        names = (
            f"{table.name}/{file.name}"
            for table in self._present
            for file in data_files(self.store.spark, f"{self.to}/{table.name}")
        )
        return [name for name in names if name not in needed]

    def _obsolete_history(self, logs: Sequence[BackupFile]) -> Iterator[str]:
        """Yield the destination's Delta log files that precede all those of this run, oldest first."""
        oldest: dict[str, int] = {}
        for table, _, name in (file.name.partition("/_delta_log/") for file in logs):
            if name[:20].isdigit():
                oldest[table] = min(int(name[:20]), oldest.get(table, int(name[:20])))
        for table, version in oldest.items():
            for name in history_before(self.store.spark, f"{self.to}/{table}", version):
                yield f"{table}/_delta_log/{name}"

    def _redacted_tables(self) -> dict[str, int]:
        """Return the checkpoint version of each redacted table whose statistics quote texts or key hashes."""
        return {
            table.name: self._snapshot.checkpoint_version(table)
            for table in (REJECTED_MESSAGES, MESSAGE_INDEX)
            if table in self._present and self._snapshot.application_version(table, REDACTION_APP_ID) >= 0
        }

    def _copy_all(
        self,
        pool: ThreadPoolExecutor,
        files: Sequence[BackupFile],
        copied: CopyCounts,
        advance: Callable[[int], None],
    ) -> None:
        for file, is_new in zip(files, pool.map(self.copy_one, files), strict=True):
            copied.files += is_new
            copied.bytes += file.size if is_new else 0
            copied.already += not is_new
            advance(file.size)

    def copy_one(self, file: BackupFile) -> bool:
        """Copy a file unless the destination has it at full size. Return whether it was copied."""
        spark = self.store.spark
        directory = f"{self.to}/{STAGING_DIRECTORY}" if file.is_staged else self.to
        source, target = f"{self.store.uri}/{file.name}", f"{directory}/{file.name}"
        try:
            if length_of(spark, target) == file.size and not has_short_checksum(spark, target):
                return False
            copy_file(spark, source, target)
            found = length_of(spark, target)
        except Exception as failure:
            raise self._copy_error(file.name, failure) from failure
        if found != file.size:
            raise StoreError(
                f"{file.name} has {found} bytes in {self.to}, expected {file.size}. The backup is incomplete; run it again.",
                code="BACKUP_COPY_FAILED",
            )
        return True

    def _copy_error(self, name: str, failure: Exception) -> StoreError:
        cause = with_period(failure)
        if "FileNotFound" in cause and kept_seconds(self.store) is not None:
            cause = (
                f"it has been deleted, probably because the backup took longer than the history ({HISTORY_SETTING}). Run "
                "the backup again; it keeps the files that it has copied."
            )
        return StoreError(f"{name} could not be copied to {self.to}: {cause}", code="BACKUP_COPY_FAILED")

    def _log_files(self, table: Table) -> Iterator[BackupFile]:
        """Yield the `_delta_log` files to copy for a table.

        Older commits are included back to the previous backup's version. For the commit log, they also reach back to the
        oldest version at which a reader listed in the `progress` table will resume.
        """
        versions = [self.tables[table.name].version]
        if self.before is not None and table.name in self.before:
            versions.append(self.before[table.name].version)
        if table == COMMITLOG:
            versions += [
                row.log_version for row in self._snapshot.rows(PROGRESS) if row.log_version is not None
            ]
        try:
            listed = self._snapshot.log_files(table, min(versions))
        except Py4JJavaError as failure:
            raise self._copy_error(f"The Delta log of {table.name}", failure) from failure
        for name, size in listed:
            yield BackupFile(f"{table.name}/_delta_log/{name}", size, is_staged=True)

    def _expect_no_overlap(self) -> None:
        source, target = self.store.uri, self.to
        if f"{target}/".startswith(f"{source}/") or f"{source}/".startswith(f"{target}/"):
            raise BadInput(
                f"The backup destination {target} overlaps the store at {source}; choose a separate directory.",
                code="BACKUP_OVERLAPS_STORE",
            )

    def _finish_earlier_switch(self) -> None:
        """Open the destination if an earlier run left staged files. That completes a switch that the run committed."""
        if length_of(self.store.spark, f"{self.to}/{STAGING_DIRECTORY}") is not None:
            StoreTables(self.store.spark, self.to).exists()

    def _read_manifest(self) -> dict[str, PinnedVersion] | None:
        """Return the table versions of the previous backup, complete or not, or None without a readable manifest.

        Raises:
            BadInput: If the destination is neither empty nor a backup.
        """
        directory, files = hadoop_path(self.store.spark, self.to)
        manifest, _ = hadoop_path(self.store.spark, f"{self.to}/{BACKUP_FILE}")
        if files.exists(manifest):
            try:
                recorded = json.loads(read_text(self.store.spark, f"{self.to}/{BACKUP_FILE}") or "")
            except ValueError:
                return None  # partially written
            return {name: PinnedVersion(**pinned) for name, pinned in recorded["tables"].items()}
        if files.exists(directory) and not self._has_only_data_files():
            raise BadInput(
                f"{self.to} is not empty and holds no backup; choose an empty directory.",
                code="BACKUP_DESTINATION_NOT_EMPTY",
            )
        return None

    def _has_only_data_files(self) -> bool:
        """Return whether the destination is empty, or was seeded by another tool with data files but no Delta logs."""
        directory, files = hadoop_path(self.store.spark, self.to)
        names = [status.getPath().getName() for status in files.listStatus(directory)]
        logs = (hadoop_path(self.store.spark, f"{self.to}/{name}/_delta_log")[0] for name in names)
        are_known = all(name in TABLES_BY_NAME or name.startswith(("_", ".")) for name in names)
        return are_known and not any(files.exists(log) for log in logs)

    def _manifest(self, status: str) -> dict[str, Any]:
        tables = {name: asdict(pinned) for name, pinned in self.tables.items()}
        branches = [*read_branches(self.store), LogBranch(uuid.uuid4().hex, self.append_seq)]
        return {
            "status": status,
            "store": self.store.uri,
            "made_ms": self.now_ms,
            "tables": tables,
            "branches": [each._asdict() for each in branches],
        }

    def _expect_same_store(self) -> None:
        """Raise BadInput unless the destination's existing backup is an unmodified, earlier state of this store."""
        if self.before is None:
            return
        for name, before in self.before.items():
            now = self.tables.get(name)
            if now is None or now.id != before.id:
                raise BadInput(
                    f"{self.to} holds a backup of another store; choose an empty directory.",
                    code="BACKUP_OF_ANOTHER_STORE",
                )
        for table in self._present:
            if self._has_diverged(table, self.before.get(table.name)):
                raise BadInput(
                    f"Table {table.name} in {self.to} has diverged from the store: the backup was written to, or the "
                    "store was restored to an earlier state. Back up to an empty directory.",
                    code="BACKUP_DIVERGED",
                )

    def _has_diverged(self, table: Table, before: PinnedVersion | None) -> bool:
        target = f"{self.to}/{table.name}"
        if before is None:
            # Opening an older backup as a store may have created the table there, under a different id.
            return has_commit(self.store.spark, target, 0)
        if self.tables[table.name].version < before.version:
            return True
        if has_commit(self.store.spark, target, before.version + 1) and not (
            table is STORE_SETTINGS and is_raised_after(self.store.spark, self.to, before.version)
        ):
            return True
        if (commit_id := self._snapshot.commit_id(table, before.version)) is not None:
            return commit_id != before.commit
        return table is COMMITLOG and self._has_other_messages()

    def _has_other_messages(self) -> bool:
        """Compare the backup's last record with the store's, for a store whose history no longer reaches the backup."""
        earlier = StoreTables(self.store.spark, self.to)
        if not earlier.exists():
            return False  # the first backup was interrupted
        theirs = earlier.snapshot()
        append_seq = theirs.transaction_version(COMMITLOG)
        truncated = [row.physical_offset for row in self._snapshot.rows(CUTS) if row.append_seq > append_seq]
        end = min([read_unverified_log_offsets(theirs).next_offset, *truncated])
        return diverging_record(theirs, end, self._snapshot) is not None


def _pinned(store: StoreTables) -> Snapshot:
    """Choose the version of every table to back up, in an order that leaves no reference to missing rows."""
    snapshot = store.snapshot()
    in_order = (*REFER_TO_LOG, COMMITLOG, *TABLES)  # pinning a table again has no effect
    under_lock(store.spark, store.uri, lambda: [snapshot.version(table) for table in in_order])
    return snapshot


def _version_of(snapshot: Snapshot, table: Table) -> PinnedVersion:
    version = snapshot.version(table)
    return PinnedVersion(snapshot.table_id(table), version, snapshot.commit_id(table, version) or "")


def _data_files(snapshot: Snapshot, table: Table) -> Iterator[BackupFile]:
    listed = snapshot.listed_files(table)
    if listed is not None:
        for each in listed:
            yield BackupFile(f"{table.name}/{each.name}", each.size)
        return
    # Collects only a path and a size per file.
    for row in snapshot.files(table).select("path", "size").collect():
        name = unquote(row.path)
        if name.startswith("/") or "://" in name:
            raise StoreError(
                f"{table.name} cannot be backed up because it refers to a file outside its directory: {name!r}.",
                code="EXTERNAL_DATA_FILE",
            )
        yield BackupFile(f"{table.name}/{name}", row["size"])
