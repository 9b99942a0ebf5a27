"""Decide which scheduled messages need no delivery any more: those that are delivered, cancelled or without a target."""

from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.messaging.delay.imported import settled_by_import
from commitlake.pipelines.storage.log.claims import SETTLE, Span, spans_of_offsets, unclaimed
from commitlake.pipelines.storage.log.park import parked_rows
from commitlake.pipelines.storage.rocketmq.cancel_bounds import bound_sql
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class Extent:
    """Ranges that cover some rows of `delivery_columns`, by which files are skipped.

    Attributes:
        spans: The ranges of their offsets.
        due_times: The range of their `due_ms`.
        has_timers: Whether any is a timer's record.
    """

    spans: Sequence[Span]
    due_times: RowFilter
    has_timers: bool

    @classmethod
    def of_few(cls, rows: pa.Table) -> Extent:
        times, has_timers = (
            pc.min_max(rows["due_ms"]).as_py(),
            pc.any(pc.equal(rows["kind"], "timer")).as_py(),
        )
        spans = spans_of_offsets(rows["source_offset"].to_numpy())
        return cls(spans, between("due_ms", times["min"], times["max"]), bool(has_timers))

    @classmethod
    def of_many(cls, rows: DataFrame) -> Extent:
        """Run a query that summarizes the rows."""
        extremes = [extreme(name) for name in ("source_offset", "due_ms") for extreme in (F.min, F.max)]
        first, last, *times, has_timers = rows.agg(*extremes, F.bool_or(F.col("kind") == "timer")).collect()[
            0
        ]
        return cls([] if first is None else [(first, last)], between("due_ms", *times), bool(has_timers))


def with_settled_flag(snapshot: Snapshot, rows: DataFrame, extent: Extent) -> DataFrame:
    """Drop the messages that this store has already delivered, and flag with `is_settled` others that need no delivery.

    These are cancelled timers, the cancellations themselves, messages without a valid target topic, and messages that a
    broker delivered before the import.

    Args:
        rows: Rows with the columns of `delivery_columns`.
    """
    rows, cancels = unclaimed(snapshot, rows, extent.spans), cancellations_in(snapshot, extent)
    return _flagged(snapshot, rows, extent, cancels if extent.has_timers and not cancels.isEmpty() else None)


def few_with_settled_flag(snapshot: Snapshot, chunk: pa.Table, is_whole: bool) -> DataFrame:
    """Like `with_settled_flag`, for rows on the driver.

    Args:
        is_whole: True if no timer record outside `chunk` shares a due time with one inside it. Otherwise cancellations
            are also looked up outside `chunk`, and the result has the `bound` of each message's cancellations.
    """
    extent, rows = Extent.of_few(chunk), snapshot.store.spark.createDataFrame(chunk.combine_chunks())
    rows, has_cancels = unclaimed(snapshot, rows, extent.spans), chunk["cancels"].null_count < chunk.num_rows
    if not is_whole:
        return _flagged(snapshot, rows, extent, cancellations_in(snapshot, extent))
    return _flagged(snapshot, rows, extent, rows.where(is_cancellation()) if has_cancels else None)


def _flagged(snapshot: Snapshot, rows: DataFrame, extent: Extent, cancels: DataFrame | None) -> DataFrame:
    settled = F.col("has_no_target")
    if cancels is not None:
        bounds = cancels.groupBy("due_ms", F.col("cancels").alias("named")).agg(F.max("sent").alias("bound"))
        rows = rows.join(bounds, ["due_ms", "named"], "left")
        is_cancelled = F.coalesce(F.col("sent") < F.col("bound"), F.lit(False))
        settled = settled | F.col("cancels").isNotNull() | is_cancelled
    if not has_imports(snapshot):
        return rows.withColumn("is_settled", settled)
    slots = extent.due_times if extent.has_timers else None
    delivered = settled_by_import(snapshot, rows, extent.spans, slots)
    return rows.join(delivered.withColumn("is_back", F.lit(True)), "source_offset", "left").withColumn(
        "is_settled", settled | F.coalesce("is_back", F.lit(False))
    )


def cancellations_in(snapshot: Snapshot, extent: Extent) -> DataFrame:
    """Return the `delivery_columns` of the timer cancellations that are due in the extent's time.

    A message and its cancellation have the same due time, but may be processed in different batches or runs.
    """
    return parked_rows(snapshot, is_cancellation(), extent.due_times).select(*delivery_columns())


@per_application
def is_cancellation() -> Column:
    return (F.col("kind") == "timer") & F.col("cancels").isNotNull()


@per_application
def delivery_columns() -> list[Column]:
    """Return the few columns needed to decide whether a scheduled message still has to be delivered.

    The columns are `source_offset`, `claim`, `due_ms`, `kind` and `has_no_target` (no valid target topic). Timers also have
    `named` (the hash of their cancellation key) and `cancels` (the hash of the key that they cancel). `sent` is the offset
    at which a message was first appended, or a cancellation's bound.
    """
    is_timer = F.col("kind") == "timer"
    name = F.concat(F.col("real_topic"), F.lit("+"), F.col("unique_key"))
    return [
        F.col("physical_offset").alias("source_offset"),
        F.lit(SETTLE).alias("claim"),
        F.col("due_ms"),
        F.col("kind"),
        (F.col("real_topic").isNull() | (F.col("real_topic") == HALF_TOPIC)).alias("has_no_target"),
        F.when(is_timer & name.isNotNull(), F.xxhash64(name)).alias("named"),
        F.when(is_timer & F.col("cancels").isNotNull(), F.xxhash64("cancels")).alias("cancels"),
        F.when(F.col("cancels").isNull(), F.col("origin_offset"))
        .otherwise(F.expr(bound_sql("unique_key")))
        .alias("sent"),
    ]
