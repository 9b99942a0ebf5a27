"""List and delete the files of a Delta table that its latest version does not need: replaced data and old commits."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import (
    PARQUET_MAGIC,
    SIDECARS,
    LogFiles,
    checkpoints_among,
)
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.files import bulk_delete, hadoop_path, starts_with
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.uris import local_path

# A commit that redacts rows also sets the Delta transaction version of this application id.
REDACTION_APP_ID = "redaction"
# Changing this table property makes every transaction in progress conflict, so that its files can be deleted.
FENCE_PROPERTY = "commitlake.fence"

_DELTA_LOG = "_delta_log"
# Holds the tombstones of a materialized table, which its Delta log does not list as files. Trino's VACUUM deletes such files
# anywhere else. The name sorts before the commits, so that listing those on S3 skips it.
DELETED_KEYS_DIRECTORY = f"{_DELTA_LOG}/.deleted_keys"
# Where release 0.4 wrote them.
OLD_DELETED_KEYS_DIRECTORY = "_deleted_keys"
# Commits, checksums, checkpoints and their temporary files start with their version.
_VERSIONED = re.compile(r"\.*(\d{20})\..*")


@dataclass(frozen=True)
class StoredFile:
    """A file: its path relative to the listed directory, its size, and its modification time in epoch milliseconds."""

    name: str
    size_bytes: int
    modified_ms: int

    @property
    def base_name(self) -> str:
        """The file's name without its directories."""
        return self.name.rpartition("/")[2]


def list_files(
    spark: SparkSession, directory: str, with_logs: bool = False, prefix: str = ""
) -> Iterator[StoredFile]:
    """List a directory recursively, by default without the Delta logs below it. Yields nothing if it does not exist."""
    if (local := local_path(directory)) is not None and os.path.isdir(local):
        yield from _local_files(local, with_logs, prefix)
        return
    path, files = hadoop_path(spark, directory)
    if not files.exists(path):
        return
    for status in files.listStatus(path):
        name = str(status.getPath().getName())
        if not status.isDirectory():
            yield StoredFile(prefix + name, int(status.getLen()), int(status.getModificationTime()))
        elif with_logs or name != _DELTA_LOG:
            yield from list_files(spark, f"{directory}/{name}", with_logs, f"{prefix}{name}/")


def _local_files(directory: str, with_logs: bool, prefix: str) -> Iterator[StoredFile]:
    """List as Hadoop does, without its checksum files. Hadoop would take several JVM calls per file."""
    try:
        entries = list(os.scandir(directory))
    except FileNotFoundError:
        return
    for entry in entries:
        if entry.is_dir():
            if with_logs or entry.name != _DELTA_LOG:
                yield from _local_files(entry.path, with_logs, f"{prefix}{entry.name}/")
        elif not (entry.name.startswith(".") and entry.name.endswith(".crc")):
            try:
                status = entry.stat()
            except FileNotFoundError:
                continue
            yield StoredFile(prefix + entry.name, status.st_size, status.st_mtime_ns // 1_000_000)


def data_files(spark: SparkSession, table_path: str) -> list[StoredFile]:
    """List the Parquet files in a table's directory, whether or not any version refers to them."""

    def is_data(file: StoredFile) -> bool:
        if file.name.startswith(f"{OLD_DELETED_KEYS_DIRECTORY}/"):
            return False
        if file.name.endswith(".parquet"):
            return True
        # A data file can have any name. Trino's have no suffix.
        is_other = file.base_name.startswith((".", "_", "deletion_vector_"))
        return not is_other and starts_with(spark, f"{table_path}/{file.name}", PARQUET_MAGIC)

    return list(filter(is_data, list_files(spark, table_path)))


def delete_files(spark: SparkSession, directory: str, names: Iterable[str]) -> None:
    """Delete files by their relative paths. Raises StoreError if one still exists afterwards."""
    local = local_path(directory)
    for name in names:
        if local is not None and _unlinked(Path(local, name)):
            continue
        path, files = hadoop_path(spark, f"{directory}/{name}")
        # Most file systems report a failure only through the return value.
        if not files.delete(path, True) and files.exists(path):
            raise StoreError(
                f"{directory}/{name} could not be deleted. Check its permissions, then retry.",
                code="DELETE_FAILED",
            )


def delete_in_bulk(spark: SparkSession, directory: str, names: Sequence[str]) -> Sequence[str]:
    """Like `delete_files`, for many files and no directories. On a local disk, returns only those that existed."""
    if (local := local_path(directory)) is not None:
        found = [name for name in names if os.path.lexists(f"{local}/{name}")]
        for name in found:
            if not _unlinked(Path(local, name)) and os.path.lexists(f"{local}/{name}"):
                delete_files(spark, directory, [name])
        return found
    try:
        if names and not bulk_delete(spark, directory, names):
            delete_files(spark, directory, names)
    except OSError as failure:
        raise StoreError(
            f"A file could not be deleted ({failure}). Check its permissions, then retry.",
            code="DELETE_FAILED",
        ) from failure
    return names


def _unlinked(file: Path) -> bool:
    """Delete a local file and Hadoop's checksum of it. Return False for a directory or any other failure."""
    try:
        file.with_name(f".{file.name}.crc").unlink(missing_ok=True)
        file.unlink()
    except OSError:
        return False
    return True


def history_before(spark: SparkSession, table_path: str, version: int) -> list[str]:
    """List the files in `_delta_log` that describe versions before `version`."""
    names = (file.name for file in list_files(spark, f"{table_path}/{_DELTA_LOG}"))
    return sorted(name for name in names if is_before(name, version))


def redacted_version(table: TableLog) -> int:
    """Return the Delta version of the table's latest redaction, or -1 if its log has none."""
    newest = table.newest()
    number = newest.transaction_version(REDACTION_APP_ID)
    commit = None if number < 0 else table.commit_numbered(REDACTION_APP_ID, number, newest.version)
    return -1 if commit is None else commit.version


def truncate_history(spark: SparkSession, table_path: str, version: int) -> None:
    """Make `version` the table's oldest one, which removes the file statistics that earlier commits recorded.

    This is Delta's own log cleanup, without the wait: a checkpoint replaces the earlier files. Idempotent.
    """
    earlier = history_before(spark, table_path, version)
    if not earlier:
        return
    table, files = TableLog(spark, table_path), LogFiles(spark, table_path)
    later = [
        each.version
        for each in checkpoints_among(files.log)
        if each.version >= version and files.is_intact(each)
    ]
    if version not in later:
        oldest = table.at_version(version)
        if oldest is not None:
            oldest.write_checkpoint()
        elif not later:
            table.update().write_checkpoint()
        files = LogFiles(spark, table_path)
    for each in checkpoints_among(files.log):
        if each.version >= version and files.is_intact(each):
            files.flush(each)
    files.advance_hint(files.latest_checkpoint)
    delete_files(spark, f"{table_path}/{_DELTA_LOG}", [*sidecars_before(spark, files, version), *earlier])
    table.update()


def sidecars_before(spark: SparkSession, files: LogFiles, version: int) -> list[str]:
    """List the sidecar files, with the statistics of V2 checkpoints, that only versions before `version` need."""
    stored = list(list_files(spark, f"{files.path}/{_DELTA_LOG}/{SIDECARS}", prefix=f"{SIDECARS}/"))
    # Delta's own have their version in their name, also if their checkpoint was never completed.
    earlier = {file.name for file in stored if is_before(file.base_name, version)}
    needed: set[str] = set()
    for checkpoint in filter(files.is_intact, checkpoints_among(files.log) if stored else ()):
        (earlier if checkpoint.version < version else needed).update(files.sidecars(checkpoint))
    return sorted(earlier - needed)


def is_before(name: str, version: int) -> bool:
    """Return whether a file of a Delta log belongs to a version before `version`."""
    return (match := _VERSIONED.fullmatch(name)) is not None and int(match[1]) < version
