"""Temporary files and Spark settings for joins whose rows must stay on the executors."""

import uuid
from contextlib import ExitStack
from dataclasses import dataclass

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.query_size import QuerySize, session_for, sized
from commitlake.pipelines.storage.store.store import StoreTables

# The driver collects what it broadcasts. Adaptive execution has the same threshold, unless a user has set its own.
_NO_BROADCASTS = {
    "spark.sql.autoBroadcastJoinThreshold": "-1",
    "spark.sql.adaptive.autoBroadcastJoinThreshold": "-1",
}


def without_broadcasts(rows: DataFrame) -> DataFrame:
    """Move a query, and those that continue it, to the settings for large data, in which every join shuffles."""
    return sized(rows, QuerySize.LARGE, _NO_BROADCASTS)


@dataclass(frozen=True)
class Scratch:
    """Keeps intermediate results in the store's `_staging` directory until `cleanup` is closed.

    Unlike cached rows, they have no plan for later queries to analyze, and never need their source again.
    """

    store: StoreTables
    cleanup: ExitStack

    def kept(self, rows: DataFrame) -> DataFrame:
        """Compute rows now, and return a scan of them. Both run `without_broadcasts`."""
        directory = f"{self.store.path_of('_staging')}/{uuid.uuid4().hex}"
        self.cleanup.callback(self.store.remove, directory)
        without_broadcasts(rows).write.option("compression", "snappy").parquet(directory)
        spark = session_for(self.store.spark, QuerySize.LARGE, _NO_BROADCASTS)
        return spark.read.schema(rows.schema).parquet(directory)
