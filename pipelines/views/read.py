"""The registry of views, and their evaluation as DataFrames. Uses no JVM access, so it works over Spark Connect."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, Protocol

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.views.groups import CONSUMER_PROGRESS, DEAD_LETTERS, RETRIES
from commitlake.pipelines.views.messages import MESSAGE_LINEAGE, MESSAGES
from commitlake.pipelines.views.topics import TOPIC_STATUS
from commitlake.pipelines.views.view import View
from commitlake.pipelines.views.waiting import HALF_MESSAGES, SCHEDULED_MESSAGES
from commitlake.schemas import TABLES_BY_NAME, Table

# In dependency order.
VIEWS: Mapping[str, View] = {
    view.name: view
    for view in (
        MESSAGES,
        SCHEDULED_MESSAGES,
        HALF_MESSAGES,
        RETRIES,
        DEAD_LETTERS,
        TOPIC_STATUS,
        CONSUMER_PROGRESS,
        MESSAGE_LINEAGE,
    )
}
RELATIONS: Mapping[str, Table | View] = {**TABLES_BY_NAME, **VIEWS}

BROKER_NAME = "broker_name"
# In a mapping by broker name, the key of a store that is read on its own rather than as part of a cluster.
STANDALONE = ""


class TableSource(Protocol):
    """Provides the tables under the views: a store or a snapshot."""

    def read(self, table: Table) -> DataFrame: ...


@dataclass
class ViewReader:
    """Builds and caches the DataFrames of one source's tables and views."""

    source: TableSource
    _frames: dict[str, DataFrame] = field(default_factory=dict)

    def frame(self, name: str) -> DataFrame:
        if name not in self._frames:
            self._frames[name] = (
                self.source.read(TABLES_BY_NAME[name])
                if name in TABLES_BY_NAME
                else self._view_frame(VIEWS[name])
            )
        return self._frames[name]

    def _view_frame(self, view: View) -> DataFrame:
        inputs: dict[str, Any] = {name: self.frame(name) for name in view.reads}
        spark = next(iter(inputs.values())).sparkSession
        return spark.sql(view.text, **inputs)


def read_view(source: TableSource, name: str) -> DataFrame:
    """Evaluate a view over the source's tables."""
    return ViewReader(source).frame(name)


def as_messages(rows: DataFrame) -> DataFrame:
    """Decode commit log rows into the columns of `messages`, leaving `body_text` NULL for compressed bodies."""
    return rows.sparkSession.sql(MESSAGES.text, commitlog=rows)


def union_by_broker(frames: Mapping[str, DataFrame]) -> DataFrame:
    """Combine the brokers' rows and add `broker_name`. The rows of a STANDALONE store are returned unchanged."""
    if STANDALONE in frames:
        return frames[STANDALONE]
    labelled = (rows.withColumn(BROKER_NAME, F.lit(broker)) for broker, rows in frames.items())
    return reduce(lambda left, right: left.unionByName(right, allowMissingColumns=True), labelled)
