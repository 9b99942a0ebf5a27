"""Find the scheduled messages that a broker delivered or cancelled before the import, so that they are not repeated."""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.dispatch.entries import message_index_entries
from commitlake.pipelines.storage.log.claims import Span, at_offsets, spans_of
from commitlake.pipelines.storage.rocketmq.imported import (
    ImportWatermark,
    is_imported,
    read_watermarks,
    watermark_queue,
)
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.row_filter import RowFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.waiting import RETURNED_BY_BROKER, RETURNED_COLUMNS, is_returned_sql
from commitlake.schemas import COMMITLOG, MESSAGE_INDEX


def settled_by_import(
    snapshot: Snapshot, rows: DataFrame, spans: Sequence[Span], slots: RowFilter | None
) -> DataFrame:
    """Return the offsets of scheduled messages that the broker delivered, rescheduled or cancelled before the import.

    Args:
        rows: Candidates with `source_offset`, `due_ms` and `kind`.
        spans: Offset ranges that cover them.
        slots: The range of their due times, or None if none is a timer.
    """
    properties = F.col("properties")
    log = snapshot.read(COMMITLOG, at_offsets(spans))
    imported = log.where(is_imported()).select(
        F.col("physical_offset").alias("source_offset"),
        _is_below_watermark(snapshot).alias("is_below"),
        property_value(properties, "REAL_TOPIC").alias("real_topic"),
        property_value(properties, "UNIQ_KEY").alias("unique_key"),
        "born_timestamp",
        roll_times().alias("roll_times"),
    )
    of_import = rows.select("source_offset", "due_ms", "kind").join(imported, "source_offset")
    below, beyond = of_import.where("is_below").select("source_offset"), of_import.where("NOT is_below")
    settled = below.unionByName(_delivered_by_broker(snapshot, beyond))
    if slots is not None:
        timed = snapshot.read(COMMITLOG, slots).where(is_imported() & (F.col("topic") == TIMER_TOPIC))
        settled = settled.unionByName(_settled_in_the_timer(timed, beyond.where(F.col("kind") == "timer")))
    return settled.distinct()


def _is_below_watermark(snapshot: Snapshot) -> Column:
    """Match the delayed and timed messages that the broker had processed."""
    topic, offset = F.col("topic"), F.col("queue_offset")
    slot = property_value(F.col("properties"), "TIMER_OUT_MS").try_cast("long")
    is_slot_read = F.coalesce(slot < ImportWatermark.TIMER_SLOT_MS.read(snapshot), F.lit(True))
    below = (topic == TIMER_TOPIC) & (offset < ImportWatermark.TIMER_OFFSET.read(snapshot)) & is_slot_read
    for name, position in read_watermarks(snapshot).items():
        if (queue := watermark_queue(name)) and queue[0] == SCHEDULE_TOPIC:
            below |= (topic == SCHEDULE_TOPIC) & (F.col("queue_id") == queue[1]) & (offset < position)
    return below


def roll_times() -> Column:
    """Return how often a broker re-appended a timed message that was due beyond its timer's two-day window."""
    return F.coalesce(property_value(F.col("properties"), "TIMER_ROLL_TIMES").try_cast("int"), F.lit(0))


def _settled_in_the_timer(timed: DataFrame, rows: DataFrame) -> DataFrame:
    """Return the offsets of the timed messages that the broker had rescheduled or cancelled before the import.

    A rescheduled message has a later record in the log. Only cancellations that name just the message's unique key are
    matched here.

    Args:
        timed: All imported timer messages in the candidates' range of due times.
        rows: Candidates with `source_offset`, `due_ms`, `real_topic`, `unique_key`, `born_timestamp` and `roll_times`.
    """
    properties = F.col("properties")
    rolled = timed.where(roll_times() > 0).select(
        F.col("due_ms"),
        property_value(properties, "UNIQ_KEY").alias("unique_key"),
        property_value(properties, "REAL_TOPIC").alias("topic_of_later"),
        "born_timestamp",  # distinguishes messages that share a unique key
        roll_times().alias("later_roll_times"),
        F.col("physical_offset").alias("later_offset"),
    )
    is_replaced = (
        (F.col("real_topic") == F.col("topic_of_later"))
        & (F.col("later_roll_times") > F.col("roll_times"))
        & (F.col("later_offset") > F.col("source_offset"))
    )
    cancels = timed.select(
        "due_ms", property_value(properties, "TIMER_DEL_UNIQKEY").alias("unique_key")
    ).where(F.col("unique_key").isNotNull())
    is_rolled = rows.join(rolled, ["due_ms", "unique_key", "born_timestamp"]).where(is_replaced)
    is_cancelled = rows.join(cancels, ["due_ms", "unique_key"], "left_semi")
    return is_rolled.select("source_offset").unionByName(is_cancelled.select("source_offset"))


def _delivered_by_broker(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Return the offsets of scheduled messages that the imported log already shows as delivered to their topic.

    Deliveries are recognized as in the `scheduled_messages` view. A match in the key index is not proof and only narrows
    the log scan, because the index also holds user-defined keys and messages appended after the import.

    Args:
        rows: Candidates with `source_offset`, `due_ms`, `real_topic` and `unique_key`.
    """
    followed = last_derived_append(snapshot, MESSAGE_INDEX)
    entries = followed_rows(snapshot, MESSAGE_INDEX)
    if followed < snapshot.transaction_version(COMMITLOG):
        entries = entries.unionByName(message_index_entries(snapshot.read_after(COMMITLOG, followed)))
    # The index splits a unique key at spaces. Keys such as `order 1` share their first word, so each word is joined once.
    first_word = F.regexp_extract("unique_key", "[^ ]+", 0).alias("word")
    words = rows.groupBy("real_topic", first_word).agg(F.min("source_offset").alias("source_offset"))
    entry, row = entries.alias("entry"), words.alias("row")
    may_be_back = (
        (F.col("entry.topic") == F.col("row.real_topic"))
        & (F.col("entry.key") == F.col("row.word"))
        & (F.col("entry.physical_offset") > F.col("row.source_offset"))
    )
    spans = spans_of(entry.join(row, may_be_back, "left_semi"), "physical_offset")
    returned = (
        snapshot.read(COMMITLOG, at_offsets(spans))
        .alias("log")
        .where(RETURNED_BY_BROKER)
        .selectExpr(*RETURNED_COLUMNS)
    )
    is_back = F.expr(is_returned_sql("real_topic", "unique_key", "source_offset", "due_ms"))
    return rows.join(returned, is_back, "left_semi").select("source_offset")
