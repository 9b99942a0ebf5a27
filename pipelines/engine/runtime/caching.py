"""Compute rows once for several queries."""

from contextlib import ExitStack

from pyspark import StorageLevel
from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.query_size import has_one_partition
from commitlake.pipelines.engine.spark_internals.sessions import drop_checkpoint, is_local


def cached(cache: ExitStack, rows: DataFrame, *, is_shared: bool = False) -> DataFrame:
    """Return rows that are computed on first use. They must not be used after `cache` is closed.

    Spark analyzes and serializes the whole plan of persisted rows again in each later query, which dominates a small one.
    A local checkpoint has no plan, but would not survive the loss of an executor, so a cluster does without it.

    Args:
        is_shared: Several threads may be the first to use the rows, so a checkpoint is completed now.
    """
    if has_one_partition(rows.sparkSession) and is_local(rows.sparkSession):
        checkpoint = rows.localCheckpoint(eager=is_shared)
        cache.callback(drop_checkpoint, checkpoint)
        return checkpoint
    cache.callback(rows.persist(StorageLevel.MEMORY_AND_DISK_DESER).unpersist)
    return rows
