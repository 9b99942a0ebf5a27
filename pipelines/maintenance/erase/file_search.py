"""Find out which of a table's data files hold certain rows."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructField

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_schemas import physical_name, physical_schema
from commitlake.pipelines.engine.spark_internals.delta_snapshot import STRICT_READ, DeltaSnapshot
from commitlake.pipelines.storage.store.direct_reads import MAX_DIRECT_FILES, SMALL_BYTES
from commitlake.pipelines.storage.store.old_files import StoredFile, list_files
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.uris import literal_path

FILE_NAME = "commitlake_file_name"

# Filters a table's rows. They have the base name of their file in FILE_NAME, which it must keep.
FindRows = Callable[[DataFrame], DataFrame]


def current_files_holding(spark: SparkSession, version: DeltaSnapshot, find: FindRows) -> list[str]:
    """Return the base names of a table version's files in which `find` keeps a row."""
    if version.is_empty:
        return []
    files, rows = version.listed_files, None
    if files and len(files) <= MAX_DIRECT_FILES:
        with suppress(AnalysisException):  # a file is missing, which Delta reports if it has to read it
            rows = scan_files(spark, version, {file.name: file.size for file in files}, STRICT_READ)
    if rows is None:
        note_large_read(spark)
        rows = _with_file_names(version.read(spark))
    return _file_names(find(rows))


def files_holding(
    spark: SparkSession, path: str, files: Sequence[StoredFile], find: FindRows, skips_damaged: bool = False
) -> list[StoredFile]:
    """Return those of a table's unused files in which `find` keeps a row. `skips_damaged` ignores half-written ones."""
    if not files:
        return []
    options = {"ignoreMissingFiles": "true", "ignoreCorruptFiles": str(skips_damaged).lower()}
    sizes = {file.name: file.size_bytes for file in files}
    try:
        rows = scan_files(spark, TableLog(spark, path).newest(), sizes, options)
    except AnalysisException:  # a cut of the history may have deleted some since they were listed
        listed = {file.name for file in list_files(spark, path)}
        if listed >= sizes.keys():
            raise
        return files_holding(
            spark, path, [file for file in files if file.name in listed], find, skips_damaged
        )
    found = set(_file_names(find(rows)))
    return [file for file in files if file.base_name in found]


def scan_files(
    spark: SparkSession, version: DeltaSnapshot, sizes: Mapping[str, int], options: Mapping[str, str]
) -> DataFrame:
    """Read files as plain Parquet, which saves replaying the Delta log. Small ones get one task, and so no shuffle."""
    columns = physical_schema(version.schema) if version.has_column_mapping else version.schema
    reader = spark.read.schema(columns).options(basePath=version.path, **options)
    rows = _with_file_names(reader.parquet(*(literal_path(f"{version.path}/{name}") for name in sizes)))
    if version.has_column_mapping:
        rows = rows.select(*map(_with_logical_names, version.schema), FILE_NAME)
    if len(sizes) <= MAX_DIRECT_FILES and sum(sizes.values()) <= SMALL_BYTES:
        return rows.coalesce(1)
    note_large_read(spark)
    return rows


def _with_logical_names(field: StructField) -> Column:
    return F.col(quoted_name(physical_name(field))).cast(field.dataType).alias(field.name)


def _with_file_names(rows: DataFrame) -> DataFrame:
    return rows.withColumn(FILE_NAME, F.col("_metadata.file_name"))


def _file_names(rows: DataFrame) -> list[str]:
    return sorted(row[0] for row in rows.select(FILE_NAME).distinct().collect())  # one row per file
