"""Read the checkpoints in a Delta log directly, and write `_last_checkpoint`, the hint that names the latest one.

A checkpoint is one Parquet file, several numbered ones or, with V2 checkpoints, a Parquet or JSON file that may refer to
sidecar files. Delta can find it by listing the log. Trino cannot: without the hint, it needs every commit since the first.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.files import (
    flush_files,
    hadoop_path,
    is_not_found,
    length_of,
)
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, is_java, jvm

HINT, SIDECARS = "_last_checkpoint", "_sidecars"
PARQUET_MAGIC = b"PAR1"
_NAME = re.compile(r"(\d{20})\.checkpoint(?:\.\d{10}\.(\d{10})|\.([^.]+))?\.(?:parquet|json)")
_REQUIRED_ACTIONS = {"checkpointMetadata", "protocol", "metaData"}


@dataclass(frozen=True)
class DeltaCheckpoint:
    """The files of one checkpoint, except its sidecars.

    Attributes:
        sizes: The size in bytes of each file that exists, by name.
        parts: The number of files that it must have, if they are numbered.
        has_uuid: Whether its name has a UUID, which only a V2 checkpoint's can.
    """

    version: int
    sizes: Mapping[str, int]
    parts: int | None
    has_uuid: bool


def checkpoints_among(sizes: Mapping[str, int]) -> list[DeltaCheckpoint]:
    """Group the checkpoint files among those of a Delta log, newest first."""
    found: dict[tuple[int, int, str], dict[str, int]] = {}
    for name, size in sizes.items():
        if match := _NAME.fullmatch(name):
            found.setdefault((int(match[1]), int(match[2] or 0), match[3] or ""), {})[name] = size
    return [
        DeltaCheckpoint(version, found[version, parts, uuid], parts or None, bool(uuid))
        for version, parts, uuid in sorted(found, reverse=True)
    ]


class LogFiles:
    """The files in the `_delta_log` of one table. The directory is listed at most once, and only if necessary.

    Args:
        sizes: The value of `log`, if the caller has listed the directory.
    """

    def __init__(self, spark: SparkSession, path: str, sizes: dict[str, int] | None = None) -> None:
        self._sizes = sizes
        self._spark = spark
        self.path = path
        self._table = TableLog(spark, path)

    @cached_property
    def log(self) -> dict[str, int]:
        """Size in bytes of each file in `_delta_log`. Empty if the directory does not exist."""
        if self._sizes is not None:
            return self._sizes
        local = self._table.local_log  # Python reads it, because each file takes several JVM calls
        return dict(self._lengths("_delta_log") if local is None else _local_lengths(local))

    @cached_property
    def latest_checkpoint(self) -> DeltaCheckpoint | None:
        """The latest intact checkpoint."""
        return next(filter(self.is_intact, checkpoints_among(self.log)), None)

    def is_intact(self, checkpoint: DeltaCheckpoint) -> bool:
        """Return whether all files of a checkpoint exist and are whole."""
        return len(checkpoint.sizes) == (checkpoint.parts or 1) and not any(self.defects(checkpoint))

    def defects(self, checkpoint: DeltaCheckpoint) -> Iterator[tuple[str, str]]:
        """Yield the name of each of a checkpoint's files that cannot be read, and a phrase that says why."""
        for name, size in checkpoint.sizes.items():
            try:
                sidecars = self._sidecars_of(name, size)
            except ValueError, OSError:
                yield name, "is truncated"
                continue
            for sidecar, expected in sidecars.items():
                if length_of(self._spark, f"{self.path}/_delta_log/{sidecar}") != expected:
                    yield name, f"refers to {sidecar}, which is missing or truncated"
                    break

    def sidecars(self, checkpoint: DeltaCheckpoint) -> dict[str, int]:
        """Return the size in bytes of an intact checkpoint's sidecar files, by their path in `_delta_log`."""
        return {
            path: size
            for name, own_size in checkpoint.sizes.items()
            for path, size in self._sidecars_of(name, own_size).items()
        }

    def hinted_version(self) -> int:
        """Return the version in the hint, or -1 if that is missing or unreadable."""
        version = self._json(HINT).get("version")
        return version if isinstance(version, int) else -1

    def checksum(self, version: int) -> dict[str, Any]:
        """Return a version's checksum file. Empty if it is missing or unreadable."""
        return self._json(f"{version:020d}.crc")

    def flush(self, checkpoint: DeltaCheckpoint) -> None:
        """Flush an intact checkpoint, before the commits that it replaces are deleted."""
        if self._table.local_log is not None:
            flush_files(
                self._spark, f"{self.path}/_delta_log", [*checkpoint.sizes, *self.sidecars(checkpoint)]
            )

    def advance_hint(self, checkpoint: DeltaCheckpoint | None) -> None:
        """Make the hint name an intact checkpoint, unless it names that or a later one."""
        if checkpoint is None or self.hinted_version() >= checkpoint.version:
            return
        self.flush(checkpoint)
        files = {**checkpoint.sizes, **self.sidecars(checkpoint)}
        hint: dict[str, Any] = {
            "version": checkpoint.version,
            "size": sum(self._action_count(name, size) for name, size in files.items()),
        }
        if checkpoint.parts is not None:
            hint["parts"] = checkpoint.parts
        if checkpoint.has_uuid:
            ((name, size),) = checkpoint.sizes.items()
            path, system = hadoop_path(self._spark, f"{self.path}/_delta_log/{name}")
            modified_ms = system.getFileStatus(path).getModificationTime()
            hint["v2Checkpoint"] = {"path": name, "sizeInBytes": size, "modificationTime": modified_ms}
        log, lines = self._table.delta_log, jvm(self._spark).PythonUtils.toSeq([json.dumps(hint)])
        target = hadoop_path(self._spark, f"{self.path}/_delta_log/{HINT}")[0]
        log.store().write(target, lines.iterator(), True, log.newDeltaHadoopConf())

    def _sidecars_of(self, name: str, size: int) -> dict[str, int]:
        """Raises ValueError or OSError if the file is not a whole checkpoint file."""
        if name.endswith(".json"):
            actions = [json.loads(line) for line in self._read(name).splitlines() if line]
            if _REQUIRED_ACTIONS - {kind for action in actions for kind in action}:
                raise ValueError(f"{name} lacks an action")
        elif "sidecar" in self._footer(name, size).schema.to_arrow_schema().names:
            actions = (
                pq.read_table(pa.BufferReader(self._read(name)), columns=["sidecar"]).drop_null().to_pylist()
            )
        else:
            return {}
        found = (action["sidecar"] for action in actions if action.get("sidecar"))
        return {
            f"{SIDECARS}/{unquote(each['path']).rpartition('/')[2]}": each["sizeInBytes"] for each in found
        }

    def _action_count(self, name: str, size: int) -> int:
        if name.endswith(".json"):
            return len(self._read(name).splitlines())
        return int(self._footer(name, size).num_rows)

    def _footer(self, name: str, size: int) -> pq.FileMetaData:
        """Read only the metadata of a Parquet file, which ends with its length and the magic bytes."""
        end = self._read(name, max(0, size - 8))
        if not end.endswith(PARQUET_MAGIC):
            raise ValueError(f"{name} has no footer")
        footer = self._read(name, max(0, size - 8 - int.from_bytes(end[:4], "little")))
        return pq.read_metadata(pa.BufferReader(PARQUET_MAGIC + footer))

    def _json(self, name: str) -> dict[str, Any]:
        try:
            found = json.loads(self._read(name))
        except FileNotFoundError, NotADirectoryError, ValueError:
            return {}
        return found if isinstance(found, dict) else {}

    def _lengths(self, folder: str) -> Iterator[tuple[str, int]]:
        directory, files = hadoop_path(self._spark, f"{self.path}/{folder}" if folder else self.path)
        if not files.exists(directory):
            return
        for status in files.listStatus(directory):
            if not status.isDirectory():
                yield str(status.getPath().getName()), int(status.getLen())

    def _read(self, name: str, start: int = 0) -> bytes:
        """Read a Delta log file from the offset `start`. Bypasses Hadoop's checksum, which rejects truncated files."""
        if self._table.local_log is not None:
            with open(f"{self._table.local_log}/{name}", "rb") as file:
                file.seek(start)
                return file.read()
        path, files = hadoop_path(self._spark, f"{self.path}/_delta_log/{name}")
        if is_java(files, "org.apache.hadoop.fs.LocalFileSystem"):
            files = files.getRaw()
        try:
            stream = files.open(path)
        except Py4JJavaError as failure:
            if is_not_found(failure):
                raise FileNotFoundError(f"{self.path}/_delta_log/{name} does not exist") from failure
            raise
        try:
            if start:
                stream.seek(start)
            return bytes(jvm(self._spark).org.apache.commons.io.IOUtils.toByteArray(stream))
        finally:
            stream.close()


def _local_lengths(directory: str) -> Iterator[tuple[str, int]]:
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(directory) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # a concurrent commit's temporary file
                if entry.is_file():
                    yield entry.name, entry.stat().st_size
