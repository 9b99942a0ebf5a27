"""Read chosen data files without Delta, which replays a table's log in Spark jobs before it scans a new version."""

from collections.abc import Callable, MutableMapping, Sequence
from functools import reduce
from itertools import batched

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StringType, StructType

from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.engine.spark_internals.arrow import arrow_schema, frame_of
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction, row_count
from commitlake.pipelines.engine.spark_internals.delta_snapshot import STRICT_READ, listed_bytes
from commitlake.pipelines.engine.spark_internals.files import read_bytes
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.pipelines.storage.store.tiny_files import TinyFileReader, record_bytes
from commitlake.pipelines.uris import literal_path, local_path
from commitlake.schemas import COMMITLOG, DERIVED, MESSAGE_INDEX, Table

# Most partitions and files for Spark to read directly. Each partition needs its own scan, and each file a status request.
MAX_DIRECT_PARTITIONS, MAX_DIRECT_FILES = 8, 32
# A lookup of many keys touches most files of the index, but few of their pages, so several scans are faster than Delta.
MAX_INDEX_SCANS = 4
# Up to this size, planning and scheduling a query take longer than reading its files.
SMALL_BYTES = 4 * 1024**2
# Most files for the driver to read itself. It keeps their rows, so a long-running job reads each file once.
MAX_COLLECTED_FILES = 1_000
# Most files and bytes that the driver downloads for their footers, which saves a query.
MAX_FOOTERS, MAX_FOOTER_FILE_BYTES = 4, 1024**2
# Most stored bytes, rows and bytes of log records that `read_to_arrow` decodes, before any row is filtered out.
MAX_DECODED_BYTES, MAX_DECODED_ROWS, MAX_DECODED_RECORD_BYTES = 2 * 1024**2, 20_000, 8 * 1024**2

# The name and value of each partition column.
Partition = tuple[tuple[str, str | None], ...]


def are_small(files: Sequence[AddAction]) -> bool:
    """Return whether one Spark task can read the files without delaying a query."""
    return len(files) <= MAX_DIRECT_FILES and sum(file.size for file in files) <= SMALL_BYTES


def fit_the_driver(files: Sequence[AddAction]) -> bool:
    """Return whether the files of a bookkeeping table are few and small enough for `collect_files`."""
    return len(files) <= MAX_COLLECTED_FILES and sum(file.size for file in files) <= SMALL_BYTES


def read_files(
    spark: SparkSession, path: str, table: Table, files: Sequence[AddAction], tiny: TinyFileReader | None
) -> DataFrame | None:
    """Scan data files of the table at `path` as plain Parquet.

    Returns None if they are too many, span too many partitions or one is missing or has another size. A direct read fails
    during analysis for a missing file and skips an empty one, whereas a Delta read fails if either is scanned.
    """
    if table is MESSAGE_INDEX and MAX_DIRECT_FILES < len(files) <= MAX_DIRECT_FILES * MAX_INDEX_SCANS:
        return read_in_scans(spark, path, table, files, tiny)
    by_partition: dict[Partition, dict[str, int]] = {}
    for file in files[: MAX_DIRECT_FILES + 1]:
        by_partition.setdefault(tuple(file.partition.items()), {})[f"{path}/{file.name}"] = file.size
    if len(files) > MAX_DIRECT_FILES or len(by_partition) > MAX_DIRECT_PARTITIONS:
        return None
    if not files:
        return frame_of(spark, [], table.columns)
    stored = StructType([column for column in table.columns if column.name not in files[0].partition])
    parts = []
    for partition, sizes in by_partition.items():
        rows = tiny.read(sizes, stored) if tiny is not None and table in (COMMITLOG, *DERIVED) else None
        if rows is None:
            try:
                rows = spark.read.schema(stored).options(**STRICT_READ).parquet(*map(literal_path, sizes))
            except AnalysisException:
                return None
            if listed_bytes(rows) != sum(sizes.values()):
                return None
        parts.append(rows.select(*_with_partition(table, partition)) if partition else rows)
    return reduce(DataFrame.unionAll, parts)


def read_in_scans(
    spark: SparkSession, path: str, table: Table, files: Sequence[AddAction], tiny: TinyFileReader | None
) -> DataFrame | None:
    """Like `read_files`, with one scan per MAX_DIRECT_FILES files. There must be at least one file."""
    batches = batched(files, MAX_DIRECT_FILES, strict=False)
    scans = [read_files(spark, path, table, batch, tiny) for batch in batches]
    found = [scan for scan in scans if scan is not None]
    return reduce(DataFrame.union, found) if len(found) == len(scans) else None


@per_application_by(lambda table, partition: (table.name, partition))
def _with_partition(table: Table, partition: Partition) -> list[Column]:
    """Select a data file's columns with the partition values, which are the leading columns of every table."""
    values = dict(partition)
    leading = table.columns.fields[: len(values)]
    return [*(F.lit(values[each.name]).cast(each.dataType).alias(each.name) for each in leading), F.col("*")]


def is_always_null(spark: SparkSession, path: str, files: Sequence[AddAction], column: str) -> bool:
    """Return True if the Parquet footers of a few small files show that a top-level column has no values."""
    if len(files) > MAX_FOOTERS or sum(file.size for file in files) > MAX_FOOTER_FILE_BYTES:
        return False
    for file in files:
        uri = f"{path}/{file.name}"
        try:
            footer = pq.read_metadata(local_path(uri) or pa.BufferReader(read_bytes(spark, uri, file.size)))
        except pa.ArrowException, OSError:
            return False
        paths = [footer.schema.column(index).path for index in range(footer.num_columns)]
        for group in map(footer.row_group, range(footer.num_row_groups)):
            statistics = group.column(paths.index(column)).statistics if column in paths else None
            if statistics is None or statistics.null_count != group.num_rows:
                return False
    return True


def read_to_arrow(
    content: Callable[[str, int], bytes], path: str, table: Table, files: Sequence[AddAction]
) -> pa.Table | None:
    """Decode a few small data files of the log or a derived table on the driver.

    Returns None if they are too large, or if one is unreadable, so that Spark reports it in the usual way.

    Args:
        content: Reads a file, given its path and size.
    """
    if len(files) > MAX_DIRECT_FILES or sum(file.size for file in files) > MAX_DECODED_BYTES:
        return None
    if (count := row_count(files)) is None or count > MAX_DECODED_ROWS:
        return None
    schema, parts, room = arrow_schema(table.columns), [], MAX_DECODED_RECORD_BYTES
    try:
        for file in files:
            stored = pq.ParquetFile(pa.BufferReader(content(f"{path}/{file.name}", file.size)))
            # Bodies can compress a thousandfold, so check their size before decoding them.
            if table is COMMITLOG and (room := room - record_bytes(stored)) < 0:
                return None
            rows = stored.read(use_threads=False)
            rows.validate(full=True)  # only Spark copes with invalid UTF-8
            rows = with_values(rows, **file.partition)  # some writers also store these columns
            missing = set(schema.names) - set(rows.column_names)
            if not missing <= set(table.added_columns):
                return None
            rows = with_values(rows, **dict.fromkeys(missing, pa.nulls(rows.num_rows)))
            parts.append(rows.select(schema.names).cast(schema))
    except pa.ArrowException, OSError:
        return None
    return pa.concat_tables(parts) if parts else schema.empty_table()


def collect_files(
    spark: SparkSession,
    path: str,
    table: Table,
    files: Sequence[AddAction],
    kept: MutableMapping[str, Sequence[Row]],
) -> list[Row] | None:
    """Read data files with pyarrow, which is about 100 times faster than a Spark job for a few rows.

    `kept` caches the rows by file name. Returns None if a file is unreadable, so that Spark reports it in the usual way.
    """
    assert all(table.columns[name].dataType == StringType() for name in table.partition_by), table.name
    row_of = Row(*table.names)

    def rows_of(file: AddAction) -> Sequence[Row]:
        content = pa.BufferReader(read_bytes(spark, f"{path}/{file.name}", file.size))
        stored = pq.ParquetFile(content).read(use_threads=False).to_pylist(maps_as_pydicts="strict")
        return [row_of(*map({**row, **file.partition}.get, table.names)) for row in stored]

    known = dict(kept)  # another thread may drop entries meanwhile
    unread = [file for file in files if file.name not in known]
    try:
        known |= zip((file.name for file in unread), map_files(spark, rows_of, unread), strict=True)
    except pa.ArrowException, OSError:
        return None
    kept.update({file.name: known[file.name] for file in unread})
    return [row for file in files for row in known[file.name]]
