"""Re-append the cancellations of expiring segments whose messages still have a record in a later segment.

The new record follows all those records, so it expires with them unless the message is re-appended once more.
"""

from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL, IS_CANCELLATION_SQL
from commitlake.pipelines.storage.log.cancelled import cancellation_count, commit_cancellations
from commitlake.pipelines.storage.log.claims import claims_taken
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def roll_cancellations(context: JobContext, log_start: int) -> int:
    """Re-append the cancellations below `log_start` that are still needed, and return their number."""
    return commit_cancellations(context, partial(_needed, log_start=log_start))


def first_needed_cancellation(snapshot: Snapshot, log_start: int) -> int | None:
    """Return the offset of the first cancellation below `log_start` that must be re-appended, or None."""
    if not cancellation_count(snapshot):
        return None
    first: int | None = _needed(snapshot, log_start).agg(F.min("source_offset")).collect()[0][0]
    return first


def _needed(snapshot: Snapshot, log_start: int) -> DataFrame:
    """Select the rows for `commit_cancellations`: per message and group, the newest cancellation if it expires."""
    later = claims_taken(snapshot).where(
        (F.col("physical_offset") >= log_start) & (F.col("origin_offset") < log_start)
    )
    expiring = between("segment", last=log_start - 1) & equal_to(topic=CANCELLATION_TOPIC)
    needed = (
        snapshot.read(COMMITLOG, expiring)
        .where(F.expr(IS_CANCELLATION_SQL) & has_content())
        .join(later.where(F.col("purpose") != CANCEL).select("origin_offset"), "origin_offset", "left_semi")
        .join(later.select("origin_offset", "claim"), ["origin_offset", "claim"], "left_anti")
        .groupBy("origin_offset", "claim")
        .agg(F.max("physical_offset").alias("source_offset"))
    )
    return in_bulk(needed).selectExpr("source_offset", "claim", "source_offset AS `order`", "0 AS rank")
