"""Write the data files of a planned write, and find the files that it replaces.

The checks are those of Delta's own writer: the rows must have the table's types, satisfy its constraints, and lie in the
replaced range.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import NullType, StructType

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    DataFiles,
    TableChange,
    changed_metadata,
)
from commitlake.pipelines.engine.spark_internals.sessions import cloned, make_active, moved
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.local_files import indexed_columns, write_local_rows
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.row_filter import RowFilter
from commitlake.pipelines.storage.store.snapshot import app_id
from commitlake.schemas.table import CONSTRAINT_PREFIX, Table

# Target size of an appended row group before compression. Parquet's own limit counts compressed bytes.
ROW_GROUP_BYTES = 128 * 1024**2


def write_files(table: TableLog, write: Write, base: DeltaSnapshot) -> tuple[TableChange, int]:
    """Write the rows to new files. Return the change that commits them on top of `base`, and their number.

    Raises:
        StoreError: If the rows do not fit the table, or lie outside the range that they replace.
    """
    spark, files = table.spark, DataFiles(table.spark, base)
    if (metadata := _new_metadata(write, base)) is not None:
        files.set_metadata(metadata)
    added = _write_rows(table, write, files)
    rows = sum(file.stats.get("numRecords") or files.read(spark, [file]).count() for file in added)
    removed: Sequence[AddAction] = ()
    if write.replaces is not None:
        _expect_within(spark, files, added, write, write.replaces)
        removed, survivors = _replaced_files(spark, files, write.replaces)
        added += survivors
    raised = {app_id(write.table, key): after + 1 for key, after in write.expected_versions.items()}
    versions = {**write.versions, **raised}
    is_append = write.replaces is None
    change = TableChange(
        base, "append" if is_append else "overwrite", added, removed, versions, files.metadata
    )
    return replace(change, begun_ms=files.begun_ms), rows


def _schema(metadata: Mapping[str, Any]) -> StructType:
    return StructType.fromJson(json.loads(metadata["schemaString"]))


def _new_metadata(write: Write, base: DeltaSnapshot) -> Mapping[str, Any] | None:
    """Return the metadata that adds missing constraints and columns or, if the whole table is replaced, a partitioning."""
    stored = _schema(base.metadata)
    is_whole = write.replaces is not None and not write.replaces
    addable = write.table.names if is_whole else write.table.added_columns
    new = [write.table.columns[name] for name in addable if name not in stored.names]
    constraints = write.table.constraint_properties
    if not new and write.repartition_by is None:
        return None if constraints.keys() <= base.properties.keys() else changed_metadata(base, constraints)
    return changed_metadata(base, constraints, StructType([*stored, *new]), write.repartition_by)


def _write_rows(table: TableLog, write: Write, files: DataFiles) -> list[AddAction]:
    rows, metadata = write.rows, files.metadata or files.base.metadata
    if isinstance(rows, pa.Table):
        _expect_types(write, write.table.columns, _schema(metadata))
        if not rows.num_rows or not _needs_spark(write.table, files.base, metadata):
            partition_by = metadata["partitionColumns"]
            columns = [name for name in _schema(metadata).names if name not in partition_by]
            indexed = indexed_columns(columns, metadata["configuration"])
            return write_local_rows(table.spark, table.path, rows, partition_by, indexed)
        rows = table.spark.createDataFrame(rows, write.table.columns).coalesce(1)
    if rows.columns != write.table.names:
        rows = rows.select(*write.table.names)
    _expect_types(write, rows.schema, _schema(metadata))
    if untyped := [column.name for column in rows.schema if column.dataType == NullType()]:
        rows = rows.withColumns(
            {name: F.col(name).cast(write.table.columns[name].dataType) for name in untyped}
        )
    rows = _with_row_group_limit(write, rows)
    make_active(rows.sparkSession)
    try:
        return files.write(rows)
    finally:
        make_active(table.spark)


def _needs_spark(table: Table, base: DeltaSnapshot, metadata: Mapping[str, Any]) -> bool:
    """Return whether another tool has given the table rules that only Delta's writer applies."""
    properties = metadata["configuration"].keys() - table.constraint_properties.keys()
    return (
        base.has_column_mapping
        or any(name.startswith(CONSTRAINT_PREFIX) for name in properties)
        or any(not column.nullable or column.metadata.keys() - {"comment"} for column in _schema(metadata))
    )


def _expect_types(write: Write, given: StructType, stored: StructType) -> None:
    types = {column.name: column.dataType.simpleString() for column in stored}
    for column in given:
        found, expected = column.dataType.simpleString(), types.get(column.name)
        if expected is None or found not in (expected, "void"):
            raise StoreError(
                f"The column {column.name} of {write.table.name} is {expected or 'missing'}, but the rows to write have "
                f"{found}. Nothing was committed. If another tool changed the table's schema, undo that change.",
                code="TABLE_SCHEMA_MISMATCH",
            )


def _with_row_group_limit(write: Write, rows: DataFrame) -> DataFrame:
    """Configure a large log append to get Parquet row groups of about ROW_GROUP_BYTES.

    The limit is set as a row count, estimated from the average record size.
    """
    planned = write.planned
    if planned is None or not planned.rows or planned.first_offset is None or planned.next_offset is None:
        return rows
    size_bytes = planned.next_offset - planned.first_offset
    if size_bytes <= ROW_GROUP_BYTES:
        return rows
    session = cloned(rows.sparkSession)
    row_limit = max(1, planned.rows * ROW_GROUP_BYTES // size_bytes)
    session.conf.set("parquet.block.row.count.limit", str(row_limit))
    return moved(rows, session)


def _expect_within(
    spark: SparkSession, files: DataFiles, added: Sequence[AddAction], write: Write, replaces: RowFilter
) -> None:
    unproven = [file for file in added if not replaces.must_match(file)]
    if unproven and not files.read(spark, unproven).where(~replaces.condition().eqNullSafe(True)).isEmpty():
        raise StoreError(
            f"An overwrite of {write.table.name} limited to {dict(replaces.ranges)} contained rows outside that limit. "
            "Nothing was committed. Please report this bug with the output of --debug.",
            code="INTERNAL_ERROR",
        )


def _replaced_files(
    spark: SparkSession, files: DataFiles, replaces: RowFilter
) -> tuple[list[AddAction], list[AddAction]]:
    """Return the files with rows to replace, and new files with their other rows.

    A file is read only if its metadata leaves open which rows match, so whole partitions can be damaged or missing.
    """
    candidates = [file for file in files.base.all_files() if replaces.may_match(file)]
    whole = [file for file in candidates if replaces.must_match(file)]
    if len(whole) == len(candidates):
        return whole, []
    unproven = [file for file in candidates if not replaces.must_match(file)]
    matching = files.read(spark, unproven).where(replaces.condition())
    names = {row[0] for row in matching.select("_metadata.file_name").distinct().collect()}  # one per file
    mixed = [file for file in unproven if file.base_name in names]
    survivors = files.read(spark, mixed).where(~replaces.condition().eqNullSafe(True))
    return [*whole, *mixed], files.write(survivors) if mixed else []
