"""Exchange Arrow data with Spark: vectorized UDFs, batch sizes and small local DataFrames."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import StructType, _make_type_verifier

from commitlake.pipelines.errors import BadInput

MAX_RECORDS_PER_BATCH = "spark.sql.execution.arrow.maxRecordsPerBatch"
MAX_BYTES_PER_BATCH = "spark.sql.execution.arrow.maxBytesPerBatch"
# Spark's default limit for a batch, and the value that disables the limit.
BATCH_BYTES, NO_LIMIT = 64 * 1024**2, str(2**31 - 1)
# Below this many rows, the per-batch overhead outweighs the saving.
MIN_BATCH_ROWS = 1_000


@contextmanager
def row_limited_batches(spark: SparkSession, largest_row: int) -> Iterator[None]:
    """Speed up transfers to Python by capping Arrow batches by row count instead of measuring their bytes.

    Applies within the block. No row may exceed `largest_row` bytes.

    With a byte limit, Spark measures the batch after every row, which is a third of the transfer time for 300-byte
    messages. The row limit keeps batches within the same size. Does nothing if it would be below MIN_BATCH_ROWS.
    """
    rows = BATCH_BYTES // max(largest_row, 1)
    if rows < MIN_BATCH_ROWS:
        yield
        return
    configured = spark.sparkContext._conf  # getConf() would copy every setting, one JVM call at a time
    spark.conf.set(MAX_RECORDS_PER_BATCH, min(rows, int(configured.get(MAX_RECORDS_PER_BATCH, "10000"))))
    spark.conf.set(MAX_BYTES_PER_BATCH, NO_LIMIT)
    try:
        yield
    finally:
        # Restore the application's value. The value on entry may have been set by another thread.
        for name in (MAX_RECORDS_PER_BATCH, MAX_BYTES_PER_BATCH):
            value = configured.get(name)
            spark.conf.unset(name) if value is None else spark.conf.set(name, value)


def over_columns(function: Callable[..., pa.Array], return_type: str, *columns: Column) -> Column:
    """Apply an element-wise function of Arrow arrays to columns."""
    # Spark infers the UDF type from the annotations.
    names = function.__code__.co_varnames[: len(columns)]
    function.__annotations__ = {**dict.fromkeys(names, pa.Array), "return": pa.Array}
    arrow_udf: Any = F.arrow_udf  # its stubs have no overload for an inferred type
    return arrow_udf(function, return_type)(*columns)


def frame_of(spark: SparkSession, rows: Sequence[Any], columns: StructType | str) -> DataFrame:
    """Create a DataFrame from a few local rows, which `table_of` converts.

    `createDataFrame` would send a list through a Python worker, and the first worker takes over a second to start.
    """
    schema: Any = StructType.fromDDL(columns) if isinstance(columns, str) else columns
    table: Any = table_of(rows, schema)
    return spark.createDataFrame(table, schema)


def arrow_schema(schema: StructType) -> pa.Schema:
    """Return the Arrow schema in which Spark exchanges such rows."""
    return to_arrow_schema(schema)


def table_of(rows: Sequence[Any], schema: StructType) -> pa.Table:
    """Convert local rows to Arrow: tuples in column order, or mappings in which a missing key is null.

    Raises:
        PySparkTypeError, PySparkValueError: If a value does not fit its column. Arrow alone would truncate 1.5 to 1.
        BadInput: If a string cannot be encoded as UTF-8, such as a command-line argument in another encoding.
    """
    verify = _make_type_verifier(schema)
    for row in rows:
        verify(row)
    fields = to_arrow_schema(schema)
    try:
        arrays: list[pa.Array] = [
            pa.array(
                [row.get(field.name) if isinstance(row, Mapping) else row[index] for row in rows], field.type
            )
            for index, field in enumerate(fields)
        ]
    except UnicodeEncodeError as failure:
        raise BadInput(f"{failure.object!r} is not valid UTF-8 text.", code="INVALID_UTF8") from failure
    return pa.Table.from_arrays(arrays, schema=fields)
