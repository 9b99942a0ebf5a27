"""Content checksums of input files, which distinguish a touched or renamed file from a changed or new one."""

import os
import zlib
from collections.abc import Sequence
from urllib.parse import unquote, urlsplit

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.jvm import Py4JError
from commitlake.pipelines.messaging.inputs.files import InputFile, uri_hashes
from commitlake.pipelines.storage.log.ingestions import FILE, JournalInput, input_name

# Spark's binaryFile source loads a whole file into memory, so larger remote files use their file system's checksum.
MAX_SCANNED_BYTES = 32 * 1024**2
_CHUNK_BYTES = 1024**2


def file_entries(spark: SparkSession, files: Sequence[InputFile], identity: str) -> list[JournalInput]:
    """Describe the files for the journal, in their order. Reads them to compute checksums."""
    return [
        JournalInput(
            FILE,
            input_name(file.uri, identity),
            size_bytes=file.size_bytes,
            modified_ms=file.modified_ms,
            fingerprint=checksum,
            position=position,
            version=inode_of(file),
        )
        for position, (file, checksum) in enumerate(zip(files, fingerprints(spark, files), strict=True))
    ]


def inode_of(file: InputFile) -> int | None:
    """Return the low 63 bits of a local file's inode number, which a rename keeps."""
    try:
        return os.stat(unquote(urlsplit(file.uri).path)).st_ino % 2**63 if _is_local(file) else None
    except OSError:
        return None


def fingerprints(spark: SparkSession, files: Sequence[InputFile]) -> list[str | None]:
    """Return each file's checksum, or None if it is unavailable."""
    small_remote = [file for file in files if not _is_local(file) and file.size_bytes <= MAX_SCANNED_BYTES]
    scanned = scanned_checksums(spark, small_remote) if small_remote else {}
    return [
        _local_checksum(file) if _is_local(file) else scanned.get(file.uri) or _native_checksum(spark, file)
        for file in files
    ]


def scanned_checksums(spark: SparkSession, files: Sequence[InputFile]) -> dict[str, str]:
    """Compute the files' CRC-32 on the executors, by URI."""
    contents = spark.read.format("binaryFile").load([file.path for file in files])
    rows = contents.select(F.xxhash64("_metadata.file_path"), F.crc32("content")).collect()
    indexes = uri_hashes(spark, files)
    return {files[indexes[uri_hash]].uri: f"crc32:{crc:08x}" for uri_hash, crc in rows}


def _is_local(file: InputFile) -> bool:
    return file.uri.startswith("file:")


def _local_checksum(file: InputFile) -> str | None:
    crc = 0
    try:
        with open(unquote(urlsplit(file.uri).path), "rb") as stream:
            while chunk := stream.read(_CHUNK_BYTES):
                crc = zlib.crc32(chunk, crc)
    except OSError:
        return None  # the put itself reports an unreadable file
    return f"crc32:{crc:08x}"


def _native_checksum(spark: SparkSession, file: InputFile) -> str | None:
    """Return the HDFS checksum or the object store's ETag."""
    path, system = hadoop_path(spark, unquote(file.uri))
    if (checksum := system.getFileChecksum(path)) is not None:
        return str(checksum.toString())
    status = system.getFileStatus(path)
    try:
        etag = status.getEtag()
    except Py4JError:  # this file system has no ETags
        return None
    return f"etag:{etag}" if etag else None
