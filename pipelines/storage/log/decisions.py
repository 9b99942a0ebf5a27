"""Join values computed on the driver, such as each message's new offset, to commit log rows."""

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search

# Maximum number of distinct strings to embed in a query plan.
MAX_INLINED_STRINGS = 100

# Arrow types that can be looked up in a numeric array, with their Spark type names.
_NUMBERS = {pa.bool_(): "boolean", pa.int32(): "int", pa.int64(): "bigint"}


def with_decisions(log: DataFrame, decided: pa.Table) -> DataFrame:
    """Inner-join log rows with an Arrow table of per-message values, whose `source_offset` is the row's log offset.

    If the values allow it, this uses a binary search instead of a broadcast join. Spark builds a broadcast hash table
    on one core, which takes a third as long as re-appending the messages. Each task receives eight bytes per decision and
    column, or 32 MB for a million deliveries. Several decisions for one row then come in the order of their `rank`.
    """
    keys = [(name, "ascending") for name in ("source_offset", "rank") if name in decided.column_names]
    ordered = decided.filter(decided.column("source_offset").is_valid()).sort_by(keys)
    sources, others = ordered.column("source_offset").to_numpy(), ordered.drop_columns("source_offset")
    if not all(map(_can_be_looked_up, others.columns)):
        return joined(log, log.sparkSession.createDataFrame(ordered.combine_chunks()))
    place = F.col("place_of_decision")
    distinct, firsts = np.unique(sources, return_index=True)
    found = log.withColumn("place_of_decision", search(distinct, F.col("physical_offset"))).where(place >= 0)
    if len(distinct) < len(sources):
        starts = np.r_[firsts, len(sources)]
        first, end = (number_at(starts, each).cast("int") for each in (place, place + 1))
        found = found.withColumn("place_of_decision", F.explode(F.sequence(first, end - 1)))
    columns = {name: _value_at(others.column(name), place) for name in others.column_names}
    return found.withColumns(columns).drop("place_of_decision")


def joined(log: DataFrame, decided: DataFrame) -> DataFrame:
    """Broadcast-join log rows with up to a million rows of per-message values, by offset."""
    of_sources = decided.withColumnRenamed("source_offset", "physical_offset")
    return log.join(F.broadcast(of_sources), "physical_offset")


def _can_be_looked_up(values: pa.ChunkedArray) -> bool:
    """Return whether the values are non-null numbers or booleans, or low-cardinality strings."""
    if pa.types.is_string(values.type):
        return bool(pc.count_distinct(values).as_py() <= MAX_INLINED_STRINGS)
    return values.type in _NUMBERS and values.null_count == 0


def _value_at(values: pa.ChunkedArray, place: Column) -> Column:
    if pa.types.is_string(values.type):
        encoded = values.combine_chunks().dictionary_encode()
        if len(encoded.dictionary) == 1 and not values.null_count:
            return F.lit(values[0].as_py())
        codes = encoded.indices.fill_null(-1).cast(pa.int64()).to_numpy()
        texts = F.array(*[F.lit(text) for text in encoded.dictionary.to_pylist()]).cast("array<string>")
        return F.get(texts, number_at(codes, place).cast("int"))
    bounds: dict[str, Any] = pc.min_max(values).as_py()
    if bounds["min"] == bounds["max"]:
        return F.lit(bounds["min"]).cast(_NUMBERS[values.type])  # a constant needs no array
    return number_at(values.cast(pa.int64()).to_numpy(), place).cast(_NUMBERS[values.type])
