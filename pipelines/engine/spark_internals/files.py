"""File access through Hadoop's FileSystem API, for which PySpark has no wrapper.

FileSystem, Path and FileUtil are stable public Java APIs. The only private call is `sessionState().newHadoopConf()`, which
applies the session's settings.
"""

import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlparse
from weakref import WeakKeyDictionary

from py4j.protocol import Py4JJavaError
from pyspark.errors import IllegalArgumentException
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import innermost_text, is_java, java_session, jvm
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.flushing import flush_location, flush_tree, hadoop_checksum
from commitlake.pipelines.uris import S3_SCHEMES, local_path, scheme_of

# Lock polling interval. A commit takes tens of milliseconds, and a poll less than one.
SECONDS_BETWEEN_TRIES = 0.01
S3A_STREAM_SETTING = "fs.s3a.input.stream.type"

_default_schemes: WeakKeyDictionary[SparkSession, str] = WeakKeyDictionary()


def hadoop_path(spark: SparkSession, path: str) -> tuple[Any, Any]:
    """Return a Hadoop Path and its FileSystem. Raises BadInput for a malformed path or an unsupported scheme."""
    try:
        target = jvm(spark).org.apache.hadoop.fs.Path(path)
    except IllegalArgumentException as failure:  # empty, or a relative path with a colon
        raise _invalid_path(path, innermost_text(failure)) from failure
    try:
        return target, target.getFileSystem(java_session(spark).sessionState().newHadoopConf())
    except Py4JJavaError as failure:
        if "ClassNotFoundException" in str(failure):
            raise BadInput(
                f"{path!r} cannot be read: {innermost_text(failure)}. Add the Hadoop connector for this file system to "
                "the Spark session. For s3a:, setting spark.commitlake.s3.autoConfigure=true does that.",
                code="CONNECTOR_MISSING",
            ) from failure
        if "UnsupportedFileSystemException" not in str(failure):
            raise
        raise _invalid_path(path, innermost_text(failure)) from failure


def _invalid_path(path: str, reason: str) -> BadInput:
    return BadInput(
        f"{path!r} cannot be read: {reason}; expected a local path or a URI such as hdfs:, s3a:, abfss: or gs:.",
        code="INVALID_PATH",
    )


def existing_path(spark: SparkSession, path: str, expected: str) -> tuple[Any, Any]:
    """Like `hadoop_path`, but raise BadInput if the path does not exist. `expected` describes it in the message."""
    target, files = hadoop_path(spark, path)
    if not files.exists(target):
        raise BadInput(f"There is nothing at {path!r}; expected {expected}.", code="PATH_NOT_FOUND")
    return target, files


def default_scheme(spark: SparkSession) -> str:
    """Return the scheme that Hadoop assumes for a path without one."""
    if spark not in _default_schemes:
        hadoop = java_session(spark).sparkContext().hadoopConfiguration()
        default = jvm(spark).org.apache.hadoop.fs.FileSystem.getDefaultUri(hadoop)
        _default_schemes[spark] = str(default.getScheme())
    return _default_schemes[spark]


def path_on_disk(spark: SparkSession, path: str) -> str | None:
    """Return the name by which Python can open an absolute path or URI, or None if it is not on a local disk."""
    is_local = path.startswith("file:/") or (path.startswith("/") and default_scheme(spark) == "file")
    return local_path(path) if is_local else None


def read_text(spark: SparkSession, path: str) -> str | None:
    """Read a small UTF-8 file. Return None if the read fails partway, as after an interrupted write."""
    target, files = hadoop_path(spark, path)
    stream = files.open(target)
    try:
        return str(jvm(spark).org.apache.commons.io.IOUtils.toString(stream, "UTF-8"))
    except Py4JJavaError:
        return None
    finally:
        stream.close()


def read_bytes(spark: SparkSession, path: str, size_bytes: int | None = None) -> bytes:
    """Read a small file on the driver, or raise OSError. A known size can save a HEAD request on S3."""
    target, files = hadoop_path(spark, path)
    try:
        builder = files.openFile(target)
        # Without the ETag from that request, S3A's default stream returns the cached bytes of an overwritten object.
        if size_bytes is not None and files.getConf().get(S3A_STREAM_SETTING) == "classic":
            builder = builder.opt("fs.option.openfile.length", str(size_bytes))
        stream = builder.build().get()
        try:
            return bytes(jvm(spark).org.apache.commons.io.IOUtils.toByteArray(stream))
        finally:
            stream.close()
    except Py4JJavaError as failure:
        raise OSError(f"{path} cannot be read") from failure


def starts_with(spark: SparkSession, path: str, prefix: bytes) -> bool:
    """Return whether a file exists and starts with some bytes."""
    target, files = hadoop_path(spark, path)
    if is_java(files, "org.apache.hadoop.fs.LocalFileSystem"):
        files = files.getRaw()  # Hadoop's checksum rejects a half-written file
    try:
        stream = files.open(target)
        try:
            return bytes(stream.readNBytes(len(prefix))) == prefix
        finally:
            stream.close()
    except Py4JJavaError as failure:
        if is_not_found(failure):
            return False
        raise


def read_range(spark: SparkSession, path: str, start: int, length: int) -> bytes:
    """Read a small part of a file on the driver. The result is shorter if the file ends first."""
    if (local := path_on_disk(spark, path)) is not None:
        with open(local, "rb") as file:
            file.seek(start)
            return file.read(length)
    target, files = hadoop_path(spark, path)
    stream = files.open(target)
    try:
        stream.seek(start)
        return bytes(stream.readNBytes(length))
    finally:
        stream.close()


def write_bytes(spark: SparkSession, path: str, content: bytes) -> None:
    """Write a small file from the driver, creating its directory. It overwrites an existing file, not always atomically."""
    target, files = hadoop_path(spark, path)
    if scheme_of(path) in S3_SCHEMES:  # the option saves a request that looks for a directory of that name
        stream = (
            files.createFile(target)
            .recursive()
            .overwrite(True)
            .opt("fs.s3a.create.performance", "true")
            .build()
        )
    else:
        stream = files.create(target, True)
    try:
        stream.write(content)
    finally:
        stream.close()


def create_empty(spark: SparkSession, path: str) -> None:
    """Create an empty file and its directory, or raise OSError."""
    if (local := path_on_disk(spark, path)) is not None:
        Path(local).parent.mkdir(exist_ok=True)
        Path(local).touch()
        return
    try:
        write_bytes(spark, path, b"")
    except Py4JJavaError as failure:
        raise OSError(innermost_text(failure)) from failure


def delete_if_empty(spark: SparkSession, path: str) -> None:
    """Delete a file or an empty directory, if it exists. Raises OSError if it remains."""
    target, files = hadoop_path(spark, path)
    try:
        if not files.delete(target, False) and files.exists(target):
            raise OSError(f"{path} cannot be deleted")
    except Py4JJavaError as failure:
        raise OSError(innermost_text(failure)) from failure


def bulk_delete(spark: SparkSession, directory: str, names: Sequence[str]) -> bool:
    """Delete files in order, with as few requests as the file system allows. Returns False if it has no such call.

    Raises:
        OSError: If a file could not be deleted. Those of later requests remain.
    """
    base, files = hadoop_path(spark, directory)
    if not files.hasPathCapability(base, "fs.capability.bulk.delete"):
        return False
    deletion, path = files.createBulkDelete(files.makeQualified(base)), jvm(spark).org.apache.hadoop.fs.Path
    try:
        size, prefix = int(deletion.pageSize()), str(deletion.basePath().toString())
        for start in range(0, len(names), size):
            if failures := deletion.bulkDelete(
                [path(f"{prefix}/{name}") for name in names[start : start + size]]
            ):
                raise OSError(f"{failures[0].getKey()}: {failures[0].getValue()}")
    finally:
        deletion.close()
    return True


def names_in(spark: SparkSession, directory: str) -> list[str]:
    """List the names in a directory, or raise OSError. A missing directory has none, and costs one request on S3."""
    if (local := path_on_disk(spark, directory)) is not None:
        with suppress(FileNotFoundError):
            return os.listdir(local)
        return []
    path, files = hadoop_path(spark, directory)
    try:
        listed = files.listStatus(path) if files.isDirectory(path) else ()
    except Py4JJavaError as failure:
        if is_not_found(failure):
            return []
        raise OSError(innermost_text(failure)) from failure
    return [str(status.getPath().getName()) for status in listed]


def flush_files(spark: SparkSession, directory: str, names: Iterable[str], is_new: bool = False) -> None:
    """Make files below a local directory survive a power cut. On other storage, a closed file is as durable as it gets.

    Args:
        names: Relative paths. For a file that was deleted or moved away, this makes its absence durable.
        is_new: The directory itself may be new.
    """
    if (local := path_on_disk(spark, directory)) is not None:
        flush_tree(Path(local), names)
        if is_new:
            flush_location(Path(local))


def has_short_checksum(spark: SparkSession, path: str) -> bool:
    """Return whether a local file's Hadoop checksum is truncated, which makes an intact Parquet file unreadable."""
    if (local := path_on_disk(spark, path)) is None:
        return False
    try:
        with hadoop_checksum(Path(local)).open("rb") as checksum:
            header, found = checksum.read(8), os.fstat(checksum.fileno()).st_size
        size_bytes = os.path.getsize(local)
    except FileNotFoundError:
        return False
    # The header ends with the size of a chunk, and each chunk has four bytes.
    chunk_bytes = int.from_bytes(header[4:], "big")
    return not chunk_bytes or found < 8 + 4 * math.ceil(size_bytes / chunk_bytes)


def remove_checksum(spark: SparkSession, path: str) -> None:
    """Delete a local file's Hadoop checksum, if it has one. Hadoop then reads the file without verifying it."""
    if (local := path_on_disk(spark, path)) is not None:
        hadoop_checksum(Path(local)).unlink(missing_ok=True)


def copy_file(spark: SparkSession, source: str, target: str) -> None:
    """Copy a file, overwriting the target."""
    (from_path, from_files), (to_path, to_files) = hadoop_path(spark, source), hadoop_path(spark, target)
    util = jvm(spark).org.apache.hadoop.fs.FileUtil
    util.copy(from_files, from_path, to_files, to_path, False, True, from_files.getConf())


def move_path(spark: SparkSession, source: str, target: str) -> None:
    """Rename a file or directory, creating the target's parent. Raises StoreError if the rename fails."""
    (from_path, files), (to_path, _) = hadoop_path(spark, source), hadoop_path(spark, target)
    files.mkdirs(to_path.getParent())
    # Most file systems report a failed rename only through the return value.
    if not files.rename(from_path, to_path):
        raise StoreError(
            f"{source} could not be moved to {target}. Check that the source exists and that both locations are writable.",
            code="RENAME_FAILED",
        )


def is_not_found(failure: Py4JJavaError) -> bool:
    """Return whether a Hadoop call failed because a path does not exist."""
    return is_java(failure.java_exception, "java.io.FileNotFoundException")


def length_of(spark: SparkSession, uri: str) -> int | None:
    """Return a file's size in bytes, or None if it does not exist."""
    path, files = hadoop_path(spark, uri)
    return int(files.getFileStatus(path).getLen()) if files.exists(path) else None


def sizes_and_times(spark: SparkSession, uris: Sequence[str]) -> Iterator[tuple[int, int] | None]:
    """Yield each file's size in bytes and modification time in epoch milliseconds, or None if it does not exist."""
    java, systems = jvm(spark), dict[str, Any]()
    for uri in uris:
        path = java.org.apache.hadoop.fs.Path(java.java.net.URI(uri))
        mount = uri.removesuffix(urlparse(uri).path)
        if mount not in systems:
            systems[mount] = path.getFileSystem(java_session(spark).sessionState().newHadoopConf())
        if systems[mount].exists(path):
            status = systems[mount].getFileStatus(path)
            yield int(status.getLen()), int(status.getModificationTime())
        else:
            yield None


def _is_locked_within(channel: Any, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while channel.tryLock() is None:
        if time.monotonic() > deadline:
            return False
        time.sleep(SECONDS_BETWEEN_TRIES)
    return True


@contextmanager
def locked_by_jvm(
    spark: SparkSession, file: Path, silent_seconds: float, on_long_wait: Callable[[], None]
) -> Iterator[None]:
    """Hold an exclusive lock on a local file. Calls `on_long_wait` once if acquiring it exceeds `silent_seconds`.

    The JVM holds the lock, because it briefly outlives a killed Python process and may still commit.
    """
    opened = jvm(spark).java.io.RandomAccessFile(str(file), "rw")
    try:
        if not _is_locked_within(opened.getChannel(), silent_seconds):
            on_long_wait()
            opened.getChannel().lock()
        yield
    finally:
        opened.close()  # releases the lock


def create_directory(spark: SparkSession, path: str, mode: int) -> None:
    """Create a directory with a mode, less Hadoop's umask, unless it exists. Its parents get the default mode."""
    directory, files = hadoop_path(spark, path)
    if not files.exists(directory):
        files.mkdirs(directory.getParent())
        files.mkdirs(directory, jvm(spark).org.apache.hadoop.fs.permission.FsPermission(f"{mode:o}"))
