"""Find the cancelled messages among log rows that are redriven, published or exported."""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.cancelled import read_cancellations
from commitlake.pipelines.storage.log.claims import Span
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.retries import GROUP_SQL, POP_RETRY_TOPICS_SQL
from commitlake.schemas import CONSUMER_OFFSETS, SUBSCRIPTION_GROUPS, TOPICS

# In `cancelled_in`. No group has this name.
_EVERY_GROUP = ""


def pop_retry_topics(snapshot: Snapshot) -> DataFrame:
    """Return `pop_topic` and `pop_group` of the retry topics that POP consumers may have."""
    return snapshot.store.spark.sql(
        POP_RETRY_TOPICS_SQL,
        consumer_offsets=snapshot.read(CONSUMER_OFFSETS),
        subscription_groups=snapshot.read(SUBSCRIPTION_GROUPS),
        topics=snapshot.read(TOPICS),
    )


def with_owner(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Add `group`: the consumer group of a retry or dead letter, or null for another message."""
    joined = rows.join(F.broadcast(pop_retry_topics(snapshot)), F.col("topic") == F.col("pop_topic"), "left")
    return joined.withColumn("group", F.expr(GROUP_SQL)).drop("pop_topic", "pop_group")


def with_cancellations(
    snapshot: Snapshot, rows: DataFrame, origins: Sequence[Span] | None = None
) -> DataFrame | None:
    """Add `cancelled_in`, which is null unless a row's message is cancelled. None if no message can be.

    Args:
        rows: Log rows, or rows whose `origin_offset` is never null.
        origins: Ranges that cover the messages' first offsets, to skip files.
    """
    if (cancellations := read_cancellations(snapshot, origins)) is None:
        return None
    by_message = cancellations.groupBy(F.col("origin_offset").alias("cancelled_offset")).agg(
        F.collect_list(F.coalesce("group", F.lit(_EVERY_GROUP))).alias("cancelled_in")
    )
    origin = F.coalesce(*(name for name in ("origin_offset", "physical_offset") if name in rows.columns))
    return rows.join(by_message, origin == F.col("cancelled_offset"), "left").drop("cancelled_offset")


def is_cancelled_in(group: Column) -> Column:
    """Match the rows of `with_cancellations` that are cancelled for all groups or in `group`, which may be null."""
    applying = F.array(F.lit(_EVERY_GROUP), group)
    return F.coalesce(F.arrays_overlap("cancelled_in", applying), F.lit(False))


def with_cancelled_flags(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Add two flags to log rows.

    `is_cancelled` holds if no group needs the row: its message is cancelled for all groups, or it is a retry or dead
    letter of a group in which the message is cancelled. `is_partly_cancelled` holds for an ordinary message that is
    cancelled only in some groups.
    """
    if (found := with_cancellations(snapshot, rows)) is None:
        return rows.withColumns({"is_cancelled": F.lit(False), "is_partly_cancelled": F.lit(False)})
    is_cancelled = is_cancelled_in(F.col("group"))
    is_partly = F.col("cancelled_in").isNotNull() & F.col("group").isNull() & ~is_cancelled
    flags = {"is_cancelled": is_cancelled, "is_partly_cancelled": is_partly}
    return with_owner(snapshot, found).withColumns(flags).drop("group", "cancelled_in")
