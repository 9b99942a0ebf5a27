"""Write a DataFrame to temporary Parquet files, because a put needs two identical passes over its input."""

import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, MapType, StructType, VariantType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import normalized
from commitlake.pipelines.messaging.inputs.files import InputListing, list_input
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.splits import FEW_CORES, MIN_SPLIT_BYTES
from commitlake.pipelines.messaging.inputs.values import plain_type
from commitlake.pipelines.messaging.produce.whole_batches import (
    WRITE_OPTIONS,
    join_divided_batches,
    partition_of,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.times import JSON_TIME_FORMATS


@contextmanager
def temporarily_staged(context: JobContext, rows: DataFrame, options: InputOptions) -> Iterator[InputListing]:
    """Stage a DataFrame in files that are deleted when the block ends, even on failure."""
    directory = f"{context.store.path_of('_staging')}/{uuid.uuid4().hex}"
    try:
        stage(rows, directory, options)
        yield staged_files(context, directory, options)
    finally:
        context.store.remove(directory)


def stage(rows: DataFrame, directory: str, options: InputOptions) -> None:
    """Write the DataFrame in its own session, so that the user's query runs with the user's settings."""
    names = [name.lower() for name in rows.columns]
    if not names or len(set(names)) < len(names):
        raise BadInput(
            f"The DataFrame has the columns {rows.columns}; expected at least one, and no name twice.",
            code="INVALID_OPTION",
        )
    for column in rows.schema:
        if (storable := plain_type(column.dataType)) != column.dataType:
            rows = rows.withColumn(column.name, F.col(quoted_name(column.name)).cast(storable))
    batch = _batch_column(rows.columns, options)
    is_spread = rows.sparkSession.sparkContext.defaultParallelism > FEW_CORES
    # A message batch consists of adjacent rows in one file. Skipping tombstones can make any two rows adjacent.
    is_one_file = batch is not None and (not is_spread or options.tombstones == "skip")
    # Spark can split a Parquet file only between row groups.
    row_groups = {"parquet.block.size": str(MIN_SPLIT_BYTES)} if is_spread else {}
    (rows.coalesce(1) if is_one_file else rows).write.options(**WRITE_OPTIONS, **row_groups).parquet(
        directory
    )
    if batch is not None and not is_one_file:
        join_divided_batches(rows.sparkSession, directory, rows.schema, batch)


def _batch_column(names: Sequence[str], options: InputOptions) -> str | None:
    """Return the name of the column that forms message batches, if there is one."""
    default = None if options.row_as_body else "batch"
    source = next(
        (source for name, source in options.columns.items() if normalized(name) == "batch"), default
    )
    if source is None or source in names:
        return source
    return next((name for name in names if normalized(name) == normalized(source)), None)


def rows_checksum(rows: DataFrame, salt: str) -> int:
    """Hash the column names and values of staged rows to 63 bits, whatever the order of the rows and columns.

    The journal holds these checksums, so the formula must not change.
    """
    values = [F.lit(salt)]
    for column in sorted(rows.schema, key=lambda each: each.name):
        value = F.col(quoted_name(column.name))
        # xxhash64 skips nulls, and does not accept maps or variants.
        if isinstance(column.dataType, ArrayType | MapType | StructType | VariantType):
            value = F.to_json(value, {**JSON_TIME_FORMATS, "timeZone": "UTC", "ignoreNullFields": "false"})
        values += [F.lit(column.name), value]
    total = rows.agg(F.sum(F.xxhash64(*values).cast("decimal(38,0)"))).collect()[0][0]
    return int(total or 0) % 2**63


def staged_files(context: JobContext, directory: str, options: InputOptions) -> InputListing:
    """List staged files in partition order, with names that make sense in validation errors."""
    listing = list_input(context.spark, directory, options)
    files = tuple(
        replace(file, name=f"DataFrame partition {partition_of(file)}")
        for file in sorted(listing.files, key=partition_of)
    )
    return replace(listing, files=files)
