"""Pack the rows of a MySQL table into the messages that Canal would write for them."""

import json
from collections.abc import Iterator
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.formats.loads import ROWS_QUEUE, LoadedTable
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC

# A message gets rows until it has this size. An erasure searches a message once for each of its rows.
MESSAGE_BYTES = 32 * 1024


def as_messages(texts: DataFrame, table: LoadedTable, load_id: int, limit_bytes: int) -> DataFrame:
    """Return the input of a put, without a shuffle. `count` is a message's number of rows.

    Args:
        texts: The rows, as `read_texts` returns them.
        limit_bytes: The largest body that the store accepts. A row that needs a larger one fails the query.
    """
    prefix = json.dumps(table.envelope(load_id), separators=(",", ":"))[:-1] + ',"data":['
    room = limit_bytes - len(prefix) - len("]}")
    share = max(1, min(MESSAGE_BYTES, room // 2))
    objects = texts.select(F.to_json(F.struct("*"), {"ignoreNullFields": "false"}).alias("row"))
    packed = objects.mapInArrow(partial(_packed, share), "rows string, count int, size int")
    return packed.select(
        F.lit(LOADS_TOPIC).alias("topic"),
        F.lit(ROWS_QUEUE).alias("queue_id"),
        "count",
        F.concat(F.lit(prefix), _within(F.col("rows"), room), F.lit("]}")).cast("binary").alias("body"),
    )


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
