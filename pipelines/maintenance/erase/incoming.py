"""Keep erased data from returning with records that a store copies from its master or from a broker."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.journal import COMPLETE, Erasure, plan_record
from commitlake.pipelines.maintenance.erase.lineage import described, offsets_with_link
from commitlake.pipelines.maintenance.erase.records import with_content_removed
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.log.redactions import IDENTITY, may_have_redactions
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK, is_redacted
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.format_upgrade import require_format
from commitlake.pipelines.storage.store.format_version import EXTENDED_FORMAT
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, ERASURES

IMPORTED_REASON = "erased before it was imported"


def redact_listed(snapshot: Snapshot, rows: DataFrame, first_offset: int) -> DataFrame:
    """Redact the log rows, from `first_offset` on, that the slave's erasures list. They may be from an older snapshot."""
    greatest = snapshot.greatest_by_statistics(ERASURES, "physical_offset")
    if greatest is not None and greatest < first_offset:
        return rows
    listed = RowSet.of(snapshot.read(ERASURES).where(F.col("physical_offset") >= first_offset))
    return with_content_removed(listed.with_hits(rows, IDENTITY), ERASED_MARK) if listed.count else rows


def redact_copies(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Redact the imported or archived rows that are a broker's later deliveries, retries or traces of erased messages."""
    if snapshot.is_empty(ERASURES):
        return rows
    links = snapshot.read(ERASURES).select(F.explode("links").alias("link"))
    copies = RowSet.of(offsets_with_link(rows, links))
    return with_content_removed(copies.with_hits(rows), ERASED_MARK) if copies.count else rows


def record_imported(context: JobContext, is_export: bool) -> None:
    """List the rows that an import or `archive` stored already redacted, and raise the format for them.

    Their content never reached this store, so the erasure is complete.
    """
    snapshot = context.store.snapshot()
    greatest = snapshot.greatest_by_statistics(COMMITLOG, "sys_flag")
    is_likely = is_export or may_have_redactions(snapshot) if greatest is None else greatest >= EXPIRED_MARK
    redacted = snapshot.read(COMMITLOG).where(is_redacted())
    if not is_likely or redacted.isEmpty():
        return
    require_format(context.store, EXTENDED_FORMAT)
    erased = described(redacted).where("is_erased")
    unlisted = RowSet.of(erased.join(snapshot.read(ERASURES), list(IDENTITY), "left_anti"))
    if unlisted.count:
        now_ms, log_end = context.now_ms, read_unverified_log_offsets(snapshot).next_offset
        erasure = Erasure.new(
            f"{context.run_id}:{log_end}", IMPORTED_REASON, now_ms, now_ms, log_end, COMPLETE
        )
        context.commit(lambda at: plan_record(at, erasure, {COMMITLOG.name: unlisted.rows}))
