"""Invariants of commit log records: integrity, and contiguous physical and queue offsets (docs/rocketmq/store.md 1)."""

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.validate.invariant import (
    Invariant,
    InvariantCheck,
    check,
    missing_columns,
    record,
    violation,
)
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.storage.dispatch.entries import consume_queue_entries, has_queue_entry
from commitlake.pipelines.storage.log.copies import record_bytes
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, INNER_BATCH, STORE_HOST_IPV6
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.rocketmq.queue_slots import next_in_queue
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES, ENTRY_HEADER_BYTES, body_crc, is_ipv6
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.holes import is_in_a_hole, touches_a_hole
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, QUEUE_BOUNDS

WHOLE = Invariant("whole", "each record has all required fields", "critical")
IN_SEGMENT = Invariant("in_segment", "each record's segment matches its offset", "critical")
LENGTH = Invariant("length", "each record's size matches its fields", "critical")
CRC = Invariant("crc", "each body matches its CRC", "critical")
FITS = Invariant("fits", "each record ends at least 8 bytes before the end of its segment", "critical")
HOSTS = Invariant("hosts", "each record's IPv6 flags match its hosts", "warning")

FOLLOWS = Invariant("follows", "physical offsets are contiguous", "critical")
ROLLS = Invariant("rolls", "a segment rolls only when the next record does not fit", "warning")
CLOCK = Invariant("clock", "store timestamps never decrease", "warning")
APPENDS = Invariant("appends", "append_seq never decreases along the log", "critical")
NO_GAP = Invariant("no_gap", "queue offsets are contiguous within a segment", "critical")
GOES_ON = Invariant("goes_on", "queue offsets are contiguous across segments", "critical")

INVARIANTS = (WHOLE, IN_SEGMENT, LENGTH, CRC, FITS, HOSTS, FOLLOWS, ROLLS, CLOCK, APPENDS, NO_GAP, GOES_ON)

# Nullable columns: an ordinary message has no due time or lineage.
OPTIONAL = ("due_ms", "source_offset", "origin_offset", "purpose", "claim", "first_due_ms", "redriven_ms")
# Up to this many queues, the entries preceding the scope are selected by a predicate. Beyond it, only a join is used.
QUEUES_NAMED = 200


def whole_records(snapshot: Snapshot, scope: Scope, settings: Settings) -> InvariantCheck:
    """Check each record in isolation. This is the only check that reads bodies, and it needs no shuffle."""
    offset, size = F.col("physical_offset"), F.col("size_bytes")
    segment_bytes = F.lit(settings.segment_bytes)
    own_segment = offset - offset % segment_bytes
    parts = record_bytes(
        F.col("sys_flag"), F.col("topic"), F.octet_length("body"), F.octet_length("properties")
    )
    crc = body_crc(F.col("body"))
    left = segment_bytes - offset % segment_bytes - size
    return check(
        "log",
        scope.of(snapshot.read(COMMITLOG)),
        offset,
        {
            WHOLE: missing_columns(name for name in COMMITLOG.names if name not in OPTIONAL),
            IN_SEGMENT: violation(
                F.col("segment") == own_segment,
                F.format_string("%s belongs in segment %d, not in %d", record(), own_segment, "segment"),
            ),
            LENGTH: violation(
                size == parts,
                F.format_string("%s has size_bytes %d; its fields add up to %d", record(), size, parts),
            ),
            CRC: violation(
                F.col("body_crc") == crc,
                F.format_string("%s has CRC %d; its body has %d", record(), "body_crc", crc),
            ),
            FITS: violation(
                left >= BLANK_BYTES,
                F.format_string(
                    "%s takes %d bytes and leaves %d of its segment; at least %d must stay free",
                    record(),
                    size,
                    left,
                    F.lit(BLANK_BYTES),
                ),
            ),
            HOSTS: violation(
                _flag_matches(BORN_HOST_IPV6, "born_host") & _flag_matches(STORE_HOST_IPV6, "store_host"),
                F.format_string(
                    "%s has flag 0x%x, born host %s and store host %s",
                    record(),
                    "sys_flag",
                    "born_host",
                    "store_host",
                ),
            ),
        },
    )


def _flag_matches(bit: int, host: str) -> Column:
    return (F.col("sys_flag").bitwiseAND(bit) != 0) == is_ipv6(F.col(host))


def log_for_offsets(snapshot: Snapshot) -> DataFrame:
    """Read the log for a check of its offsets. Only an inner batch needs `properties`, so they are usually NULL."""
    log = snapshot.read(COMMITLOG)
    has_other_flags = RowFilter({"sys_flag": [(None, -1), (INNER_BATCH, None)]})
    if snapshot.may_have(COMMITLOG, has_other_flags):
        return log
    return log.withColumn("properties", F.lit(None).cast("string"))


def records_in_order(snapshot: Snapshot, scope: Scope, settings: Settings) -> InvariantCheck:
    """Check each record's offsets and timestamp against the previous record in the log and in its queue."""
    log = log_for_offsets(snapshot).select(
        "segment",
        "physical_offset",
        "size_bytes",
        "topic",
        "queue_id",
        "queue_offset",
        "store_timestamp",
        "append_seq",
        _batch().alias("batch"),
        next_in_queue().alias("next_in_queue"),
        (has_queue_entry() & ~in_deleted_queue(snapshot)).alias("has_queue_slot"),
    )
    in_segment = Window.partitionBy("segment").orderBy("physical_offset", "append_seq")
    # Spark sorts fastest by the first column, which must therefore differ between rows.
    in_queue = Window.partitionBy("queue_id", "topic", "segment", "has_queue_slot").orderBy("physical_offset")
    rows = (
        scope.of(log)
        .withColumns(
            {
                "in_segment_before": F.lag(F.struct(*_last_of())).over(in_segment),
                "batch_goes_on": F.lead("batch").over(in_segment) == F.col("batch"),
                "queue_goes_on_at": F.lag("next_in_queue").over(in_queue),
                "queue_left_at": F.lag("physical_offset").over(in_queue),
            }
        )
        .join(F.broadcast(_segment_ends(snapshot, scope, settings)), "segment", "left")
        .withColumn("before", F.coalesce("in_segment_before", "segment_before"))
    )
    offset, segment = F.col("physical_offset"), F.col("segment")
    is_first = F.col("in_segment_before").isNull()
    has_one_before = F.col("before").isNotNull()
    gap = offset - F.col("before.end")
    room = segment - F.col("before.end")
    # Ranges that are known to be lost are reported by a separate finding.
    is_after_hole = is_in_a_hole(snapshot, F.col("before.end"), offset)
    return check(
        "log",
        rows,
        offset,
        {
            FOLLOWS: F.when(is_first, _first_violation(snapshot)).otherwise(
                violation(
                    gap.isin(0, ENTRY_HEADER_BYTES) | is_after_hole,
                    F.format_string(
                        "%s starts %d bytes %s the end of the previous record, which is at byte %d",
                        record(),
                        F.abs(gap),
                        F.when(gap > 0, "after").otherwise("before"),
                        "before.end",
                    ),
                )
            ),
            # Skip possible batches: a batch is never split, so it can roll the segment although its first record fits.
            ROLLS: F.when(
                is_first & has_one_before & ~F.coalesce("batch_goes_on", F.lit(False)),
                violation(
                    (F.col("size_bytes") + BLANK_BYTES > room)
                    # DLedger always starts a new segment.
                    | (offset - segment == ENTRY_HEADER_BYTES)
                    | touches_a_hole(snapshot, F.col("before.end"), offset),
                    F.format_string(
                        "%s takes %d bytes and starts a segment, although %d were free in the previous one",
                        record(),
                        "size_bytes",
                        room,
                    ),
                ),
            ),
            CLOCK: F.when(
                has_one_before,
                violation(
                    F.col("store_timestamp") >= F.col("before.store_timestamp"),
                    F.format_string(
                        "%s was stored at %d, the previous record at %d",
                        record(),
                        "store_timestamp",
                        "before.store_timestamp",
                    ),
                ),
            ),
            APPENDS: F.when(
                has_one_before,
                violation(
                    F.col("append_seq") >= F.col("before.append_seq"),
                    F.format_string(
                        "%s belongs to append %d, but follows a record of append %d",
                        record(),
                        "append_seq",
                        "before.append_seq",
                    ),
                ),
            ),
            NO_GAP: F.when(
                F.col("has_queue_slot") & F.col("queue_goes_on_at").isNotNull(),
                violation(
                    (F.col("queue_offset") == F.col("queue_goes_on_at"))
                    | touches_a_hole(snapshot, F.col("queue_left_at"), offset),
                    F.format_string("%s should have queue offset %d", record(), "queue_goes_on_at"),
                ),
            ),
        },
    )


def _last_of() -> list[Column]:
    """Return a log record's end offset, store time and append number, to check that the next record follows it."""
    end = F.col("physical_offset") + F.col("size_bytes")
    return [end.alias("end"), F.col("store_timestamp"), F.col("append_seq")]


def _batch() -> Column:
    """Return a key that all messages of a producer batch share, and unrelated neighbours rarely do."""
    return F.xxhash64("topic", "queue_id", "store_timestamp", "append_id")


def _first_violation(snapshot: Snapshot) -> Column:
    """Detect a gap before a segment's first record: unused leading bytes, or a missing previous segment."""
    segment, offset, log_start = (
        F.col("segment"),
        F.col("physical_offset"),
        read_unverified_log_offsets(snapshot).min_offset,
    )
    return F.coalesce(
        violation(
            (offset - segment).isin(0, ENTRY_HEADER_BYTES) | is_in_a_hole(snapshot, segment, offset),
            F.format_string("%s is the first of a segment that starts at byte %d", record(), segment),
        ),
        violation(
            (segment == log_start)
            | F.col("before").isNotNull()
            | is_in_a_hole(snapshot, segment - 1, segment),
            F.format_string("%s starts segment %d, but the previous segment is empty", record(), segment),
        ),
    )


def _segment_ends(snapshot: Snapshot, scope: Scope, settings: Settings) -> DataFrame:
    """Return one row per `segment`, with the last record of the previous segment as `segment_before`."""
    first = None if scope.first_segment is None else scope.first_segment - settings.segment_bytes
    segments = (file.partition["segment"] for file in snapshot.all_files(COMMITLOG))
    newest = max((int(segment) for segment in segments if segment), default=0)
    log = snapshot.read(COMMITLOG, between("segment", first, newest - 1))
    if scope.first_segment is None and not scope.is_everything:
        log = log.where(F.lit(False))
    # One aggregate per field, because Spark would sort all rows to aggregate a struct.
    rows = log.where(F.col("physical_offset").isNotNull()).select("segment", "physical_offset", *_last_of())
    last = F.struct(*(F.max_by(name, "physical_offset").alias(name) for name in rows.columns[2:]))
    ends = rows.groupBy("segment").agg(last.alias("segment_before"))
    return ends.withColumn("segment", F.col("segment") + settings.segment_bytes)


def queues_over_segments(snapshot: Snapshot, scope: Scope) -> InvariantCheck:
    """Check that each queue's first offset in a segment continues from its last offset in earlier segments."""
    followed = last_derived_append(snapshot, CONSUME_QUEUE)
    log = log_for_offsets(snapshot).where(has_queue_entry() & ~in_deleted_queue(snapshot))
    by_segment = Window.partitionBy("topic", "queue_id").orderBy("segment")
    parts = (
        scope.of(log)
        .groupBy("segment", "topic", "queue_id")
        .agg(
            F.min("physical_offset").alias("physical_offset"),
            F.min("queue_offset").alias("queue_offset"),
            F.max(next_in_queue()).alias("next_offset"),
            F.max("physical_offset").alias("last_physical_offset"),
            F.max(F.col("sys_flag").bitwiseAND(INNER_BATCH)).alias("inner_batch"),
        )
        .withColumn("stopped_at", F.lag("next_offset").over(by_segment))
        .withColumn("left_at", F.lag("last_physical_offset").over(by_segment))
    )
    if not scope.is_everything:
        later = scope.before(log).where(F.col("append_seq") > followed)
        entries = (
            scope.before(followed_rows(snapshot, CONSUME_QUEUE))
            .select("topic", "queue_id", "queue_offset")
            .unionByName(consume_queue_entries(later, ()).select("topic", "queue_id", "queue_offset"))
        )
        parts = _with_entries_before(parts, entries)
    bounds = snapshot.read(QUEUE_BOUNDS).select("topic", "queue_id", "min_offset")
    goes_on_at = F.coalesce("stopped_at", "min_offset", F.lit(0).cast("long"))
    first, is_start = F.col("queue_offset"), F.col("stopped_at").isNull()
    # An inner batch spans several queue offsets, and its queue entry does not record how many.
    is_known = ~is_start | (F.col("inner_batch") == 0)
    return check(
        "log",
        parts.join(F.broadcast(bounds), ["topic", "queue_id"], "left"),
        F.col("physical_offset"),
        {
            GOES_ON: F.when(
                is_known,
                violation(
                    # A queue's first record may be below its start offset (expired but not yet deleted), never above it.
                    (first == goes_on_at)
                    | (is_start & (first < goes_on_at))
                    | touches_a_hole(snapshot, F.coalesce("left_at", F.lit(0)), F.col("physical_offset")),
                    F.format_string(
                        "queue %s:%d should continue at offset %d, but the record at byte %d has offset %d",
                        "topic",
                        "queue_id",
                        goes_on_at,
                        "physical_offset",
                        first,
                    ),
                ),
            )
        },
    )


def _with_entries_before(parts: DataFrame, entries: DataFrame) -> DataFrame:
    """In an incremental validation, link each queue's first checked message to its already validated predecessor.

    If the consume queue has the preceding offset, `stopped_at` is set so that no gap is reported.
    """
    wanted = parts.where("stopped_at IS NULL").select(
        "topic", "queue_id", (F.col("queue_offset") - 1).alias("queue_offset")
    )
    named = wanted.limit(QUEUES_NAMED + 1).collect()
    if len(named) <= QUEUES_NAMED:
        # An explicit predicate lets Delta skip files, which the join alone does not.
        is_one = F.lit(False)
        for topic, queue_id, offset in named:
            is_one = is_one | (
                (F.col("topic") == topic)
                & (F.col("queue_id") == queue_id)
                & (F.col("queue_offset") == offset)
            )
        entries = entries.where(is_one)
    found = (
        entries.join(F.broadcast(wanted), ["topic", "queue_id", "queue_offset"], "left_semi")
        .distinct()
        .select("topic", "queue_id", (F.col("queue_offset") + 1).alias("found_at"))
    )
    matches = F.when(F.col("found_at") == F.col("queue_offset"), F.col("found_at"))
    return parts.join(found, ["topic", "queue_id"], "left").withColumn(
        "stopped_at", F.coalesce("stopped_at", matches)
    )
