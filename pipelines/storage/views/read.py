"""The registry of views, and their evaluation as DataFrames in classic and Spark Connect sessions."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property, reduce
from typing import Any, Protocol, runtime_checkable

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.views.archived import ARCHIVED_MESSAGES
from commitlake.pipelines.storage.views.bodies import (
    LogMetadata,
    is_compressed,
    may_be_compressed,
    only_compressed,
    with_decompressed_text,
    with_payload,
    with_plain_bodies,
    without_decompression,
)
from commitlake.pipelines.storage.views.groups import CONSUMER_PROGRESS
from commitlake.pipelines.storage.views.messages import MESSAGE_LINEAGE, MESSAGES, messages_sql
from commitlake.pipelines.storage.views.retries import DEAD_LETTERS, RETRIES
from commitlake.pipelines.storage.views.states import MESSAGE_STATES
from commitlake.pipelines.storage.views.topics import TOPIC_STATUS
from commitlake.pipelines.storage.views.traces import MESSAGE_TRACES
from commitlake.pipelines.storage.views.view import View
from commitlake.pipelines.storage.views.waiting import HALF_MESSAGES, SCHEDULED_MESSAGES
from commitlake.schemas import (
    COMMITLOG,
    CONSUMER_OFFSETS,
    FINISHED_AHEAD,
    KEY_POSITIONS,
    STORE_SETTINGS,
    TABLES_BY_NAME,
    Table,
)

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
        MESSAGE_STATES,
        MESSAGE_LINEAGE,
        MESSAGE_TRACES,
        ARCHIVED_MESSAGES,
    )
}
RELATIONS: Mapping[str, Table | View] = {**TABLES_BY_NAME, **VIEWS}

# The tables that show which messages a group has finished. Pin them in this order, and before `failures` and the log, or a
# failed message could look consumed.
POSITION_TABLES = (KEY_POSITIONS, CONSUMER_OFFSETS, FINISHED_AHEAD)

BROKER_NAME = "broker_name"
# In a mapping by broker name, the key of a store that is read on its own rather than as part of a cluster.
STANDALONE = ""


def tables_under(name: str) -> list[Table]:
    """Return the tables that a view reads, or a table itself, sorted by name."""
    if name not in VIEWS:
        return [TABLES_BY_NAME[name]]
    names = {table.name for read in VIEWS[name].reads for table in tables_under(read)}
    return [TABLES_BY_NAME[each] for each in sorted(names)]


class TableSource(Protocol):
    """Provides the tables under the views: a store or a snapshot."""

    def read(self, table: Table) -> DataFrame: ...


@runtime_checkable
class _HasSnapshots(Protocol):
    def snapshot(self) -> LogMetadata: ...


@dataclass
class ViewReader:
    """Builds and caches the DataFrames of one source's tables and views."""

    source: TableSource
    _frames: dict[str, DataFrame] = field(default_factory=dict)

    def frame(self, name: str) -> DataFrame:
        """Return a table or view by name, without decompression: `body_text` is NULL for compressed messages."""
        if name not in self._frames:
            self._frames[name] = (
                self.source.read(TABLES_BY_NAME[name])
                if name in TABLES_BY_NAME
                else self.evaluate(VIEWS[name])
            )
        return self._frames[name]

    def decompressed(self, name: str) -> DataFrame:
        """Return a table or view by name, with `body_text` also filled in for compressed messages."""
        if name == MESSAGE_TRACES.name:
            messages = with_decompressed_text(self.frame(MESSAGES.name), self._max_body_bytes)
            return messages.sparkSession.sql(MESSAGE_TRACES.text, messages=messages)
        rows = self.frame(name)
        return self.with_payload(name).drop("payload") if "body_text" in rows.columns else rows

    def with_plain_bodies(self, name: str) -> DataFrame:
        """Return a table or view by name, with `body` decompressed if it has that column."""
        rows = self.frame(name)
        if {"body", "sys_flag"} <= set(rows.columns):
            return with_plain_bodies(rows, self._max_body_bytes)
        return self.decompressed(name)

    def with_payload(self, name: str) -> DataFrame:
        """Return a view of messages with each uncompressed body as bytes in `payload`, and as text in `body_text`."""
        rows = self.frame(name)
        if self.metadata is not None and not may_be_compressed(self.metadata):
            return without_decompression(rows)
        if name == MESSAGES.name:
            # A Python UDF buffers every row that passes through it, so uncompressed messages get their own branch.
            plain = rows.where(~is_compressed()).withColumn("payload", F.col("body"))
            return plain.union(with_payload(only_compressed(rows), self._max_body_bytes))
        return with_payload(rows, self._max_body_bytes)

    @cached_property
    def metadata(self) -> LogMetadata | None:
        """The snapshot that provides file statistics and settings. None over Spark Connect, which has no JVM access."""
        if not isinstance(self.frame(COMMITLOG.name).sparkSession, SparkSession):
            return None
        snapshot = self.source.snapshot() if isinstance(self.source, _HasSnapshots) else self.source
        return snapshot if isinstance(snapshot, LogMetadata) else None

    @cached_property
    def _max_body_bytes(self) -> int:
        stored = (
            self.metadata.rows(STORE_SETTINGS) if self.metadata else self.frame(STORE_SETTINGS.name).collect()
        )
        settings = Settings.of({row.name: row.value for row in stored})
        return int(settings["maxUnpackedBytes"])

    def inputs(self, view: View) -> dict[str, DataFrame]:
        """Return the tables and views that a view reads."""
        # A snapshot pins each table at its first use. In this order, none is ahead of the table that it refers to.
        names = [table.name for table in POSITION_TABLES if table.name in view.reads]
        names += sorted(view.reads, key=lambda name: name == COMMITLOG.name)
        return {name: self.frame(name) for name in names}

    def evaluate(self, view: View) -> DataFrame:
        """Return the rows of a view, which need not be a registered one."""
        inputs: dict[str, Any] = self.inputs(view)
        spark = next(iter(inputs.values())).sparkSession
        return spark.sql(view.text, **inputs)


def read_view(source: TableSource, name: str) -> DataFrame:
    """Evaluate a view over the source's tables, decompressing `body_text`."""
    return ViewReader(source).decompressed(name)


def messages_of(source: TableSource, rows: DataFrame, raw_properties: str) -> DataFrame:
    """Evaluate `messages` over some rows of the source's log. The column `raw_properties` keeps the stored properties."""
    messages = rows.sparkSession.sql(messages_sql(raw_properties), commitlog=rows)
    return ViewReader(source, {COMMITLOG.name: rows, MESSAGES.name: messages}).decompressed(MESSAGES.name)


def as_messages(rows: DataFrame) -> DataFrame:
    """Decode commit log rows into the columns of `messages`, leaving `body_text` NULL for compressed bodies."""
    return rows.sparkSession.sql(MESSAGES.text, commitlog=rows)


def union_by_broker(frames: Mapping[str, DataFrame]) -> DataFrame:
    """Union one DataFrame per broker and add `broker_name`. A single store outside a cluster gets no such column."""
    if STANDALONE in frames:
        return frames[STANDALONE]
    labelled = (rows.withColumn(BROKER_NAME, F.lit(broker)) for broker, rows in frames.items())
    return reduce(lambda left, right: left.unionByName(right, allowMissingColumns=True), labelled)
