"""Go from the rows that a redrive's predicate matches to the one record of each message that it copies.

A message's records share their `origin_offset`. A matched retry or dead letter selects the message only in its own group.
"""

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.delay.deliver import DELIVER
from commitlake.pipelines.messaging.retry.redrive import EVERY_ORIGIN, not_redriven
from commitlake.pipelines.messaging.retry.redrive_selection import RedriveSource
from commitlake.pipelines.messaging.retry.send_back import DROPPED
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, RETRY_PREFIX
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.retries import OVERSIZED, unread_retries
from commitlake.schemas import FAILURES

# A broker's retries and dead letters have no lineage. They share only these columns with their message's other records.
_BROKER_LINK = ("original_topic", "unique_key", "body_crc")


def of_messages(
    records: DataFrame, matched: DataFrame, key: tuple[str, ...] = ("origin_offset",)
) -> DataFrame:
    """Keep the records whose message has a matched row in their `group`, or in no group."""
    selected = matched.select(F.struct(*key, "group").alias("selected"))
    is_in_group = F.col("selected.group").isNull() | (F.col("selected.group") == F.col("group"))
    is_same = [F.col(name) == F.col(f"selected.{name}") for name in key]
    return records.join(selected, [*is_same, is_in_group], "left_semi")


def with_final_failures(source: RedriveSource, matched: DataFrame) -> DataFrame:
    """Replace the matched rows that are not dead by their messages' dead letters, and by the records that a group dropped.

    A matched dead letter stands only for itself, so an old error does not select a later dead letter with another.
    """
    others, is_dead_letter = matched.where("NOT is_dead"), F.col("topic").startswith(DEAD_LETTER_PREFIX)
    dead = source.described(source.messages.where(is_dead_letter))
    found = of_messages(dead, others).unionByName(
        of_messages(dead.where("NOT has_lineage"), others, _BROKER_LINK)
    )
    failures = source.snapshot.read(FAILURES, one_of("outcome", (DROPPED, OVERSIZED)))
    if not failures.isEmpty():  # nothing was appended for them
        origin = F.coalesce("origin_offset", "physical_offset")
        records = source.messages.join(
            others.selectExpr("origin_offset AS selected"), origin == F.col("selected"), "left_semi"
        )
        failed = failures.selectExpr(
            "source_offset AS physical_offset", "`group` AS failed_group", "failed_ms"
        )
        records = records.join(failed.hint("merge"), "physical_offset").where("failed_ms >= store_timestamp")
        found = found.unionByName(of_messages(source.described(records), others))
    return matched.where("is_dead").unionByName(
        found.where(~F.col("group").isin(*deleted_groups(source.snapshot)))
    )


def read_retries(source: RedriveSource, matched: DataFrame) -> DataFrame:
    """Keep the matched records of retry topics, unless their message has an unread retry or a matched dead letter there."""
    unread = ViewReader(source.snapshot).evaluate(unread_retries())
    unread = unread.selectExpr("coalesce(origin_offset, physical_offset)", "retry_group")
    key = ["origin_offset", "group"]
    others = matched.where("is_dead").select(*key).union(unread)
    return matched.where("NOT is_dead AND NOT is_parked").join(others, key, "left_anti")


def with_deliveries(source: RedriveSource, matched: DataFrame) -> DataFrame:
    """Replace the matched delayed and half messages by the records with which they have reached their topics, if any."""
    is_held = F.col("is_parked") & F.col("group").isNull()
    arrived = source.described(source.messages.where(F.col("purpose").isin(DELIVER, "commit")))
    return matched.where(~is_held).unionByName(of_messages(arrived, matched.where(is_held)))


def without_brokers_repeats(rows: DataFrame) -> DataFrame:
    """Drop the other records of a broker's dead letters and discards, and its retries of a message that `rows` also have."""
    is_dead, is_unlinked, offset = F.col("is_dead"), ~F.col("has_lineage"), F.col("source_offset")
    link = Window.partitionBy(*_BROKER_LINK, F.when(F.col("unique_key").isNull(), offset))
    is_retry = is_unlinked & F.col("group").isNotNull() & (offset > F.min(offset).over(link))
    is_other = ~is_dead & (F.bool_or(is_dead & is_unlinked).over(link) | is_retry)
    return rows.withColumn("is_other", is_other).where("NOT is_other").drop("is_other")


def one_per_message(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Keep one row per message and target: its newest dead letter, or else its first record in its topic.

    A row that has been redriven ranks last. A copy that `--to-topic` has made does not get a copy of its own.
    """
    is_dead, offset, target = F.col("is_dead"), F.col("source_offset"), F.col("target")
    home = F.min_by("target", offset).over(Window.partitionBy("origin_offset"))
    rows = rows.withColumn("home", home).where(
        is_dead | (target == F.col("home")) | target.startswith(RETRY_PREFIX)
    )
    ranked = rows.withColumn("is_done", F.lit(True)).unionByName(
        not_redriven(snapshot, rows, EVERY_ORIGIN).withColumn("is_done", F.lit(False))
    )
    is_elsewhere = ~is_dead & (F.col("topic") != F.col("original_topic"))
    preference = Window.partitionBy("origin_offset", "target").orderBy(
        "is_done", ~is_dead, is_elsewhere, F.when(is_dead, -offset).otherwise(offset), "topic", "group"
    )
    ranked = ranked.withColumn("place", F.row_number().over(preference))
    return ranked.where("place = 1").drop("home", "is_done", "place")
