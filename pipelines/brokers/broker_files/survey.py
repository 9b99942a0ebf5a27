"""Scan segment files before an import, to find the valid records, task boundaries and queue offset ranges."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.chain import (
    CorruptRange,
    RecordChain,
    RecordChecks,
    is_zero_from,
)
from commitlake.pipelines.brokers.broker_files.columns import text
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.records import (
    Ints,
    RecordFields,
    ends_in_zero,
    properties,
    topics,
)
from commitlake.pipelines.brokers.broker_files.rows import SegmentSplit
from commitlake.pipelines.brokers.broker_files.segments import Segment
from commitlake.pipelines.storage.rocketmq.flags import INNER_BATCH
from commitlake.pipelines.storage.rocketmq.queue_slots import records_with_queue_slot, slots_of_batches
from commitlake.pipelines.storage.rocketmq.times import LAST_MS

# Up to this many bytes are read on the driver, because Python workers take two seconds to start.
BYTES_ON_THE_DRIVER = 4 * 1024 * 1024


class QueueExtent(NamedTuple):
    """A summary of one queue's records within one log segment.

    Attributes:
        min_offset: The lowest queue offset.
        next_offset: The queue offset after the last message.
        slots: The number of messages, counting each message of a batch record.
        physical_offset: The log position of the first record, in bytes.
    """

    topic: str
    queue_id: int
    min_offset: int
    next_offset: int
    slots: int
    physical_offset: int


@dataclass(frozen=True)
class SegmentSurvey:
    """A summary of a segment, from a scan that copies no bodies. All offsets are physical.

    Attributes:
        from_offset: Where the scan started.
        end_offset: The end of the last valid record, where any end-of-segment padding starts.
        stopped: Why the scan ended; see RecordChain.
        reason: Description of the invalid data at `end_offset`.
        rest_is_zero: Whether the file is unwritten from `end_offset` on.
        records: The number of valid records.
        displaced: The number of records whose stored offset differs from their position.
        torn: The number of partially written records, the first of which is at `first_torn`.
        borders: Possible split boundaries: the first record or entry, then one per `border_bytes`.
        skipped: The corrupt ranges that were skipped.
        queues: The offset range of each queue, without the records of deleted topics.
        last_store_timestamp: The latest store time; 0 if there are no records.
    """

    start_offset: int
    from_offset: int
    end_offset: int
    stopped: str
    reason: str
    rest_is_zero: bool
    records: int
    displaced: int
    torn: int = 0
    first_torn: int | None = None
    borders: list[int] = field(default_factory=list)
    skipped: list[CorruptRange] = field(default_factory=list)
    queues: list[QueueExtent] = field(default_factory=list)
    last_store_timestamp: int = 0

    @classmethod
    def of_json(cls, text: str) -> SegmentSurvey:
        found = json.loads(text)
        found["skipped"] = [CorruptRange(**one) for one in found["skipped"]]
        found["queues"] = [QueueExtent(*one) for one in found["queues"]]
        return cls(**found)


@dataclass(frozen=True)
class SurveyTask:
    """The input of one task that scans a byte range of a segment file before the import.

    Attributes:
        deleted: Per deleted topic, the physical offset before which its records belong to no queue.
    """

    segment: Segment
    from_offset: int
    to_offset: int
    checks: RecordChecks
    skip_damage: bool
    border_bytes: int
    deleted: Mapping[str, int] = field(default_factory=dict)


def fit_on_driver(parts: Iterable[SurveyTask | SegmentSplit]) -> bool:
    """Return whether the byte ranges of segment files are small enough to read on the driver instead of in Spark tasks."""
    return sum(part.to_offset - part.from_offset for part in parts) <= BYTES_ON_THE_DRIVER


def survey_segments(
    spark: SparkSession, directory: BrokerDirectory, tasks: Sequence[SurveyTask]
) -> list[SegmentSurvey]:
    """Scan and validate segment files in parallel, one task each, and collect a summary of each."""
    if fit_on_driver(tasks):
        return [survey(directory, task) for task in tasks]

    def survey_tasks(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for number in batch.column(0).to_pylist():
                text = json.dumps(asdict(survey(directory, tasks[number])))
                yield pa.RecordBatch.from_pydict({"number": [number], "survey": [text]})

    numbers = spark.range(0, len(tasks), 1, len(tasks))
    # One row per segment.
    found = numbers.mapInArrow(survey_tasks, "number long, survey string").collect()
    return [SegmentSurvey.of_json(row.survey) for row in sorted(found, key=lambda row: row.number)]


def survey(directory: BrokerDirectory, task: SurveyTask) -> SegmentSurvey:
    start_offset, size_bytes = task.segment.start_offset, task.segment.size_bytes
    records = displaced = torn = last_store_timestamp = 0
    first_torn: int | None = None
    borders: list[int] = []
    extents: list[pa.Table] = []
    with directory.open(task.segment.path) as file:
        chain = RecordChain(
            file,
            task.segment,
            task.from_offset - start_offset,
            task.to_offset - start_offset,
            task.skip_damage,
            task.checks,
        )
        for piece_at, fields in chain.pieces():
            offset = start_offset + piece_at + fields.starts
            records += len(offset)
            displaced += int((fields.physical_offset != offset).sum())
            in_zeros = offset[ends_in_zero(fields)]
            torn += len(in_zeros)
            first_torn = int(in_zeros[0]) if first_torn is None and len(in_zeros) else first_torn
            valid_timestamps = fields.store_timestamp[fields.store_timestamp <= LAST_MS]
            last_store_timestamp = int(valid_timestamps.max(initial=last_store_timestamp))
            extents.append(_queue_extents(fields, offset, task.deleted))
            border = int(offset[0]) - task.segment.header_bytes
            if not borders or border >= borders[-1] + task.border_bytes:
                borders.append(border)
        rest_is_zero = chain.stopped == "broken" and is_zero_from(file, chain.ended_at, size_bytes)
    skipped = [
        replace(part, from_at=start_offset + part.from_at, to_at=start_offset + part.to_at)
        for part in chain.skipped
    ]
    return SegmentSurvey(
        start_offset,
        task.from_offset,
        start_offset + chain.ended_at,
        chain.stopped,
        chain.reason,
        rest_is_zero,
        records,
        displaced,
        torn,
        first_torn,
        borders,
        skipped,
        _merged(extents),
        last_store_timestamp,
    )


def _queue_extents(fields: RecordFields, physical_offset: Ints, deleted: Mapping[str, int]) -> pa.Table:
    """Aggregate a buffer's records per queue into their offset range, message count and first physical offset."""
    has_queue_slot = records_with_queue_slot(
        fields.sys_flag, fields.queue_offset, fields.topic_end - fields.topic_at
    )
    slots = np.ones(len(fields.starts), np.int64)
    batches = np.flatnonzero(fields.sys_flag & INNER_BATCH)
    if len(batches):
        slots[batches] = slots_of_batches(properties(fields).take(pa.array(batches)))
    table = pa.table(
        {
            "topic": text(topics(fields)),
            "queue_id": fields.queue_id,
            "first": fields.queue_offset,
            "next": fields.queue_offset + slots,
            "taken": slots,
            "physical_offset": physical_offset,
        }
    )
    if deleted:
        ends = pa.array(deleted.values(), pa.int64()).take(
            pc.index_in(table["topic"], pa.array(list(deleted)))
        )
        has_queue_slot &= physical_offset >= np.asarray(ends.fill_null(0))
    return _by_queue(table if has_queue_slot.all() else table.filter(pa.array(has_queue_slot)))


def _by_queue(extents: pa.Table) -> pa.Table:
    counted = [("first", "min"), ("next", "max"), ("taken", "sum"), ("physical_offset", "min")]
    grouped = extents.group_by(["topic", "queue_id"]).aggregate(counted)
    return grouped.rename_columns(["topic", "queue_id", "first", "next", "taken", "physical_offset"])


def _merged(extents: list[pa.Table]) -> list[QueueExtent]:
    if not extents:
        return []
    columns = _by_queue(pa.concat_tables(extents)).to_pydict()
    return [QueueExtent(*row) for row in zip(*columns.values(), strict=True)]
