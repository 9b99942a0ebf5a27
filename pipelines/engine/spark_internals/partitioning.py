"""`DataFrame.repartitionById` for every supported Spark. Spark 4.0 lacks it."""

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at

HAS_REPARTITION_BY_ID = hasattr(DataFrame, "repartitionById")


def repartition_by_id(rows: DataFrame, partitions: int, partition_id: Column) -> DataFrame:
    """Shuffle each row to partition `partition_id` (an int) modulo `partitions`. Nulls go to partition 0."""
    if HAS_REPARTITION_BY_ID:
        return rows.repartitionById(partitions, partition_id)
    index = F.coalesce(F.pmod(partition_id, F.lit(partitions)), F.lit(0))
    return rows.repartition(partitions, number_at(_hash_keys(partitions), index).cast("int"))


def _hash_keys(partitions: int) -> np.ndarray:
    """Return, for each partition, an int that hash partitioning sends to it."""
    candidates = 16 * partitions
    while True:
        hashes = _murmur3(np.arange(candidates, dtype=np.uint32))
        _, keys = np.unique(hashes % partitions, return_index=True)
        if len(keys) == partitions:
            return keys
        candidates *= 2


def _murmur3(values: np.ndarray) -> np.ndarray:
    """Compute Spark's `hash` of ints (32-bit Murmur3, seed 42) without running a job."""
    state = _rotate_left(values * 0xCC9E2D51, 15) * 0x1B873593
    state = (_rotate_left(state ^ 42, 13) * 5 + 0xE6546B64) ^ 4
    state = (state ^ (state >> 16)) * 0x85EBCA6B
    state = (state ^ (state >> 13)) * 0xC2B2AE35
    return (state ^ (state >> 16)).view(np.int32)


def _rotate_left(values: np.ndarray, bits: int) -> np.ndarray:
    return (values << bits) | (values >> (32 - bits))
