"""Keep message batches whole in staged Parquet files that several tasks have written.

A batch consists of adjacent rows in one file, but a task's rows may end in the middle of one.
"""

from collections.abc import Sequence

import numpy as np
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.files import delete_if_empty
from commitlake.pipelines.messaging.inputs.files import InputFile, files_at
from commitlake.pipelines.messaging.inputs.scan import ALL_FILES, column_named
from commitlake.pipelines.messaging.inputs.values import as_text
from commitlake.pipelines.storage.log.offset_columns import last_not_above

# Staged files are short-lived, so favour speed. These options also override the settings of the DataFrame's session.
WRITE_OPTIONS = {
    "compression": "snappy",
    "maxRecordsPerFile": "0",
    "parquet.enable.dictionary#body": "false",
}
# Up to this size, joining the files costs less than looking for divided batches.
ONE_FILE_BYTES = 1024**2
# Upper bound on the rows of a file, used to pack a file's index and a row number into one long.
_ROWS = 2**40


def partition_of(file: InputFile) -> int:
    """Return the number of the task that wrote a staged file."""
    return int(file.name.split("-")[1])


def join_divided_batches(spark: SparkSession, directory: str, schema: StructType, column: str) -> None:
    """If a batch continues in the next file, rewrite the files in the same row order, each beginning with a new batch.

    Args:
        column: The name of the column that holds the batch.
    """
    files = sorted(files_at(spark, directory), key=partition_of)
    if len(files) < 2:
        return
    scan = spark.read.options(**ALL_FILES).schema(schema).parquet(*[file.path for file in files])
    rows = scan.select(
        _file_index(files).alias("file"),
        F.col("_metadata.row_index").alias("row"),
        as_text(column_named(column), schema[column].dataType).alias("batch"),
        F.struct(*map(column_named, schema.names)).alias("given"),
    )
    starts = [] if sum(file.size_bytes for file in files) <= ONE_FILE_BYTES else _moved_starts(rows)
    if starts is None:
        return
    position = F.col("file") * _ROWS + F.col("row")
    parts = rows.repartitionById(len(starts) + 1, last_not_above(np.array(starts, np.int64), position) + 1)
    ordered = parts.sortWithinPartitions("file", "row").select("given.*")
    ordered.write.mode("append").options(**WRITE_OPTIONS).parquet(directory)
    for file in files:
        delete_if_empty(spark, file.location)


def _file_index(files: Sequence[InputFile]) -> Column:
    partition = F.split("_metadata.file_name", "-")[1].cast("long")
    return search(np.array([partition_of(file) for file in files], np.int64), partition).cast("long")


def _moved_starts(rows: DataFrame) -> list[int] | None:
    """Return the position of the first row in each later file that continues no batch, or None if no batch is divided.

    A file that lies entirely within one batch has no such row.
    """
    last = rows.groupBy((F.col("file") + 1).alias("file")).agg(F.max_by("batch", "row").alias("before"))
    is_new = ~F.coalesce(F.col("batch") == F.col("before"), F.lit(False))
    # Broadcasts and collects one row per file.
    firsts = (
        rows.join(F.broadcast(last), "file")
        .groupBy("file")
        .agg(F.min(F.when(is_new, F.col("row"))))
        .collect()
    )
    if all(row == 0 for _, row in firsts):
        return None
    return sorted(file * _ROWS + row for file, row in firsts if row is not None)
