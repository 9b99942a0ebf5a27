"""Read tiny data files on S3 through the driver.

Spark needs 7 to 20 requests per Parquet file and query: existence checks, the footer, then each column range. A job queries
the same few files of recent appends several times, so one cached GET per file removes most of a small cycle's requests.
"""

from collections.abc import Mapping
from functools import lru_cache, partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.files import read_bytes

# Limits per read: stored bytes, rows, and uncompressed bytes of log records.
MAX_STORED_BYTES, MAX_ROWS, MAX_RECORD_BYTES = 256 * 1024, 1_000, 512 * 1024
CACHED_FILES = 128


class TinyFileReader:
    """Reads small Parquet files with one S3 request each, and caches their bytes because data files never change."""

    def __init__(self, spark: SparkSession) -> None:
        self._spark = spark
        self._cached = lru_cache(CACHED_FILES)(partial(read_bytes, spark))

    def content(self, path: str, size_bytes: int) -> bytes:
        """Download a file. Only tiny ones are cached, which bounds the cache at 32 MiB."""
        if size_bytes > MAX_STORED_BYTES:
            return read_bytes(self._spark, path, size_bytes)
        return self._cached(path, size_bytes)

    def read(self, sizes: Mapping[str, int], columns: StructType) -> DataFrame | None:
        """Download a few small Parquet files on the driver and return their rows as a DataFrame.

        `sizes` maps each file's path to its size in bytes. Returns None if the files are too large or unreadable, in
        which case the caller lets Spark scan them.
        """
        if sum(sizes.values()) > MAX_STORED_BYTES:
            return None
        try:
            files = [pq.ParquetFile(pa.BufferReader(self.content(*file))) for file in sizes.items()]
            if sum(file.metadata.num_rows for file in files) > MAX_ROWS:
                return None
            # Bodies can compress a thousandfold, so check their size before decoding them.
            if "body" in columns.names and sum(map(record_bytes, files)) > MAX_RECORD_BYTES:
                return None
            rows = [row for file in files for row in file.read().to_pylist(maps_as_pydicts="strict")]
        except pa.ArrowException, OSError, UnicodeDecodeError:
            return None  # Spark reads invalid UTF-8, and reports damaged files in the usual way
        return frame_of(self._spark, rows, columns).coalesce(len(files))


def record_bytes(file: Any) -> int:
    """Return the uncompressed size of the records in a `ParquetFile` of the log."""
    return int(pc.sum(file.read(["size_bytes"], use_threads=False)["size_bytes"]).as_py() or 0)
