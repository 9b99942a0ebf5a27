"""Copy a master's commit log to a slave (docs/rocketmq/consume-filter-ha.md 5.2).

Rows are copied unchanged, except that `append_seq` becomes the slave's own transaction version. Small appends are
combined, but none is split, so append ids such as BATCH_ID:from-to still deduplicate puts after a failover.

Copying resumes from the slave's log end offset. It verifies that physical and queue offsets are contiguous and that each
record's length and CRC match. Imported records are exempt, because an import preserves the broker's own corruption.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, TypedDict

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.maintenance.erase.incoming import redact_listed
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.log.append import append_columns, log_offsets_after
from commitlake.pipelines.storage.log.copies import record_bytes
from commitlake.pipelines.storage.log.one_row import last_row
from commitlake.pipelines.storage.log.redactions import last_redaction, may_have_redactions
from commitlake.pipelines.storage.rocketmq.flags import INNER_BATCH
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue, is_imported
from commitlake.pipelines.storage.rocketmq.queue_slots import has_queue_slot
from commitlake.pipelines.storage.rocketmq.record import body_crc
from commitlake.pipelines.storage.rocketmq.times import LAST_MS
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import (
    LogOffsets,
    Queue,
    bounds_of,
    bounds_write,
    has_begun,
    read_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG
from commitlake.schemas.queue_bounds import LOG_TOPIC

# Target size of one commit, which bounds the work repeated after a crash. A single larger append is not split.
PART_BYTES = 1024 * 1024 * 1024

# Prefix of the error that Spark raises for a corrupt record, used to recognize that failure on the driver.
CORRUPT_RECORD = "The master's record at byte"


@dataclass(frozen=True)
class SegmentSpan:
    """The bytes of one log segment that a replication batch covers. `is_chain` is true if there is no gap or overlap."""

    segment: int
    first_offset: int
    end_offset: int
    size_bytes: int
    is_chain: bool


@dataclass(frozen=True)
class QueueRows:
    """The offsets [first_offset, next_offset) of one queue in a replication batch, used to detect missing messages.

    `is_run` is true if the offsets are consecutive within each log segment.
    """

    first_offset: int
    next_offset: int
    rows: int
    is_run: bool = True

    @property
    def has_no_gap(self) -> bool:
        return self.is_run and self.rows == self.next_offset - self.first_offset


@dataclass(frozen=True)
class BatchSummary:
    """The offset ranges and row count of a replication batch. `clock` is its latest store time in epoch milliseconds."""

    rows: int
    first_offset: int
    last_offset: int
    end_offset: int
    clock: int
    has_imports: bool
    spans: Sequence[SegmentSpan]
    queues: Mapping[Queue, QueueRows]


@dataclass(frozen=True)
class ReplicationBatch:
    """Consecutive appends of the master that become one commit on the slave.

    Attributes:
        start: The slave's log end offset before the batch.
        is_last: Whether the batch reaches the end of the master's log.
    """

    start: int
    rows: DataFrame
    is_last: bool
    survey: BatchSummary


def start_of(snapshot: Snapshot, master: Master, from_last_file: bool) -> int:
    """Return the physical offset from which to copy the master's log: normally the slave's log end offset.

    An empty slave starts at the master's log start offset or, with `from_last_file`, at the master's last segment.
    """
    if has_begun(snapshot):
        return read_log_offsets(snapshot).next_offset
    if from_last_file:
        return master.end - master.end % master.store.settings.segment_bytes
    return master.log_offsets.min_offset


def plan_start(snapshot: Snapshot, master: Master, from_last_file: bool) -> Plan:
    """Plan the start offsets of an empty slave's log and queues. The plan is empty once the slave has records."""
    if has_begun(snapshot):
        return Plan()
    start = start_of(snapshot, master, from_last_file)
    # If the log starts at byte 0, every queue starts at offset 0.
    begins = master.queues_from(start) if start else {}
    found = read_log_offsets(snapshot)  # a fence may already have advanced append_seq
    log_offsets = LogOffsets(found.append_seq, start, start, 0, begins, begins, found.bounds_append_seq)
    if found == log_offsets:
        return Plan()
    return Plan((bounds_write(snapshot, log_offsets),), follows_master=master.uri)


class CopyStep(TypedDict):
    copied: int
    reached: int
    more: bool


def plan_copy(
    snapshot: Snapshot, master: Master, part_bytes: int = PART_BYTES, ahead: ReplicationBatch | None = None
) -> Plan[CopyStep]:
    """Plan appending the master's next batch of records to the slave, and advancing the slave's end offsets.

    The result has `copied` (rows), `reached` (the slave's new log end offset) and `more` (whether batches remain).

    Args:
        ahead: A prefetched batch, used if it still starts at the slave's log end offset.
    """
    log_offsets = read_log_offsets(snapshot)
    master = master.reaching(log_offsets.next_offset)
    part = ahead
    if part is None or part.start != log_offsets.next_offset:
        part = next_batch(master, log_offsets.next_offset, part_bytes)
    if part is None:
        return _plan_end(snapshot, log_offsets, master)
    found = part.survey
    _expect_contiguous(log_offsets, found, master)
    after = _log_offsets_after_batch(log_offsets, found)
    if part.is_last:
        _expect_no_lost_end(found.end_offset, master)
        after = _with_master_bounds(snapshot, after, master)
    rows = redact_listed(snapshot, copied_rows(part.rows, after.append_seq), found.first_offset)
    planned = PlannedContents(found.rows, found.first_offset, found.last_offset, after.next_offset)
    append = snapshot.append(COMMITLOG, rows, planned=planned)
    result: CopyStep = {"copied": found.rows, "reached": after.next_offset, "more": not part.is_last}
    return Plan((append, bounds_write(snapshot, after)), result, follows_master=master.uri)


def next_batch(master: Master, start: int, part_bytes: int) -> ReplicationBatch | None:
    """Select about `part_bytes` of the master's log to replicate from offset `start`, or None if nothing is left."""
    if master.end <= start:
        return None
    rows, is_last = master.rows_from(start), True
    if master.end - start > part_bytes:
        is_near = F.col("physical_offset") < start + part_bytes
        last = rows.agg(F.max(F.when(is_near, F.col("append_seq"))), F.min("append_seq")).first()
        assert last is not None
        to_append = last[1] if last[0] is None else last[0]
        if to_append is None:
            return None
        rows, is_last = (
            rows.where(F.col("append_seq") <= to_append),
            to_append == master.log_offsets.append_seq,
        )
    found = survey(rows, in_deleted_queue(master.snapshot))
    return None if found is None else ReplicationBatch(start, rows, is_last, found)


def survey(part: DataFrame, is_deleted: Column) -> BatchSummary | None:
    """Compute the offset ranges and counts needed to verify a replication batch, or None if it has no rows.

    Reads no bodies, and properties only for records that pack several messages.
    """
    start, size = F.col("physical_offset"), F.col("size_bytes")
    end = start + size
    slot = F.when(has_queue_slot() & ~is_deleted, F.col("queue_offset"))
    groups = (
        part.groupBy("segment", "topic", "queue_id")
        .agg(
            F.count("*").alias("rows"),
            F.min(start).alias("first_offset"),
            F.max(start).alias("last_offset"),
            F.max(end).alias("end_offset"),
            F.sum(size).alias("size_bytes"),
            # For contiguous records, each end cancels the next start in the XOR, leaving the first start and the last end.
            # Summing sizes alone would miss a gap that is offset by an overlap.
            F.bit_xor(F.xxhash64(start).bitwiseXOR(F.xxhash64(end))).alias("chain"),
            F.min_by(F.xxhash64(start), start).alias("first_hash"),
            F.max_by(F.xxhash64(end), end).alias("end_hash"),
            F.min(slot).alias("first_in_queue"),
            F.max(slot).alias("last_in_queue"),
            F.count(slot).alias("slots"),
            F.bit_xor(F.xxhash64(slot).bitwiseXOR(F.xxhash64(slot + 1))).alias("queue_chain"),
            (F.xxhash64(F.min(slot)).bitwiseXOR(F.xxhash64(F.max(slot) + 1))).alias("queue_ends"),
            F.max(F.when(F.col("store_timestamp").between(0, LAST_MS), F.col("store_timestamp"))).alias(
                "clock"
            ),
            F.bool_or(F.col("sys_flag").bitwiseAND(INNER_BATCH) != 0).alias("has_batches"),
            F.bool_or(is_imported()).alias("has_imports"),
        )
        .collect()
    )
    if not groups:
        return None
    queues = _queues(groups)
    if any(group.has_batches for group in groups):
        queues |= {
            (row.topic, row.queue_id): QueueRows(
                row.min_offset, row.next_offset, row.next_offset - row.min_offset
            )
            for row in bounds_of(part, is_deleted).collect()
            if row.topic != LOG_TOPIC
        }
    return BatchSummary(
        rows=sum(group.rows for group in groups),
        first_offset=min(group.first_offset for group in groups),
        last_offset=max(group.last_offset for group in groups),
        end_offset=max(group.end_offset for group in groups),
        clock=max(group.clock or 0 for group in groups),
        has_imports=any(group.has_imports for group in groups),
        spans=_segment_spans(groups),
        queues=queues,
    )


def _queues(groups: Sequence[Any]) -> dict[Queue, QueueRows]:
    queues: dict[Queue, QueueRows] = {}
    for group in groups:
        if group.slots:
            queue = group.topic, group.queue_id
            known = queues.get(queue, QueueRows(group.first_in_queue, 0, 0))
            queues[queue] = QueueRows(
                min(known.first_offset, group.first_in_queue),
                max(known.next_offset, group.last_in_queue + 1),
                known.rows + group.slots,
                # A row without a queue offset contributes hash(NULL) twice, which cancels out.
                known.is_run and group.queue_chain == group.queue_ends,
            )
    return queues


def _segment_spans(groups: Sequence[Any]) -> list[SegmentSpan]:
    """Compute the byte range that a replication batch covers in each log segment, from per-queue aggregates."""
    spans = []
    for segment in sorted({group.segment for group in groups}):
        mine = [group for group in groups if group.segment == segment]
        first = min(mine, key=lambda group: group.first_offset)
        last = max(mine, key=lambda group: group.end_offset)
        chain = 0
        for group in mine:
            chain ^= group.chain
        size = sum(group.size_bytes for group in mine)
        is_chain = chain == first.first_hash ^ last.end_hash and size == last.end_offset - first.first_offset
        spans.append(SegmentSpan(segment, first.first_offset, last.end_offset, size, is_chain))
    return spans


def _expect_contiguous(log_offsets: LogOffsets, found: BatchSummary, master: Master) -> None:
    """Raise StoreError unless the batch is contiguous and continues the slave's log.

    Gaps that were already in a log imported from a RocketMQ broker are accepted. Gaps left by the master's own data loss
    are not.
    """
    gap = _first_gap(log_offsets, found, master.store.settings.segment_bytes)
    if gap is None:
        return
    holes = holes_of_log(master.snapshot)
    if found.has_imports and not any(
        hole.from_offset < found.end_offset and log_offsets.next_offset < hole.to_offset for hole in holes
    ):
        return
    if holes:
        raise _lost(master, gap)
    raise StoreError(
        f"The log of the master at {master.uri} {gap}. This batch was not copied; diagnose it with "
        f"`commitlake validate --store {shlex.quote(master.uri)}`.",
        code="MASTER_DAMAGED",
    )


def _expect_no_lost_end(end: int, master: Master) -> None:
    """Raise StoreError if the master has lost its last records, after offset `end`, to damaged files."""
    if any(hole.from_offset < master.end and end < hole.to_offset for hole in holes_of_log(master.snapshot)):
        raise _lost(master, f"has no record from byte {end} on")


def _expect_ends_at_a_record(end: int, master: Master) -> None:
    """Raise StoreError if the slave's log end offset is inside the master's last record, which would be skipped."""
    last = last_row(master.snapshot, master.end) if end < master.end else None
    if last is not None and last.physical_offset < end < last.physical_offset + last.size_bytes:
        raise StoreError(
            f"The slave's log ends at byte {end}, inside the master's record at byte {last.physical_offset}, so the slave's "
            "queue_bounds table is wrong. Nothing was copied; run `commitlake validate --repair` on the slave, or give a "
            "new directory for --store to create a fresh one.",
            code="STORE_DAMAGED",
        )


def _lost(master: Master, what: str) -> StoreError:
    return StoreError(
        f"The log of the master at {master.uri} {what}. Its holes table lists the records that `validate --cut-damaged` "
        "discarded, and replication cannot skip them. This batch was not copied; seed a new slave with "
        f"`commitlake backup --store {shlex.quote(master.uri)} --to NEW`.",
        code="MASTER_LOG_HOLE",
    )


def _first_gap(log_offsets: LogOffsets, found: BatchSummary, segment_bytes: int) -> str | None:
    """Describe the first discontinuity in physical or queue offsets, or return None if there is none."""
    ends_at = log_offsets.next_offset
    for span in found.spans:
        # A record that does not fit starts the next segment, and the rest of the previous one is padding.
        opens_next = span.first_offset == span.segment and 0 < span.segment - ends_at < segment_bytes
        if span.first_offset != ends_at and not opens_next:
            return f"has no record from byte {ends_at} to byte {span.first_offset}"
        if not span.is_chain:
            return (
                f"has records of {span.size_bytes} bytes from byte {span.first_offset} to byte {span.end_offset} "
                "that are not contiguous"
            )
        ends_at = span.end_offset
    for (topic, queue_id), rows in found.queues.items():
        goes_on_at = log_offsets.next_of(topic, queue_id)
        if rows.first_offset != goes_on_at or not rows.has_no_gap:
            return (
                f"has {rows.rows} records of queue {topic}:{queue_id} at its offsets {rows.first_offset} to "
                f"{rows.next_offset - 1}; expected consecutive offsets from {goes_on_at}"
            )
    return None


def _log_offsets_after_batch(log_offsets: LogOffsets, found: BatchSummary) -> LogOffsets:
    next_offsets = dict(log_offsets.next_queue_offsets)
    least = dict(log_offsets.min_queue_offsets)
    for queue, rows in found.queues.items():
        next_offsets[queue] = max(rows.next_offset, next_offsets.get(queue, 0))
        least[queue] = min(rows.first_offset, least.get(queue, rows.first_offset))
    after = log_offsets_after(
        replace(log_offsets, min_queue_offsets=least),
        found.end_offset,
        max(found.clock, log_offsets.last_store_timestamp),
        next_offsets,
    )
    return replace(after, bounds_append_seq=after.append_seq)


def _with_master_bounds(snapshot: Snapshot, log_offsets: LogOffsets, master: Master) -> LogOffsets:
    """Give a caught-up slave the master's start and end offsets where the copied records do not imply them.

    This applies to queues without records, and to a log that ends with segment padding.
    """
    masters = master.log_offsets
    next_offsets = {
        queue: max(next_offset, log_offsets.next_queue_offsets.get(queue, 0))
        for queue, next_offset in masters.next_queue_offsets.items()
    }
    # A queue without records on the slave is empty, so its start offset equals its end offset.
    least = {
        queue: log_offsets.min_queue_offsets.get(queue, next_offset)
        for queue, next_offset in next_offsets.items()
    }
    # Each replica expires single topics itself, as it does segments.
    may_differ = may_have_redactions(snapshot) or last_redaction(master.store.snapshot()) >= 0
    if log_offsets.min_offset == masters.min_offset and not may_differ:
        least = {**least, **masters.min_queue_offsets}
    return replace(
        log_offsets,
        next_offset=max(log_offsets.next_offset, masters.next_offset),
        last_store_timestamp=max(log_offsets.last_store_timestamp, masters.last_store_timestamp),
        next_queue_offsets={**log_offsets.next_queue_offsets, **next_offsets},
        min_queue_offsets={**log_offsets.min_queue_offsets, **least},
    )


def _plan_end(snapshot: Snapshot, log_offsets: LogOffsets, master: Master) -> Plan[CopyStep]:
    """Plan aligning the slave's log and queue end offsets with the master's when no records are left to copy."""
    result: CopyStep = {"copied": 0, "reached": log_offsets.next_offset, "more": False}
    if log_offsets.next_offset > master.end:
        raise BadInput(
            f"The slave's log ends at byte {log_offsets.next_offset}, beyond the master's at {master.end}: the master is a "
            "different store or was restored from a backup.",
            code="SLAVE_AHEAD",
        )
    _expect_no_lost_end(log_offsets.next_offset, master)
    _expect_ends_at_a_record(log_offsets.next_offset, master)
    after = _with_master_bounds(snapshot, log_offsets, master)
    if replace(after, bounds_append_seq=log_offsets.bounds_append_seq) == log_offsets:
        return Plan((), result)
    write = bounds_write(snapshot, after)
    return Plan((write,), {**result, "reached": after.next_offset}, follows_master=master.uri)


def copied_rows(part: DataFrame, append_seq: int) -> DataFrame:
    """Prepare the master's rows for the slave's log by stamping them with the slave's own transaction version.

    Evaluating them raises an error at any record with a wrong length or CRC, which aborts the commit.
    """
    size, crc = F.col("size_bytes"), F.col("body_crc")
    parts = record_bytes(
        F.col("sys_flag"), F.col("topic"), F.octet_length("body"), F.octet_length("properties")
    )
    is_whole = F.coalesce((size == parts) & (crc == body_crc(F.col("body"))), F.lit(False))
    checked: Column = F.when(is_whole | is_imported(), crc).otherwise(
        F.raise_error(F.format_string(f"{CORRUPT_RECORD} %d.", F.col("physical_offset"))).cast("int")
    )
    own = append_columns(append_seq, "")
    return part.withColumns({"append_seq": own["append_seq"], "body_crc": checked}).select(*COMMITLOG.names)


@contextmanager
def corrupt_record_errors(master: Master) -> Iterator[None]:
    """Convert the Spark failure that copied_rows raises for a corrupt record into a StoreError."""
    try:
        yield
    except Exception as failure:
        _, found, after = str(failure).partition(CORRUPT_RECORD)
        if not found or isinstance(failure, StoreError):
            raise
        offset = after.partition(".")[0].strip()
        raise StoreError(
            f"{CORRUPT_RECORD} {offset} has a wrong length or CRC. Its append was not copied; diagnose it with "
            f"`commitlake validate --store {shlex.quote(master.uri)}`.",
            code="MASTER_DAMAGED",
        ) from failure
