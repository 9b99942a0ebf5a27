"""Read typed inputs: Parquet files, including the types that pandas writes and Spark lacks, and Delta tables."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import Column, DataFrame, DataFrameReader, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import BinaryType, DataType, LongType, NullType, NumericType, StructField, StructType

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.delta_snapshot import listed_bytes
from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.engine.spark_internals.jvm import innermost_text
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import ColumnMapping, ColumnSpec, map_columns
from commitlake.pipelines.messaging.inputs.detection import PARQUET_MAGIC
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing, PartitionValues
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.scan import (
    ALL_FILES,
    FileScan,
    column_named,
    read_range,
    split_columns,
)
from commitlake.pipelines.messaging.inputs.values import as_text, plain_type, row_as_json
from commitlake.pipelines.uris import literal_path

_UNITS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
# The footer's length and the magic number.
_TRAILER_BYTES = 8
# Up to this many files, asking the file system for their sizes is cheaper than the job that Delta may need for the total.
_FEW_FILES = 32


@dataclass(frozen=True)
class ParquetGroup:
    """Parquet files that are read with one schema.

    Attributes:
        arrow_types: The true types of the timestamp and duration columns that Spark reads as plain integers.
    """

    files: frozenset[InputFile]
    schema: StructType
    arrow_types: Mapping[str, pa.DataType] = field(default_factory=dict)


@dataclass(frozen=True)
class ParquetReader:
    """Reads the rows of Parquet files."""

    scan: FileScan
    mapping: ColumnMapping
    groups: tuple[ParquetGroup, ...]

    def rows(self, spark: SparkSession, files: Sequence[InputFile]) -> DataFrame:
        """Read Parquet files into message or request columns. Raises BadInput if the files' types are incompatible."""
        session = _reading_nanos(spark) if any(group.arrow_types for group in self.groups) else spark
        frames = [
            self.scan.load(session, chosen, group.schema, partial(self._read, group))
            for group in self.groups
            if (chosen := [file for file in files if file in group.files])
        ]
        for name in self.mapping.sources if len(frames) > 1 else ():
            frames = _with_common_type(frames, name)
        return reduce(DataFrame.unionByName, frames)

    def _read(self, group: ParquetGroup, reader: DataFrameReader, paths: list[str]) -> DataFrame:
        restored = {name: _restored(column_named(name), kind) for name, kind in group.arrow_types.items()}
        return mapped_rows(reader.parquet(*paths), self.mapping, split_columns(), restored)


@dataclass(frozen=True)
class DeltaReader:
    """Reads the rows of one version of a Delta table."""

    scan: FileScan
    mapping: ColumnMapping
    listing: InputListing
    stored_bytes: int

    def rows(self, spark: SparkSession, files: Sequence[InputFile]) -> DataFrame:
        """Read the given data files into message or request columns, plus each row's file split and JSON form."""
        table = _delta_table(spark, self.listing)
        if self.listing.is_subset or len(files) < len(self.scan.files):
            if self.listing.partition_values is not None:
                return self._parquet_rows(spark, files, table.schema, self.listing.partition_values)
            wanted = set(files)
            hashes = [
                file_hash for file_hash, index in self.scan.hashes.items() if self.scan.files[index] in wanted
            ]
            table = table.where(F.xxhash64("_metadata.file_path").isin(hashes))
        return mapped_rows(table, self.mapping, split_columns())

    def _parquet_rows(
        self,
        spark: SparkSession,
        files: Sequence[InputFile],
        schema: StructType,
        partition_values: Mapping[str, PartitionValues],
    ) -> DataFrame:
        """Read Delta data files as plain Parquet. Delta cannot skip files by path, so it would scan the whole table."""
        hashes = sorted(self.scan.hashes)
        by_file = [partition_values[self.scan.files[self.scan.hashes[each]].uri] for each in hashes]
        file_index = search(np.array(hashes, np.int64), F.xxhash64("_metadata.file_path"))
        partitions = {}
        for name in {name for values in by_file for name in values}:
            # The Delta protocol treats an empty partition value as null.
            texts = json.dumps([values.get(name) or None for values in by_file])
            partitions[name] = F.get(F.from_json(F.lit(texts), "array<string>"), file_index).cast(
                schema[name].dataType
            )
        # recursiveFileLookup turns off partition inference: only the Delta log defines partition values.
        reader = spark.read.options(**ALL_FILES, recursiveFileLookup=True).schema(schema)
        rows = reader.parquet(*[literal_path(unquote(file.uri)) for file in files])
        return mapped_rows(rows, self.mapping, split_columns(), partitions)


def mapped_rows(
    table: DataFrame,
    mapping: ColumnMapping,
    leading: Sequence[Column] = (),
    overrides: Mapping[str, Column] | None = None,
) -> DataFrame:
    """Rename a table's columns to message or request columns, and add the original row as JSON (`raw`) for errors."""
    values = {name: column_named(name) for name in table.columns} | dict(overrides or {})
    for each in table.schema:
        if (plain := plain_type(each.dataType)) != each.dataType:
            values[each.name] = values[each.name].cast(plain)
    printable = [
        (F.base64(values[each.name]) if each.dataType == BinaryType() else values[each.name]).alias(each.name)
        for each in table.schema
    ]
    columns = {target: values.get(name, F.lit(None)) for target, (name,) in mapping.sources.items()}
    if mapping.body_fields is not None:
        columns["body"] = row_as_json({name: values.get(name, F.lit(None)) for name in mapping.body_fields})
    raw = F.to_json(F.struct(*printable)).alias("raw")
    return table.select(*leading, raw, *[value.alias(name) for name, value in columns.items()])


def open_delta(
    spark: SparkSession, scan: FileScan, spec: ColumnSpec, options: InputOptions, listing: InputListing
) -> DeltaReader:
    """Create a reader for a Delta table, matching its columns to message or request columns."""
    table = _delta_table(spark, listing)
    if listing.is_subset or len(listing.files) <= _FEW_FILES:
        statuses = sizes_and_times(spark, [file.uri for file in listing.files])
        stored_bytes = sum(status[0] for status in statuses if status is not None)
    else:
        stored_bytes = listed_bytes(table)
    return DeltaReader(scan, map_columns(table.columns, spec, options), listing, stored_bytes)


def open_parquet(
    spark: SparkSession, scan: FileScan, spec: ColumnSpec, options: InputOptions
) -> ParquetReader:
    """Create a reader for Parquet files, matching their columns to message or request columns.

    Normally Spark merges the schemas. The driver reads every footer only if Spark cannot, or could misread a column.
    """

    def mapping_of(names: Sequence[str]) -> ColumnMapping:
        return map_columns(list(dict.fromkeys([*names, *scan.partitions])), spec, options)

    first = _footer_schema(spark, scan.files[0])
    if not any(map(_is_foreign, first.types)) and (merged := _merged_schema(spark, scan.files)) is not None:
        mapping = mapping_of(merged.names)
        # In any of the files, an integer delay may really be a duration in another unit.
        if "delay_ms" not in mapping.sources or not any(
            pa.types.is_duration(kind)
            for file in scan.files[1:]
            for kind in _footer_schema(spark, file).types
        ):
            return ParquetReader(scan, mapping, (ParquetGroup(frozenset(scan.files), merged),))
    by_schema: dict[pa.Schema, list[InputFile]] = {first: [scan.files[0]]}
    for file in scan.files[1:]:
        by_schema.setdefault(_footer_schema(spark, file), []).append(file)
    mapping = mapping_of([name for schema in by_schema for name in schema.names])
    return ParquetReader(
        scan, mapping, tuple(_group(spark, files, schema, mapping) for schema, files in by_schema.items())
    )


def _delta_table(spark: SparkSession, listing: InputListing) -> DataFrame:
    return (
        spark.read.format("delta").options(**ALL_FILES, versionAsOf=str(listing.version)).load(listing.path)
    )


def _merged_schema(spark: SparkSession, files: Sequence[InputFile]) -> StructType | None:
    try:
        return (
            spark.read.options(**ALL_FILES, mergeSchema=True).parquet(*[file.path for file in files]).schema
        )
    except Exception as failure:
        if "cancelled" in innermost_text(failure):
            raise
        return None  # reading the footers one by one resolves the conflict or names the file


def _footer_schema(spark: SparkSession, file: InputFile) -> pa.Schema:
    trailer = read_range(spark, file, max(file.size_bytes - _TRAILER_BYTES, 0), _TRAILER_BYTES)
    length = int.from_bytes(trailer[:4], "little") + _TRAILER_BYTES
    if not trailer.endswith(PARQUET_MAGIC) or length > file.size_bytes:
        raise _unreadable(file, "it has no Parquet footer, so it is truncated or in another format")
    footer = pa.BufferReader(PARQUET_MAGIC + read_range(spark, file, file.size_bytes - length, length))
    try:
        # Spark's legacy INT96 timestamps must not be mistaken for nanosecond ones.
        parquet = pq.ParquetFile(footer, coerce_int96_timestamp_unit="us")
        uuids = {column.path for column in parquet.schema if column.logical_type.type == "UUID"}
        return pa.schema(
            [(each.name, pa.uuid() if each.name in uuids else each.type) for each in parquet.schema_arrow]
        )
    except (pa.ArrowException, OSError) as failure:
        raise _unreadable(file, str(failure)) from failure


def _unreadable(file: InputFile, reason: str) -> BadInput:
    return BadInput(f"{file.name} cannot be read as parquet: {reason}.", code="INPUT_MALFORMED")


def _is_read_as_long(kind: pa.DataType) -> bool:
    return bool(pa.types.is_duration(kind) or (pa.types.is_timestamp(kind) and kind.unit == "ns"))


def _is_unsupported(kind: pa.DataType) -> bool:
    return bool(kind == pa.uuid() or pa.types.is_time(kind) or pa.types.is_float16(kind))


def _is_foreign(kind: pa.DataType) -> bool:
    return _is_read_as_long(kind) or _is_unsupported(kind) or pa.types.is_null(kind)


def _group(
    spark: SparkSession, files: Sequence[InputFile], arrow: pa.Schema, mapping: ColumnMapping
) -> ParquetGroup:
    """Derive the Spark read schema for Parquet files that share an Arrow schema, omitting ignored columns."""
    used = [each for each in arrow if each.name in mapping.used and not pa.types.is_null(each.type)]
    for each in used:
        children = [each.type.field(index).type for index in range(each.type.num_fields)]
        if _is_unsupported(each.type) or any(
            _is_unsupported(kind) or _is_read_as_long(kind) for kind in children
        ):
            raise BadInput(
                f"Column {each.name} of {files[0].name} has the type {each.type}, which Spark cannot read. "
                "Cast it to a string when writing the file.",
                code="INPUT_COLUMN_TYPE",
            )
    longs = {each.name: each.type for each in used if _is_read_as_long(each.type)}
    plain = pa.schema([each for each in used if each.name not in longs])
    try:
        if any(
            map(_is_unsupported, arrow.types)
        ):  # Spark's own inference fails even on a column that is not read
            inferred = from_arrow_schema(plain, prefer_timestamp_ntz=True)
        else:
            inferred = _reading_nanos(spark).read.parquet(files[0].path).schema
    except Exception as failure:
        raise _unreadable(files[0], innermost_text(failure)) from failure
    fields = [
        StructField(each.name, LongType()) if each.name in longs else inferred[each.name] for each in used
    ]
    return ParquetGroup(frozenset(files), StructType(fields), longs)


def _reading_nanos(spark: SparkSession) -> SparkSession:
    session = cloned(spark)
    session.conf.set("spark.sql.legacy.parquet.nanosAsLong", "true")
    return session


def _restored(count: Column, kind: pa.DataType) -> Column:
    """Convert a column that Spark read as plain integers back to the duration or timestamp of Arrow type `kind`."""
    if pa.types.is_duration(kind):
        return (count.cast("decimal(19,0)") / _UNITS_PER_SECOND[kind.unit]).cast("interval second")
    instant = F.timestamp_micros(F.call_function("div", count, F.lit(1_000)))
    return instant if kind.tz else instant.cast("timestamp_ntz")  # the session's time zone is UTC


def _with_common_type(frames: Sequence[DataFrame], name: str) -> list[DataFrame]:
    """Give a column one type across files. pandas, for example, writes integers as doubles if a file has a null."""
    kinds: list[DataType] = [frame.schema[name].dataType for frame in frames]
    distinct = {kind.simpleString() for kind in kinds if kind != NullType()}
    if len(distinct) <= 1:
        return list(frames)
    # A sharding key must stay a number, because a string hashes differently.
    if name != "sharding_key" and all(isinstance(kind, NumericType | NullType) for kind in kinds):
        return [
            frame.withColumn(name, as_text(F.col(name), kind))
            for frame, kind in zip(frames, kinds, strict=True)
        ]
    raise BadInput(
        f"Column {name} has different types in different files: {', '.join(sorted(distinct))}. "
        "Write it with one type, or pass the files separately.",
        code="INPUT_SCHEMA_MISMATCH",
    )
