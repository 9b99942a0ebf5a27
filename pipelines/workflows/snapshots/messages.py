"""Read ranges of a MySQL table as the messages that Canal would write for their rows."""

import json
from collections.abc import Iterator, Sequence
from functools import partial, reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.column_types import ColumnType
from commitlake.pipelines.lake.feeds.loads import ROWS_QUEUE, LoadedTable
from commitlake.pipelines.lake.feeds.mysql_types import parse_type
from commitlake.pipelines.lake.targets.feed_state import LOADS_TOPIC
from commitlake.pipelines.workflows.snapshots.source import DRIVER, SESSION, MysqlSource
from commitlake.pipelines.workflows.snapshots.tables import quoted

# A message gets rows until it has this size. An erasure searches a message once for each of its rows.
MESSAGE_BYTES = 32 * 1024
# Without this, the driver would hold a whole range in memory.
_FETCH_ROWS = 1000
_AS_TEXT = {
    **dict.fromkeys(("enum", "set", "bits", "boolean"), "CAST(CAST({} + 0 AS UNSIGNED) AS CHAR)"),
    "decimal": "CAST({} + 0 AS CHAR)",  # without ZEROFILL's padding
    "float": "CAST({} + 0e0 AS CHAR)",  # MySQL prints only six digits of a FLOAT
    "instant": "CONCAT({}, 'Z')",
    **dict.fromkeys(("date", "datetime", "time", "json"), "CAST({} AS CHAR)"),
}


def read_messages(
    spark: SparkSession,
    source: MysqlSource,
    table: LoadedTable,
    ranges: Sequence[str],
    load_id: int,
    limit_bytes: int,
) -> DataFrame:
    """Return the input of a put, with one partition and connection per range. `count` is a message's number of rows.

    Args:
        limit_bytes: The largest body that the store accepts. A row that needs a larger one fails the query.
    """
    kinds = [parse_type(each) for each in table.columns.values()]
    texts = (
        f"{_as_text(kind).format(quoted(name))} AS c{n}"
        for n, (name, kind) in enumerate(zip(table.columns, kinds, strict=True))
    )
    schema = ", ".join(
        f"c{n} {'binary' if kind.family == 'binary' else 'string'}" for n, kind in enumerate(kinds)
    )
    options = {"driver": DRIVER, "sessionInitStatement": SESSION, "fetchsize": str(_FETCH_ROWS)}
    options |= {"url": source.url, "customSchema": schema, "pushDownPredicate": "false"}
    select = f"SELECT {', '.join(texts)} FROM {quoted(table.database, table.table)} WHERE "
    parts = [
        spark.read.format("jdbc").options(**source.properties, **options, query=select + each).load()
        for each in ranges
    ]
    rows = reduce(DataFrame.union, parts)
    values = (
        # Canal writes one character per byte.
        (F.decode(f"c{n}", "ISO-8859-1") if kind.family == "binary" else F.col(f"c{n}")).alias(name)
        for n, (name, kind) in enumerate(zip(table.columns, kinds, strict=True))
    )
    prefix = json.dumps(table.envelope(load_id), separators=(",", ":"))[:-1] + ',"data":['
    room = limit_bytes - len(prefix) - len("]}")
    share = max(1, min(MESSAGE_BYTES, room // 2))
    objects = rows.select(F.to_json(F.struct(*values), {"ignoreNullFields": "false"}).alias("row"))
    packed = objects.mapInArrow(partial(_packed, share), "rows string, count int, size int")
    return packed.select(
        F.lit(LOADS_TOPIC).alias("topic"),
        F.lit(ROWS_QUEUE).alias("queue_id"),
        "count",
        F.concat(F.lit(prefix), _within(F.col("rows"), room), F.lit("]}")).cast("binary").alias("body"),
    )


def _as_text(kind: ColumnType) -> str:
    """Return a template of MySQL's SQL for a value. Spark would pad a CHAR with spaces."""
    return "CONCAT({})" if (kind.family, kind.scale) == ("text", 0) else _AS_TEXT.get(kind.family, "{}")


def _within(rows: Column, room: int) -> Column:
    reason = "a row does not fit a message. Raise the store's maxMessageSize with `commitlake settings`"
    return F.when(F.col("size") > room, F.raise_error(F.lit(reason))).otherwise(rows)


def _packed(share: int, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join adjacent rows with commas. Spark's own functions could do that only with a shuffle."""
    for batch in batches:
        rows = batch.column(0)
        starts = message_starts(pc.binary_length(rows).to_numpy().astype(np.int64) + 1, share)
        joined = pc.binary_join(
            pa.ListArray.from_arrays(pa.array(starts, pa.int32()), rows), pa.scalar(",", rows.type)
        )
        counts, sizes = pa.array(np.diff(starts), pa.int32()), pc.binary_length(joined).cast(pa.int32())
        yield pa.RecordBatch.from_arrays([joined, counts, sizes], ["rows", "count", "size"])


def message_starts(sizes: np.ndarray, share: int) -> np.ndarray:
    """Return the index of each message's first row, then the number of rows. Only a single row exceeds twice the `share`.

    >>> message_starts(np.array([4, 4, 4, 50, 4, 4]), 10).tolist()
    [0, 3, 4, 6]
    """
    slots = (np.cumsum(sizes) - sizes) // share
    is_first = (np.diff(slots, prepend=-1) > 0) | (sizes > share)
    return np.append(np.flatnonzero(is_first), len(sizes))
