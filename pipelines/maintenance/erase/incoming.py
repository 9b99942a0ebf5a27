"""Keep erased data from returning with records that a store copies from its master or from a broker."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, Erasure, plan_record
from commitlake.pipelines.maintenance.erase.lineage import described, offsets_with_link
from commitlake.pipelines.maintenance.erase.records import with_content_removed
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.log.archive_positions import read_archive_positions
from commitlake.pipelines.storage.log.redactions import IDENTITY, may_have_redactions
from commitlake.pipelines.storage.rocketmq.redaction import (
    ERASED_MARK,
    ROCKETMQ_BITS,
    is_redacted,
)
from commitlake.pipelines.storage.rocketmq.upstream import is_archived
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import between, equal_to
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


def record_imported(context: JobContext) -> None:
    """List the rows that an import stored already redacted."""
    snapshot = context.store.snapshot()
    if not may_have_redactions(snapshot):
        return
    redacted = snapshot.read(COMMITLOG).where(is_redacted())
    if not redacted.isEmpty():
        _record_unlisted(context, snapshot, redacted, 0)


def record_archived(context: JobContext, since: int | None) -> int | None:
    """List the rows that `archive` stored already erased from the offset `since` on. Return where to continue.

    Without `since`, it starts at the last archive append, whose run may have been killed before this step. Each run
    calls it before its first append, so earlier appends are listed.
    """
    snapshot = context.store.snapshot()
    if snapshot.is_empty(ERASURES):
        return since
    positions = read_archive_positions(snapshot)
    log_end = read_unverified_log_offsets(snapshot).next_offset
    if since is None:
        newest = max((each.physical_offset or 0 for each in positions.values()), default=0)
        last = snapshot.read(COMMITLOG, equal_to(physical_offset=newest)).select("append_seq").first()
        within = between("physical_offset", log_end) if last is None else between("append_seq", last[0])
    else:
        within = between("physical_offset", since)
    within &= between("sys_flag", ERASED_MARK, ERASED_MARK | ROCKETMQ_BITS)
    if snapshot.may_have(COMMITLOG, within):
        erased = snapshot.read(COMMITLOG, within).where(is_archived())
        first = erased.agg(F.min("physical_offset")).collect()[0][0]
        if first is not None:
            _record_unlisted(context, snapshot, erased, first)
    return log_end


def _record_unlisted(context: JobContext, snapshot: Snapshot, redacted: DataFrame, first_offset: int) -> None:
    """Record an erasure for the rows that none lists. Their content never reached this store, so it is complete."""
    listed = snapshot.read(ERASURES, between("physical_offset", first_offset))
    unlisted = RowSet.of(described(redacted).where("is_erased").join(listed, list(IDENTITY), "left_anti"))
    if unlisted.count:
        now_ms, log_end = context.now_ms, read_unverified_log_offsets(snapshot).next_offset
        erasure = Erasure.new(
            f"{context.run_id}:{log_end}", IMPORTED_REASON, now_ms, now_ms, log_end, COMPLETE
        )
        context.commit(lambda at: plan_record(at, erasure, {COMMITLOG.name: unlisted.rows}))
        context.info(f"stored {plural(unlisted.count, 'record')} of erased messages without content")
