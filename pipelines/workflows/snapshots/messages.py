"""Pack the rows of MySQL tables into the messages that Canal would write for them."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial, reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import Command, StoreError, describe_failure
from commitlake.pipelines.lake.feeds.formats.loads import ROWS_QUEUE
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC

# A message gets rows until it has this size. An erasure searches a message once for each of its rows.
MESSAGE_BYTES = 32 * 1024
_TOO_LARGE = "bytes in the message of a row: "


def as_messages(
    tables: Sequence[DataFrame], envelopes: Sequence[Mapping[str, object]], limit_bytes: int, tasks: int
) -> DataFrame:
    """Return the input of a put, without a shuffle. A message has `count` rows of the table with the index `source`.

    Args:
        tables: The rows, as `read_texts` returns them.
        envelopes: The other fields of each table's messages.
        limit_bytes: The largest body that the store accepts. A row that needs a larger one fails the query.
        tasks: The most tasks to use. Each reads one partition at a time, and so has one connection.
    """
    prefixes = [json.dumps(each, separators=(",", ":"))[:-1] + ',"data":[' for each in envelopes]
    share = max(1, min(MESSAGE_BYTES, (limit_bytes - max(map(len, prefixes)) - len("]}")) // 2))
    row = F.to_json(F.struct("*"), {"ignoreNullFields": "false"}).alias("row")
    objects = reduce(DataFrame.union, (each.select(F.lit(n), row) for n, each in enumerate(tables)))
    packed = objects.coalesce(tasks).mapInArrow(partial(_packed, share), "source int, rows string, count int")
    body = F.concat(F.array(*map(F.lit, prefixes))[F.col("source")], F.col("rows"), F.lit("]}"))
    return packed.select(
        F.lit(LOADS_TOPIC).alias("topic"),
        F.lit(ROWS_QUEUE).alias("queue_id"),
        "source",
        "count",
        _within(body.cast("binary"), limit_bytes).alias("body"),
    )


def _within(body: Column, limit_bytes: int) -> Column:
    reason = F.concat(F.lit(_TOO_LARGE), F.length(body).cast("string"))
    return F.when(F.length(body) > limit_bytes, F.raise_error(reason)).otherwise(body)


@contextmanager
def size_errors(store_uri: str, limit_bytes: int, segment_limit_bytes: int) -> Iterator[None]:
    """Turn the failure of a query of `as_messages` at too large a row into a StoreError.

    Args:
        segment_limit_bytes: The largest body that fits a segment of the log. No setting raises it.
    """
    try:
        yield
    except Exception as failure:
        if (found := re.search(f"{_TOO_LARGE}([0-9]+)", describe_failure(failure))) is None:
            raise
        if (size := int(found[1])) > segment_limit_bytes:
            raise StoreError(
                f"A row needs a message of {size:,} bytes, but this store's segments hold at most {segment_limit_bytes:,}. "
                "Leave the table out with --tables, or create a store with a larger mappedFileSizeCommitLog.",
                code="RECORD_TOO_LARGE",
            ) from None
        remedy = Command.of("settings", store_uri, "set", f"maxMessageSize={1 << size.bit_length()}")
        raise StoreError(
            f"A row needs a message of {size:,} bytes, but the store accepts at most {limit_bytes:,}. Run {remedy}.",
            code="RECORD_TOO_LARGE",
            remedy=remedy,
        ) from None


def _packed(share: int, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join a table's adjacent rows with commas. Spark's own functions could do that only with a shuffle."""
    for batch in batches:
        sources, rows = batch.column(0).to_numpy(), batch.column(1)
        starts = message_starts(pc.binary_length(rows).to_numpy().astype(np.int64) + 1, share)
        starts = np.union1d(starts, np.flatnonzero(np.diff(sources)) + 1)
        joined = pc.binary_join(
            pa.ListArray.from_arrays(pa.array(starts, pa.int32()), rows), pa.scalar(",", rows.type)
        )
        firsts, counts = pa.array(sources[starts[:-1]]), pa.array(np.diff(starts), pa.int32())
        yield pa.RecordBatch.from_arrays([firsts, joined, counts], ["source", "rows", "count"])


def message_starts(sizes: np.ndarray, share: int) -> np.ndarray:
    """Return the index of each message's first row, then the number of rows. Only a single row exceeds twice the `share`.

    >>> message_starts(np.array([4, 4, 4, 50, 4, 4]), 10).tolist()
    [0, 3, 4, 6]
    """
    slots = (np.cumsum(sizes) - sizes) // share
    is_first = (np.diff(slots, prepend=-1) > 0) | (sizes > share)
    return np.append(np.flatnonzero(is_first), len(sizes))
