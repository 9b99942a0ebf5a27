"""Read typed message columns that the driver already holds as an Arrow table."""

from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.arrow import MAX_RECORDS_PER_BATCH
from commitlake.pipelines.messaging.inputs.column_names import ColumnMapping, ColumnSpec, map_columns
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.scan import FileScan

# Each split is a task, and becomes a file of the log.
SPLIT_ROWS = 20_000
_SETTINGS = {
    MAX_RECORDS_PER_BATCH: str(SPLIT_ROWS),
    # Otherwise the optimizer interprets the whole put on the driver, where no counter of offsets may run.
    "spark.sql.execution.arrow.localRelationThreshold": "0",
    # One method for a whole stage would be too large for the JIT compiler, and these few rows would not repay it.
    "spark.sql.codegen.wholeStage": "false",
}


@dataclass(frozen=True)
class ArrowReader:
    """Reads a table whose columns have the names of message columns. Its rows have no original text (`raw`)."""

    scan: FileScan
    mapping: ColumnMapping
    table: pa.Table

    def rows(self, spark: SparkSession, files: Sequence[InputFile]) -> DataFrame:
        """Return the table's rows, with a split per Arrow batch. `spark` must be the put's own copy of the session."""
        for name, value in _SETTINGS.items():
            spark.conf.set(name, value)
        rows = spark.createDataFrame(self.table)
        return rows.selectExpr("0L AS file_hash", "bigint(spark_partition_id()) AS block_start", "*")


def open_arrow(
    files: tuple[InputFile, ...], table: pa.Table, spec: ColumnSpec, options: InputOptions
) -> ArrowReader:
    """Create a reader for the table of `InputListing.of_rows`."""
    return ArrowReader(FileScan(files, {0: 0}), map_columns(table.column_names, spec, options), table)
