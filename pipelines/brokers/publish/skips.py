"""Record the cancelled messages that a relay leaves out, as every consumer group does before its offsets pass them."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch
from commitlake.pipelines.messaging.consume.offsets.truncations import KnownTruncations
from commitlake.pipelines.reading.query.cancelled import is_cancelled_in, with_cancellations, with_owner
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.log.cancelled_origins import origin_spans
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import RowFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SKIPS

# A skip applies to a row of a batch that has the same values.
SKIP_COLUMNS = ["physical_offset", "generation"]


def skip_cancelled(
    context: JobContext, group: str, batch: FetchBatch, unsent: DataFrame, truncations: KnownTruncations
) -> DataFrame | None:
    """Record the cancelled rows of `unsent` in `skips`.

    Returns:
        SKIP_COLUMNS of the group's new and earlier skips around the batch, or None if there can be none.
    """
    snapshot = context.store.snapshot()
    if (
        not batch.spans
        or (found := with_cancellations(snapshot, unsent, origin_spans(snapshot, batch.spans))) is None
    ):
        return None
    is_cancelled = is_cancelled_in(F.lit(group)) | is_cancelled_in(F.col("group"))
    cancelled = with_owner(snapshot, found).where(is_cancelled)
    wanted = cancelled.select(
        F.lit(group).alias("group"),
        F.lit("").alias("client_id"),
        F.col("physical_offset").alias("source_offset"),
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        "generation",
        F.lit(SkipReason.CANCELLED.value).alias("reason"),
        F.lit(context.now_ms).cast("long").alias("skipped_ms"),
    )
    near = RowFilter({"source_offset": batch.spans})

    def plan(at: Snapshot) -> Plan:
        new = wanted.join(at.read(SKIPS, near), list(SKIPS.key), "left_anti").select(*SKIPS.names)
        if new.isEmpty():
            return Plan(())
        write = at.append(SKIPS, new)  # first, so that a truncation after the check conflicts
        truncations.expect_no_other(at, group)
        return Plan((write,))

    context.commit(plan)
    if not (recorded := context.store.snapshot()).may_have(SKIPS, near):
        return None
    own = recorded.read(SKIPS, near, group=group).withColumnRenamed("source_offset", "physical_offset")
    return own.select(*SKIP_COLUMNS)
