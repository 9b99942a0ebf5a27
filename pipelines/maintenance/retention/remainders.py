"""Expire the remainders of erased messages with the rest of their topic."""

from functools import reduce

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.position import for_topic
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, read_erasures
from commitlake.pipelines.maintenance.erase.rewrite import apply_scrub
from commitlake.pipelines.maintenance.erase.row_set import RowsWhere
from commitlake.pipelines.maintenance.erase.scrubs import expired_remainders_scrub
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.schemas import REMAINDERS


def expire_remainders(context: JobContext) -> None:
    """Remove the content of the remainders that no rebuild reads any more. An incomplete erasure may still need its own."""
    snapshot, has_body = context.store.snapshot(), F.col("body").isNotNull()
    if snapshot.is_empty(REMAINDERS):
        return
    topics = (
        snapshot.read(REMAINDERS).where(has_body).select("topic").distinct().collect()
    )  # one row per topic
    log = read_log_offsets(snapshot)
    starts = {topic: for_topic(snapshot, log, topic).min_offset for (topic,) in topics}
    ranges = [
        (F.col("topic") == topic) & (F.col("physical_offset") < start)
        for topic, start in starts.items()
        if start
    ]
    if not ranges:
        return
    incomplete = [each.erasure_id for each in read_erasures(snapshot) if each.state != COMPLETE]
    is_needed = F.arrays_overlap("erasure_ids", F.lit(incomplete).cast("array<string>"))
    expired = RowsWhere(reduce(Column.__or__, ranges) & has_body & ~is_needed)
    context.wrote |= bool(apply_scrub(context.store, expired_remainders_scrub(expired)).files)
