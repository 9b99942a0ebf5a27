"""Plan the commits of an import: first the broker's metadata, then its records in resumable batches."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NotRequired, TypedDict

import pyarrow as pa
from pyspark.sql import DataFrame, Row, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema

from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.chain import RecordChecks
from commitlake.pipelines.brokers.broker_files.columns import SCHEMA_WITH_DUE_TIMES, LogColumns
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.due import DelaySettings, DueTimes
from commitlake.pipelines.brokers.broker_files.recovery import first_record
from commitlake.pipelines.brokers.broker_files.rows import SegmentSplit, piece_rows
from commitlake.pipelines.brokers.broker_files.survey import fit_on_driver
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.erase.incoming import redact_copies
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.log.append import append_columns, log_offsets_after
from commitlake.pipelines.storage.log.cancelled import SETTLE_FLAG
from commitlake.pipelines.storage.log.claims import SETTLE
from commitlake.pipelines.storage.log.one_row import last_row
from commitlake.pipelines.storage.log.whole_import import can_import
from commitlake.pipelines.storage.metadata.groups import QueueOfGroup, groups_or_defaults
from commitlake.pipelines.storage.metadata.topics import (
    TopicConfig,
    Topics,
    first_topics,
    may_move_keys,
    read_topics,
)
from commitlake.pipelines.storage.rocketmq.imported import IMPORT_PREFIX, ImportWatermark, watermark_queue
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import CommitResult
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    COMMITLOG,
    FLOORS,
    QUEUE_BOUNDS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    TOPICS,
    Table,
)

# The size of one append, which bounds the work that a killed import repeats: about 15 seconds on two cores.
APPEND_BYTES = 1024 * 1024 * 1024


@dataclass(frozen=True)
class BrokerStore:
    """A broker's recovered log and its config, which must have been read before the log.

    Consumer offsets and watermarks must never be ahead of the log, or rows appended below them would be skipped. They are
    therefore capped at the queue ends if recovery truncates the log.

    Attributes:
        checked_offsets: Cache of the store's verified log and queue offset ranges, keyed by the log's transaction version
            and the Delta version of `queue_bounds`. Retention changes only the latter.
    """

    log: BrokerLog
    config: BrokerConfig
    checked_offsets: dict[tuple[int, int], LogOffsets] = field(default_factory=dict)

    @property
    def gone_topics(self) -> set[str]:
        """The topics that the broker deleted and has not recreated."""
        return self.log.deleted.keys() - {
            *(self.config.topics or ()),
            *(queue.topic for queue in self.log.queues),
        }

    @property
    def floors(self) -> dict[str, int]:
        """The broker's progress in delivering scheduled messages and checking transactions, capped at the queue ends."""
        ends = self.log.queue_ends()
        return {
            name: min(position, ends.get(queue, position)) if (queue := watermark_queue(name)) else position
            for name, position in self.config.floors.items()
        }

    @property
    def consumer_offsets(self) -> dict[QueueOfGroup, int]:
        """The next offset to consume per (group, topic, queue id), capped at the queue's end offset.

        Omits topics that the broker deleted and has not recreated.
        """
        ends, gone = self.log.queue_ends(), self.gone_topics
        # An unknown queue's messages may have expired, unless its topic was recreated.
        return {
            (group, topic, queue_id): min(
                offset, ends.get((topic, queue_id), 0 if topic in self.log.deleted else offset)
            )
            for (group, topic, queue_id), offset in self.config.consumer_offsets.items()
            if topic not in gone
        }


def waits(settings: Settings) -> DelaySettings:
    return DelaySettings(
        settings.delay_levels_ms, settings["timerPrecisionMs"], settings["transactionTimeOut"]
    )


def plan_broker_state(snapshot: Snapshot, broker: BrokerStore) -> Plan:
    """Plan to merge the broker's topics, groups, subscriptions and delivery progress into the store.

    Entries that exist only in the store are kept. The plan is empty if nothing changes.
    """
    checked_log_offsets(snapshot, broker)
    config = broker.config
    topics = config.topics
    if topics is None and snapshot.transaction_version(TOPICS) < 0:
        topics = {one.topic: one for one in first_topics(snapshot.store.settings)}
    ends = {ImportWatermark.DISPATCH: broker.log.queues_end, ImportWatermark.LOG_END: broker.log.end.offset}
    floors = [{"follower": str(name), "position": at} for name, at in (broker.floors | ends).items()]
    earlier = groups_or_defaults(snapshot, config.groups or ())
    groups = [asdict(one.with_generations_of(earlier[name])) for name, one in (config.groups or {}).items()]
    writes = (
        *_merged(
            snapshot, TOPICS, [asdict(one) for one in _with_queue_changes(snapshot, topics or {}, broker.log)]
        ),
        *_merged(snapshot, SUBSCRIPTION_GROUPS, groups),
        *_merged(
            snapshot,
            SUBSCRIPTIONS,
            [dict(zip(SUBSCRIPTIONS.names, one, strict=True)) for one in config.subscriptions],
        ),
        *_merged(snapshot, FLOORS, floors),
        *_first_bounds(snapshot, broker.log),
    )
    return Plan(writes, concurrent_writes=len(writes))


def _with_queue_changes(snapshot: Snapshot, topics: Topics, log: BrokerLog) -> Iterator[TopicConfig]:
    """Yield the broker's topics with the store's `queue_changes`. A change since the last import counts as the log's end."""
    known, used = read_topics(snapshot), {topic for topic, _ in log.queue_ends()}
    for name, new in topics.items():
        if (old := known.get(name)) is None:
            yield new
        else:
            added = [log.end.offset] if name in used and may_move_keys(snapshot, old, new) else []
            yield new.with_queue_changes([*old.queue_changes, *added]).with_unique_for(old.unique_for_ms)


class ImportedRange(TypedDict):
    to_offset: int
    segments: Set[int]
    log_offsets: LogOffsets
    bounds_version: NotRequired[int]


def plan_import(snapshot: Snapshot, broker: BrokerStore, append_bytes: int) -> Plan[ImportedRange]:
    """Plan to append the next batch of the broker's records and to update each queue's offset range.

    The result has `to_offset` (the end of the imported range), `segments` (the start offsets of those with rows),
    `log_offsets` (the new log and queue offset ranges) and `bounds_version` (the version of `queue_bounds` that the plan is
    based on).
    """
    log, log_offsets = broker.log, checked_log_offsets(snapshot, broker)
    batch = log.next_rows(log_offsets.next_offset, append_bytes)
    if not batch.pieces:
        return _plan_end(snapshot, log_offsets, log)
    surveys = log.surveyed(batch.from_offset, batch.to_offset)
    clock = max([log_offsets.last_store_timestamp, *(survey.last_store_timestamp for survey in surveys)])
    known = _with_queues(log_offsets, (queue[:4] for survey in surveys for queue in survey.queues))
    after = log_offsets_after(known, batch.to_offset, clock, known.next_queue_offsets)
    after = replace(after, bounds_append_seq=after.append_seq)
    if batch.to_offset == log.end.offset:
        after = _with_queues(after, _broker_queues(log))
    append_id = f"{IMPORT_PREFIX}{batch.from_offset}-{batch.to_offset}"
    rows = read_rows(
        snapshot.store.spark, log.directory, batch.pieces, waits(snapshot.store.settings)
    ).withColumns(append_columns(after.append_seq, append_id))
    rows = redact_copies(snapshot, _with_settlements(rows))
    result: ImportedRange = {"to_offset": batch.to_offset, "segments": batch.segments, "log_offsets": after}
    result["bounds_version"] = snapshot.version(QUEUE_BOUNDS)
    return Plan(
        (snapshot.append(COMMITLOG, rows, planned=batch.planned), bounds_write(snapshot, after)),
        result,
        is_import=True,
    )


def _with_settlements(rows: DataFrame) -> DataFrame:
    """Restore the claims that keep an exported store's cancelled timers from being delivered."""
    settles = (F.col("topic") == CANCELLATION_TOPIC) & (F.col("flag") == SETTLE_FLAG)
    source = F.col("prepared_transaction_offset")
    lineage = {"source_offset": source, "origin_offset": source, "purpose": CANCEL, "claim": SETTLE}
    return rows.withColumns({name: F.when(settles, value) for name, value in lineage.items()})


def read_rows(
    spark: SparkSession, directory: BrokerDirectory, pieces: Sequence[SegmentSplit], waits: DelaySettings
) -> DataFrame:
    """Read byte ranges of segment files as `commitlog` rows, with one Spark task per range unless they are small.

    Columns that do not come from the record are null.
    """
    records = _records(spark, directory, pieces, waits)
    absent = {
        field.name: F.lit(None).cast(field.dataType)
        for field in COMMITLOG.columns
        if field.name not in records.columns
    }
    return records.withColumns(absent).select(*COMMITLOG.names)


def _records(
    spark: SparkSession, directory: BrokerDirectory, pieces: Sequence[SegmentSplit], waits: DelaySettings
) -> DataFrame:
    schema = from_arrow_schema(SCHEMA_WITH_DUE_TIMES)

    def rows(numbers: Iterable[int]) -> Iterator[pa.RecordBatch]:
        columns = LogColumns(DueTimes(directory, waits))
        for number in numbers:
            yield from piece_rows(directory, pieces[number], columns)

    if fit_on_driver(pieces):
        table: Any = pa.Table.from_batches([*rows(range(len(pieces)))], SCHEMA_WITH_DUE_TIMES)
        return spark.createDataFrame(table.combine_chunks(), schema)

    def rows_of_task(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield from rows(batch.column(0).to_pylist())

    # A Python data source would start Python processes on the driver for its schema and splits, which costs 0.4 s per
    # append and several seconds the first time.
    return spark.range(0, len(pieces), 1, len(pieces)).mapInArrow(rows_of_task, schema)


def _plan_end(snapshot: Snapshot, log_offsets: LogOffsets, log: BrokerLog) -> Plan[ImportedRange]:
    """Plan to bring the stored log and queue end offsets up to the broker's once all records are imported.

    They can lag behind after end-of-segment padding or an interrupted import.
    """
    at_end = replace(
        _with_queues(log_offsets, _broker_queues(log)),
        next_offset=max(log_offsets.next_offset, log.end.offset),
    )
    is_known = at_end == log_offsets and log_offsets.bounds_append_seq == log_offsets.append_seq
    # The log end moves past a gap only together with a row, which identifies the broker to the next import.
    is_before_gap = log_offsets.next_offset < log.start_offset
    writes = () if is_known or is_before_gap or not log.segments else (bounds_write(snapshot, at_end),)
    after = replace(at_end, bounds_append_seq=log_offsets.append_seq) if writes else log_offsets
    result: ImportedRange = {"to_offset": log.end.offset, "segments": set(), "log_offsets": after}
    return Plan(writes, {**result, "bounds_version": snapshot.version(QUEUE_BOUNDS)})


def _broker_queues(log: BrokerLog) -> list[tuple[str, int, int, int]]:
    return [(queue.topic, queue.queue_id, queue.min_offset, queue.next_offset) for queue in log.queues]


def _with_queues(log_offsets: LogOffsets, queues: Iterable[tuple[str, int, int, int]]) -> LogOffsets:
    """Extend the known queue offset ranges with (topic, queue id, first, next) tuples, keeping known starts."""
    least, next_offsets = dict(log_offsets.min_queue_offsets), dict(log_offsets.next_queue_offsets)
    for topic, queue_id, first, next_offset in queues:
        name = (topic, queue_id)
        least.setdefault(name, first)
        next_offsets[name] = max(next_offset, next_offsets.get(name, 0))
    return replace(log_offsets, min_queue_offsets=least, next_queue_offsets=next_offsets)


def checked_log_offsets(snapshot: Snapshot, broker: BrokerStore) -> LogOffsets:
    """Return the store's log and queue end offsets, after verifying that the broker's log continues from there."""
    # Pin the bounds first, so that they are never newer than the log.
    bounds_version = snapshot.version(QUEUE_BOUNDS)
    as_of = snapshot.transaction_version(COMMITLOG), bounds_version
    if as_of not in broker.checked_offsets:
        log_offsets = (
            read_log_offsets(snapshot)
            if snapshot.transaction_version(COMMITLOG) >= 0
            else initial_log_offsets(broker.log)
        )
        expect_continuation(snapshot, log_offsets, broker.log)
        broker.checked_offsets[as_of] = log_offsets
    return broker.checked_offsets[as_of]


def initial_log_offsets(log: BrokerLog) -> LogOffsets:
    """Return the log and queue offsets at which an empty store starts importing this broker."""
    return LogOffsets(
        append_seq=-1,
        min_offset=log.start_offset,
        next_offset=log.start_offset,
        last_store_timestamp=0,
        # A non-empty queue starts at its first offset and advances as its rows are appended.
        next_queue_offsets={
            (queue.topic, queue.queue_id): queue.next_offset if queue.is_empty else queue.min_offset
            for queue in log.queues
        },
        min_queue_offsets={(queue.topic, queue.queue_id): queue.min_offset for queue in log.queues},
    )


def import_next(
    commit: Callable[[Callable[[Snapshot], Plan]], CommitResult],
    broker: BrokerStore,
    append_bytes: int = APPEND_BYTES,
) -> CommitResult:
    """Import the broker's next batch of records, and cache the store's new end offsets for the next batch."""
    appended = commit(lambda snapshot: plan_import(snapshot, broker, append_bytes))
    if QUEUE_BOUNDS.name in appended.counts:  # otherwise a concurrent writer updated the bounds
        log_offsets: LogOffsets = appended.result["log_offsets"]
        broker.checked_offsets[log_offsets.append_seq, appended.result["bounds_version"] + 1] = log_offsets
    return appended


def expect_continuation(snapshot: Snapshot, log_offsets: LogOffsets, log: BrokerLog) -> None:
    """Raise BadInput unless the broker's log continues the store's: the same broker, and no local appends."""
    settings = snapshot.store.settings
    if log.segments and settings.segment_bytes != log.segment_bytes:
        raise _diverged(
            f"the store's segments have {settings.segment_bytes} bytes (mappedFileSizeCommitLog), but the broker's have "
            f"{log.segment_bytes}"
        )
    if snapshot.transaction_version(COMMITLOG) < 0:
        return
    if not can_import(snapshot, log_offsets.next_offset):
        raise BadInput(
            f"The store has local appends (up to append {log_offsets.append_seq}): messages that were written to it "
            "directly already occupy the offsets that the broker's next records need. "
            "Import into a new store, with --follow to prevent local appends.",
            code="IMPORT_AFTER_LOCAL_APPEND",
        )
    if log_offsets.next_offset > log.end.offset:
        ends = f"the store's log ends at {log_offsets.next_offset}, but the broker's at {log.end.offset}"
        if log.end.left_out is not None:
            raise BadInput(
                f"{ends}: {log.end.left_out}. Retry when the broker has caught up.", code="BROKER_BEHIND"
            )
        raise _diverged(f"{ends}, so the broker's log was truncated by recovery or belongs to another broker")
    last = last_row(snapshot, log_offsets.next_offset)
    if last is None:
        return
    if log_offsets.next_offset < log.start_offset:
        _expect_same_broker(snapshot, last, log)
    elif last.physical_offset >= log.start_offset:
        expected = (last.size_bytes, last.body_crc, last.queue_id, last.queue_offset, last.store_timestamp)
        found = log.record_at(last.physical_offset)
        if found is not None and last.body_crc is None:  # erased here, but not on the broker
            expected = (expected[0], found[1], *expected[2:])
        if found != expected:
            raise _diverged(
                f"the store's last row, at {last.physical_offset}, differs from the broker's record there"
            )


def _expect_same_broker(snapshot: Snapshot, last: Row, log: BrokerLog) -> None:
    """Raise BadInput if a log that does not overlap the imported one seems to belong to another broker.

    No record can be compared, so the broker is recognized by its directory, or else by the address in its records.
    """
    first = first_record(log.directory, log.segments[0], RecordChecks())
    settings = settings_now(snapshot)
    if first is None or settings["mirrorOf"] == log.directory.uri:
        return
    last_rows = snapshot.read(COMMITLOG).where(F.col("physical_offset") == last.physical_offset)
    host = last_rows.select("store_host").collect()[0].store_host
    if first.store_host != host or first.store_timestamp < last.store_timestamp:
        raise _diverged(
            f"the broker's log starts at {log.start_offset}, beyond the end of the store's log, "
            "and appears to be another broker's: "
            f"its first record was stored by {first.store_host} at {first.store_timestamp}, the store's last by {host} at "
            f"{last.store_timestamp}"
        )


def _diverged(difference: str) -> BadInput:
    return BadInput(
        f"Cannot continue the import: {difference}. Import into a new store.", code="BROKER_LOG_DIVERGED"
    )


def _merged(snapshot: Snapshot, table: Table, rows: Iterable[Mapping[str, Any]]) -> tuple[Write, ...]:
    """Return the write that upserts rows by key, or none if the table already has them."""

    def by_key(rows: Iterable[Mapping[str, Any]]) -> dict[tuple[Any, ...], Mapping[str, Any]]:
        return {tuple(row[name] for name in table.key): row for row in rows}

    known = by_key(row.asDict() for row in snapshot.rows(table))
    return write_if_changed(snapshot, table, known, {**known, **by_key(rows)})


def _first_bounds(snapshot: Snapshot, log: BrokerLog) -> tuple[Write, ...]:
    """Return the write that records where the log and queues start, if nothing has been imported yet."""
    is_first = (
        snapshot.transaction_version(COMMITLOG) < 0
        and log.segments
        and snapshot.transaction_version(QUEUE_BOUNDS) < 0
    )
    return (bounds_write(snapshot, initial_log_offsets(log)),) if is_first else ()
