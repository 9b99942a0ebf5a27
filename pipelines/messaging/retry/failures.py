"""Write and read the `failures` table, which records why a consumer failed on each message.

Reasons cannot be message properties, because a retry must have the same bytes as RocketMQ's.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import runtime_literal, search
from commitlake.pipelines.storage.log.claims import Span, at_offsets, spans_of_offsets
from commitlake.pipelines.storage.rocketmq.limits import ERROR_CHARS
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.row_filter import RowFilter, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.retries import OVERSIZED
from commitlake.schemas import COMMITLOG, FAILURES

# Larger sets of failures are written by a Spark job.
MAX_DRIVER_WRITE_BYTES = 64 * 1024**2


def failure_writes(
    snapshot: Snapshot, group: str, failures: pa.Table, origins: pa.Table, now_ms: int
) -> tuple[Write, ...]:
    """Plan the write that stores why messages failed in the table `failures`, skipping those already stored.

    It must precede the append of their retries, so that a crash cannot leave a retry without a reason.

    Args:
        failures: `source_offset`, `claim`, `reconsume_times`, `error` and `outcome`.
        origins: `source_offset` and `origin_offset` of the messages that are not erased. An error may quote its message,
            so the others are left out.
    """
    places = pc.index_in(failures.column("source_offset"), origins.column("source_offset").combine_chunks())
    new = failures.append_column("origin_offset", origins.column("origin_offset").take(places))
    new = _not_stored(snapshot, new.filter(places.is_valid()))
    if not new.num_rows:
        return ()
    added = {
        "group": pa.repeat(group, new.num_rows),
        "attempt": np.minimum(new.column("reconsume_times").to_numpy(), INT_MAX - 1).astype(np.int32) + 1,
        "failed_ms": np.full(new.num_rows, _failed_ms(snapshot, now_ms), np.int64),
    }
    rows = pa.table({name: added[name] if name in added else new.column(name) for name in FAILURES.names})
    longest_error = pc.max(pc.binary_length(rows.column("error"))).as_py() or 0
    if longest_error <= ERROR_CHARS and rows.nbytes <= MAX_DRIVER_WRITE_BYTES:
        return (snapshot.append(FAILURES, rows),)
    frame = snapshot.store.spark.createDataFrame(rows.combine_chunks())
    return (snapshot.append(FAILURES, frame.withColumn("error", F.substring("error", 1, ERROR_CHARS))),)


def bulk_failure_write(
    snapshot: Snapshot, group: str, failures: DataFrame, spans: Sequence[Span], now_ms: int
) -> Write:
    """Like `failure_writes`, for messages that are not erased and have their `origin_offset`. `spans` cover them."""
    nearby = RowFilter({"source_offset": spans})
    if snapshot.may_have(FAILURES, nearby):
        stored = snapshot.read(FAILURES, nearby).where(F.col("group") == group)
        failures = failures.join(stored.select(*FAILURES.key), list(FAILURES.key), "left_anti")
    added = {
        "group": F.lit(group),
        "attempt": F.least("reconsume_times", F.lit(INT_MAX - 1)) + 1,
        "failed_ms": runtime_literal(_failed_ms(snapshot, now_ms)),
        "error": F.substring("error", 1, ERROR_CHARS),
    }
    return snapshot.append(FAILURES, failures.withColumns(added).select(*FAILURES.names))


def _failed_ms(snapshot: Snapshot, now_ms: int) -> int:
    """Return the log's clock, because the views compare it with store timestamps."""
    return max(now_ms, read_log_offsets(snapshot).last_store_timestamp)


def read_origins(snapshot: Snapshot, failures: pa.Table) -> pa.Table:
    """Look up the `origins` for `failure_writes`, if no plan to re-append the messages has them."""
    sources = np.sort(failures.column("source_offset").to_numpy())
    origins = origins_in(snapshot, spans_of_offsets(sources))
    return origins.where(search(sources, F.col("source_offset")) >= 0).toArrow()


def origins_in(snapshot: Snapshot, spans: Sequence[Span]) -> DataFrame:
    """Return `source_offset` and `origin_offset` of the messages in some offset ranges that are not erased."""
    return (
        snapshot.read(COMMITLOG, at_offsets(spans))
        .where(has_content())
        .select(
            F.col("physical_offset").alias("source_offset"),
            F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        )
    )


def _not_stored(snapshot: Snapshot, failures: pa.Table) -> pa.Table:
    sources = np.sort(failures.column("source_offset").to_numpy())
    nearby = RowFilter({"source_offset": spans_of_offsets(sources)})
    if not failures.num_rows or not snapshot.may_have(FAILURES, nearby):
        return failures
    claims = pc.unique(failures.column("claim")).to_pylist()
    is_of_a_row = F.col("claim").isin(claims) & (search(sources, F.col("source_offset")) >= 0)
    stored = snapshot.read(FAILURES, nearby).where(is_of_a_row).select(*FAILURES.key).toArrow()
    return failures.join(stored, list(FAILURES.key), join_type="left anti") if stored.num_rows else failures


def oversized_failures(snapshot: Snapshot) -> DataFrame:
    """Return the failures whose retry would have exceeded the record size limits.

    Nothing was appended for them; the original message serves as the dead letter.
    """
    return snapshot.read(FAILURES, equal_to(outcome=OVERSIZED))
