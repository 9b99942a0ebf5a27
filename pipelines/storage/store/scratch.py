"""Temporary files and Spark settings for joins whose rows must stay on the executors."""

import uuid
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.query_size import COMPILED, QuerySize, session_for, sized
from commitlake.pipelines.storage.store.store import StoreTables

STAGING_AREA = "_staging"
# The names of the folders with rows from the store start with this. An erasure waits for all of those.
COPIES_PREFIX = "copies-"
# The driver collects what it broadcasts, and offsets compress so well that a small file can hold millions.
BULK_SETTINGS = COMPILED | {
    "spark.sql.autoBroadcastJoinThreshold": "-1",
    "spark.sql.adaptive.autoBroadcastJoinThreshold": "-1",
}


def in_bulk(rows: DataFrame) -> DataFrame:
    """Move a query, and those that continue it, to the settings for large data, in which every join shuffles."""
    return sized(rows, QuerySize.LARGE, BULK_SETTINGS)


def new_copies_folder(store: StoreTables) -> str:
    """Name a folder for temporary rows that may come from the store's messages."""
    return store.path_of(f"{STAGING_AREA}/{COPIES_PREFIX}{uuid.uuid4().hex}")


@dataclass(frozen=True)
class Scratch:
    """Keeps intermediate results in the store's `_staging` directory until `cleanup` is closed.

    Unlike cached rows, they have no plan for later queries to analyze, and never need their source again.
    """

    store: StoreTables
    cleanup: ExitStack

    def kept(self, rows: DataFrame, settings: Mapping[str, str] = BULK_SETTINGS) -> DataFrame:
        """Compute rows now, with the settings for large data and these. Return a scan of them that runs `in_bulk`."""
        directory = new_copies_folder(self.store)
        self.cleanup.callback(self.store.remove, directory)
        sized(rows, QuerySize.LARGE, settings).write.option("compression", "snappy").parquet(directory)
        spark = session_for(self.store.spark, QuerySize.LARGE, BULK_SETTINGS)
        return spark.read.schema(rows.schema).parquet(directory)
