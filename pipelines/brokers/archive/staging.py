"""Pull offset ranges on the executors, and keep the messages there until their offsets in the store are known.

Offsets are running sums of record sizes, so an append needs two passes. The first pulls and decodes the messages into
chunks: Arrow batches that Spark caches on local disk as single values, without converting them to rows. The driver
receives four bytes per message. The second pass adds the offsets, so the cluster is read once and Parquet written once.
"""

import pickle
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

from commitlake.pipelines.brokers.broker_files.columns import SCHEMA, hosts, text
from commitlake.pipelines.brokers.broker_files.records import BORN_HOST_AT, RecordFields, bodies, properties
from commitlake.pipelines.brokers.remoting.access import Access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids, selected
from commitlake.pipelines.brokers.remoting.pulling import (
    MessageIdentity,
    PullRange,
    last_identity,
    pull_range,
)
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log.place import rolls, running_offsets
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, STORE_HOST_IPV6, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.record import (
    BLANK_BYTES,
    FIXED_BYTES,
    IPV6_EXTRA_BYTES,
    V1_TOPIC_CHARS,
)
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK, ROCKETMQ_BITS
from commitlake.pipelines.storage.rocketmq.upstream import ARCHIVE_WORD

# Fewer messages do not justify another task and another file in the log.
MESSAGES_PER_TASK = 10_000

_LOST = "An executor lost its pulled messages. They were not written; it is safe to retry."
_DECODED = (
    "size_bytes",
    "flag",
    "sys_flag",
    "body_crc",
    "born_timestamp",
    "born_host",
    "reconsume_times",
    "body",
)
_CHUNK = pa.schema([*map(SCHEMA.field, (*_DECODED, "properties")), ("append_id", pa.string())])
_PLACED = pa.schema([*_CHUNK, *map(SCHEMA.field, ("physical_offset", "topic", "queue_id", "queue_offset"))])
_STAGED = pa.schema([("id", pa.string()), ("summary", pa.binary()), ("chunk", pa.binary())])


class ChunkPlace(NamedTuple):
    """Where a chunk's first message goes. `log_offset` is the log's end before it."""

    log_offset: int
    topic: str
    queue_id: int
    queue_offset: int


@dataclass
class PulledRange:
    """The outcome of pulling one range, which may have ended early.

    Attributes:
        chunks: The record sizes of each chunk, by its id, in offset order.
        last: The message before `next_offset`, if it was pulled.
        append_id: That of the last message of the last chunk.
    """

    queue: RemoteQueue
    next_offset: int
    end_offset: int = 0
    lost: int = 0
    chunks: dict[str, np.ndarray] = field(default_factory=dict)
    last: MessageIdentity | None = None
    append_id: str | None = None
    failure: RemotingError | None = None
    id: str = field(default_factory=lambda: uuid.uuid4().hex)


@dataclass(frozen=True)
class PullRules:
    """The settings of the first pass.

    Attributes:
        bytes_per_message: A range ends early once it has this many bytes per requested message.
    """

    access: Access
    group: str | None
    skip_corrupt: bool
    segment_bytes: int
    is_store_host_ipv6: bool
    bytes_per_message: float


@dataclass(frozen=True)
class StagedRanges:
    """Pulled ranges, in the order in which their chunks are cached."""

    ranges: Sequence[PulledRange]
    cached: DataFrame

    def rows(self, places: Mapping[str, ChunkPlace], segment_bytes: int) -> DataFrame:
        """Return the messages of the chunks in `places`, with their offsets."""
        known = {name for each in self.ranges for name in (each.id, *each.chunks)}
        place = partial(_placed, places=places, known=known, segment_bytes=segment_bytes)
        return self.cached.select("id", "chunk").mapInArrow(place, from_arrow_schema(_PLACED))


@contextmanager
def staged_ranges(
    spark: SparkSession, ranges: Sequence[PullRange], rules: PullRules
) -> Iterator[StagedRanges]:
    """Pull the ranges, and keep their messages for the duration of the block."""
    tasks = assign_tasks(ranges, spark.sparkContext.defaultParallelism)
    numbers = spark.range(len(tasks), numPartitions=len(tasks))
    cached = numbers.mapInArrow(partial(_pull_tasks, tasks=tasks, rules=rules), from_arrow_schema(_STAGED))
    cached.persist(StorageLevel.DISK_ONLY)
    try:
        summaries = cached.select("summary").collect()
        # Trusted: pickled by _pull_tasks.
        yield StagedRanges([pickle.loads(row.summary) for row in summaries if row.summary], cached)
    except Exception as failure:
        if _LOST not in str(failure):  # Spark passes on only the text of a worker's exception
            raise
        raise StoreError(_LOST, code="ARCHIVE_STAGING_LOST") from failure
    finally:
        cached.unpersist()


def assign_tasks(ranges: Sequence[PullRange], cores: int) -> list[list[PullRange]]:
    """Divide ranges among at most `cores` tasks of similar size."""
    messages = sum(each.end - each.start for each in ranges)
    tasks: list[list[PullRange]] = [
        [] for _ in range(min(len(ranges), cores, -(-messages // MESSAGES_PER_TASK)))
    ]
    loads = [0] * len(tasks)
    for each in sorted(ranges, key=lambda each: each.start - each.end):
        least = loads.index(min(loads))
        tasks[least].append(each)
        loads[least] += each.end - each.start
    return [sorted(task) for task in tasks]


def decode_chunk(records: RecordFields, queue: RemoteQueue, is_store_host_ipv6: bool) -> pa.RecordBatch:
    """Convert pulled records to the columns of the log that do not depend on their position in it."""
    body, stored_properties = bodies(records), text(properties(records))
    # A committed transaction's bits refer to a half message in the upstream log.
    sys_flag = records.sys_flag & ~(TRANSACTION_BITS | STORE_HOST_IPV6) | STORE_HOST_IPV6 * is_store_host_ipv6
    ipv6_hosts = (sys_flag & BORN_HOST_IPV6 != 0).astype(np.int64) + is_store_host_ipv6
    topic_bytes = len(queue.topic.encode()) + (len(queue.topic) > V1_TOPIC_CHARS)
    sizes = FIXED_BYTES + topic_bytes + ipv6_hosts * IPV6_EXTRA_BYTES + records.body_end - records.body_at
    stored_ms, offsets = (
        pa.array(each).cast(pa.string()) for each in (records.store_timestamp, records.queue_offset)
    )
    origin = (ARCHIVE_WORD, message_ids(records), stored_ms, str(queue.queue_id), offsets, queue.broker_name)
    columns = (
        sizes + pc.binary_length(stored_properties).to_numpy(),
        records.flag,
        sys_flag,
        np.where(records.body_end > records.body_at, records.body_crc, 0),
        records.born_timestamp,
        hosts(records, records.starts + BORN_HOST_AT, BORN_HOST_IPV6),
        records.reconsume_times,
        body,
        stored_properties,
        pc.binary_join_element_wise(*origin, " "),
    )
    return pa.RecordBatch.from_pydict(dict(zip(_CHUNK.names, columns, strict=True)), _CHUNK)


def _pull_tasks(
    numbers: Iterable[pa.RecordBatch], tasks: Sequence[Sequence[PullRange]], rules: PullRules
) -> Iterator[pa.RecordBatch]:
    """Yield one row per chunk, and after each range one with its summary."""
    outages: dict[str, RemotingError] = {}
    with Client(rules.access, rules.group) as client:
        for wanted in [
            each for batch in numbers for number in batch["id"].to_pylist() for each in tasks[number]
        ]:
            pulled = PulledRange(wanted.queue, wanted.start, failure=outages.get(wanted.queue.broker_name))
            try:
                if pulled.failure is None:
                    yield from _pull_chunks(client, wanted, rules, pulled)
            except RemotingError as failure:
                # No retry here: after a restart, the driver must first verify that the queue is still the same.
                pulled.failure = failure
                if failure.code == "ROCKETMQ_UNREACHABLE":
                    outages[wanted.queue.broker_name] = failure
            yield pa.record_batch([[pulled.id], [pickle.dumps(pulled)], [None]], _STAGED)


def _pull_chunks(
    client: Client, wanted: PullRange, rules: PullRules, pulled: PulledRange
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a range's chunks, and record them in `pulled`."""
    room = (wanted.end - wanted.start) * rules.bytes_per_message
    for window in pull_range(client, wanted, rules.skip_corrupt):
        # A broker that was started on an export may serve erased messages, which have a mark in these bits.
        is_redacted = np.isin(window.records.sys_flag & ~ROCKETMQ_BITS, (EXPIRED_MARK, ERASED_MARK))
        records = selected(window.records, ~is_redacted) if is_redacted.any() else window.records
        if len(records.starts):
            chunk, name = decode_chunk(records, wanted.queue, rules.is_store_host_ipv6), uuid.uuid4().hex
            sizes = chunk["size_bytes"].to_numpy().copy()
            if sizes.max() > rules.segment_bytes - BLANK_BYTES:
                raise RemotingError(
                    f"The message at offset {records.queue_offset[sizes.argmax()]} of {wanted.queue} has {sizes.max():,} "
                    "bytes and does not fit a segment. Archive it into a store with a larger mappedFileSizeCommitLog.",
                    code="RECORD_TOO_LARGE",
                )
            pulled.chunks[name], pulled.append_id = sizes, chunk["append_id"][-1].as_py()
            room -= int(sizes.sum())
            # As bytes, because pyarrow never releases a memoryview that it has converted.
            yield pa.record_batch([[name], [None], [chunk.serialize().to_pybytes()]], _STAGED)
        if window.next_offset > pulled.next_offset:
            has_last = window.next_offset - 1 in window.records.queue_offset[-1:]
            pulled.last = last_identity(window.records) if has_last else None
        pulled.next_offset, pulled.end_offset = window.next_offset, window.max_offset
        pulled.lost += window.lost
        if room <= 0:
            return


def _placed(
    batches: Iterable[pa.RecordBatch], places: Mapping[str, ChunkPlace], known: set[str], segment_bytes: int
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for name, data in zip(batch["id"].to_pylist(), batch["chunk"], strict=True):
            if name not in known:  # Spark pulled a lost partition again, and the messages may differ
                raise StoreError(_LOST)
            if (place := places.get(name)) is not None:
                chunk = pa.ipc.read_record_batch(data.as_buffer(), _CHUNK)
                sizes, rows = chunk["size_bytes"].to_numpy().astype(np.int64), chunk.num_rows
                added = (
                    pa.array(running_offsets(sizes, *rolls(sizes, place.log_offset, segment_bytes)[:2])),
                    pa.repeat(place.topic, rows),
                    pa.array(np.full(rows, place.queue_id, np.int32)),
                    pa.array(np.arange(place.queue_offset, place.queue_offset + rows)),
                )
                yield pa.record_batch([*chunk.columns, *added], _PLACED)
