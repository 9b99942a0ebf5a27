"""Write rows that the driver already holds, such as offsets or a job's result, as Delta data files without a Spark job."""

import json
import math
import re
import uuid
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.files import write_bytes
from commitlake.pipelines.storage.store.threads import map_files
from commitlake.pipelines.times import system_time_ms

# Delta's defaults: the number of leading columns with statistics, and the characters that it keeps of a string.
INDEXED_COLUMNS, STRING_PREFIX = 32, 32

# The characters that Hive and Spark escape in the name of a partition's directory.
_ESCAPED = re.compile(r"""[\x00-\x1f\x7f"#%'*/:=?\\{\[\]^]""")
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_LAST_CHARACTER = "\U0010ffff"

Partition = dict[str, str | None]


def write_local_rows(
    spark: SparkSession, path: str, rows: pa.Table, partition_by: Sequence[str], indexed: Collection[str]
) -> list[AddAction]:
    """Write one file per partition under the table at `path`, with statistics of the `indexed` columns only."""
    return map_files(spark, partial(_write_file, spark, path, indexed), list(_partitions(rows, partition_by)))


def indexed_columns(columns: Sequence[str], properties: dict[str, str]) -> list[str]:
    """Return those of a table's data columns for which its properties ask for statistics."""
    if (listed := properties.get("delta.dataSkippingStatsColumns")) is not None:
        names = {name.strip().strip("`").lower() for name in listed.split(",")}
        return [column for column in columns if column.lower() in names]
    count = int(properties.get("delta.dataSkippingNumIndexedCols", INDEXED_COLUMNS))
    return list(columns if count < 0 else columns[:count])


def file_statistics(rows: pa.Table, indexed: Collection[str]) -> dict[str, Any]:
    """Compute Delta's statistics of a file. Like Delta, it keeps only a prefix of a long string."""
    least, greatest, nulls = {}, {}, {}
    for name in (name for name in rows.column_names if name in indexed):
        column = rows[name]
        nulls[name] = column.null_count
        if pa.types.is_string(column.type) or pa.types.is_integer(column.type) or _is_finite(column):
            bounds = pc.min_max(column).as_py()
            if bounds["min"] is not None:
                least[name], greatest[name] = _widened(bounds["min"], bounds["max"])
    return {"numRecords": rows.num_rows, "minValues": least, "maxValues": greatest, "nullCount": nulls}


def _is_finite(column: pa.ChunkedArray) -> bool:
    return pa.types.is_floating(column.type) and all(map(math.isfinite, column.drop_null().to_pylist()))


def _widened(least: Any, greatest: Any) -> tuple[Any, Any]:
    if not isinstance(least, str):
        return least, greatest
    # The appended character must exceed the one that it replaces.
    end = STRING_PREFIX
    while greatest[end : end + 1] == _LAST_CHARACTER:
        end += 1
    return least[:STRING_PREFIX], greatest if len(greatest) <= end else greatest[:end] + _LAST_CHARACTER


def _partitions(rows: pa.Table, partition_by: Sequence[str]) -> Iterator[tuple[Partition, pa.Table]]:
    if not partition_by:
        yield from [({}, rows)] if rows.num_rows else []
        return
    indexes = defaultdict(list)
    for index, values in enumerate(zip(*(rows[name].to_pylist() for name in partition_by), strict=True)):
        # Delta stores an empty partition value as null.
        indexes[tuple(None if value in (None, "") else str(value) for value in values)].append(index)
    stored = rows.drop_columns(list(partition_by))
    for values, of_partition in indexes.items():
        yield dict(zip(partition_by, values, strict=True)), stored.take(of_partition)


def _write_file(
    spark: SparkSession, path: str, indexed: Collection[str], part: tuple[Partition, pa.Table]
) -> AddAction:
    partition, rows = part
    directories = "".join(f"{name}={_escaped(value)}/" for name, value in partition.items())
    name = f"{directories}part-00000-{uuid.uuid4()}.c000.zstd.parquet"
    buffer = pa.BufferOutputStream()
    pq.write_table(rows, buffer, compression="zstd", store_schema=False)
    content = buffer.getvalue().to_pybytes()
    write_bytes(spark, f"{path}/{name}", content)
    return AddAction(
        {
            "path": quote(name, safe="/="),
            "partitionValues": partition,
            "size": len(content),
            "modificationTime": system_time_ms(),
            "stats": json.dumps(file_statistics(rows, indexed), ensure_ascii=False, separators=(",", ":")),
        }
    )


def _escaped(value: str | None) -> str:
    return _NULL_PARTITION if value is None else _ESCAPED.sub(lambda found: f"%{ord(found[0]):02X}", value)
