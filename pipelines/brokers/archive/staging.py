"""Pull offset ranges on the executors, and keep the messages there until their offsets in the store are known.

Offsets are running sums of record sizes, so an append needs two passes. The first pulls and decodes the messages into
chunks: Arrow batches that Spark caches on local disk as single values, without converting them to rows. The driver
receives 30 bytes per message, by which it merges the queues. The second pass adds the offsets and shuffles slices of the
chunks, so that each file holds one range of the log. The cluster is read once and Parquet written once.
"""

import pickle
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, pairwise
from operator import itemgetter
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema

from commitlake.pipelines.brokers.broker_files.columns import SCHEMA, hosts, text
from commitlake.pipelines.brokers.broker_files.records import BORN_HOST_AT, RecordFields, bodies, properties
from commitlake.pipelines.brokers.remoting.access import Access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids, selected
from commitlake.pipelines.brokers.remoting.pulling import PullRange, last_identity, pull_range
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.engine.runtime.query_size import QuerySize, sized
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, STORE_HOST_IPV6, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.message_ids import OFFSET_DIGITS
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
# A task sorts this much of the log in memory at a time.
PART_BYTES = 16 * 1024**2
# The driver's view of a pulled message. The size is that in this store, and `host` is an index into `PulledRange.hosts`.
MESSAGE = np.dtype(
    [
        ("size_bytes", "i4"),
        ("store_timestamp", "i8"),
        ("physical_offset", "i8"),
        ("queue_offset", "i8"),
        ("host", "i2"),
    ]
)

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
# Parquet would fill a dictionary for these columns, and then discard it.
_MOSTLY_UNIQUE = ("physical_offset", "queue_offset", "body_crc", "body", "properties", "append_id")
_NO_DICTIONARIES = {f"parquet.enable.dictionary#{name}": "false" for name in _MOSTLY_UNIQUE}
_SLICES = pa.schema([("part", pa.int32()), ("slice", pa.binary())])


class ChunkPlace(NamedTuple):
    """Where a chunk's first messages go. The append leaves out any others."""

    topic: str
    queue_id: int
    physical_offsets: np.ndarray
    queue_offsets: np.ndarray


@dataclass
class PulledRange:
    """The outcome of pulling one range from `start`, which may have ended early.

    Attributes:
        chunks: The number of messages of each chunk, by its id, in offset order.
        messages: One MESSAGE per message of the chunks.
        hosts: The distinct beginnings of their message ids.
        last: The id and store time of the message before `next_offset`, if it was pulled.
    """

    queue: RemoteQueue
    start: int
    next_offset: int
    end_offset: int = 0
    lost: int = 0
    chunks: dict[str, int] = field(default_factory=dict)
    messages: np.ndarray = field(default_factory=lambda: np.empty(0, MESSAGE))
    hosts: list[str] = field(default_factory=list)
    last: tuple[str, int] | None = None
    failure: RemotingError | None = None
    id: str = field(default_factory=lambda: uuid.uuid4().hex)

    @property
    def append_id(self) -> str:
        """The `append_id` of the last message of the last chunk."""
        origin = (*self._identity(-1), self.queue.queue_id, self.messages["queue_offset"][-1])
        return " ".join(map(str, (ARCHIVE_WORD, *origin, self.queue.broker_name)))

    def first(self, count: int) -> PulledRange:
        """Return the outcome as if the pull had stopped after `count` messages."""
        if count == len(self.messages):
            return self
        next_offset = int(self.messages["queue_offset"][count - 1]) + 1 if count else self.start
        chunks, left = {}, count
        for name, messages in self.chunks.items():
            if left > 0:
                chunks[name] = min(messages, left)
            left -= messages
        return replace(
            self,
            next_offset=next_offset,
            lost=min(self.lost, next_offset - self.start - count),
            chunks=chunks,
            messages=self.messages[:count],
            last=self._identity(count - 1) if count else None,
            # A lasting failure stops the queue only once the messages before it are archived.
            failure=self.failure if self.failure is not None and self.failure.is_transient else None,
        )

    def _identity(self, index: int) -> tuple[str, int]:
        message = self.messages[index]
        offset = int(message["physical_offset"]) % 2**64
        return f"{self.hosts[message['host']]}{offset:0{OFFSET_DIGITS}X}", int(message["store_timestamp"])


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

    def rows(self, places: Mapping[str, ChunkPlace]) -> DataFrame:
        """Return the messages in `places` with their offsets, in log order. Each partition has one range of the log."""
        known = {name for each in self.ranges for name in (each.id, *each.chunks)}
        offsets = [place.physical_offsets for place in places.values()]
        first, end = min(int(each[0]) for each in offsets), max(int(each[-1]) for each in offsets) + 1
        cores = self.cached.sparkSession.sparkContext.defaultParallelism
        tasks = min(cores, -(-sum(map(len, offsets)) // MESSAGES_PER_TASK))
        parts_per_task = -(-(end - first) // (tasks * PART_BYTES))
        parts = range(first, end, -(-(end - first) // (tasks * parts_per_task)))
        slice_chunks = partial(_sliced, places=places, known=known, parts=parts)
        chunks, schema = self.cached.select("id", "chunk"), from_arrow_schema(_PLACED)
        if len(parts) == 1:
            rows = chunks.coalesce(1).mapInArrow(lambda batches: _merged(slice_chunks(batches)), schema)
        else:
            slices = chunks.mapInArrow(slice_chunks, from_arrow_schema(_SLICES))
            shuffled = slices.repartitionById(tasks, (F.col("part") / parts_per_task).cast("int"))
            rows = shuffled.sortWithinPartitions("part").mapInArrow(_merged, schema)
        return sized(rows, QuerySize.LARGE, _NO_DICTIONARIES)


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
        summaries = cached.select("summary").toArrow()["summary"].drop_null()
        # Trusted: pickled by _pull_tasks.
        yield StagedRanges([pickle.loads(each) for each in summaries.to_pylist()], cached)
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
            pulled = PulledRange(wanted.queue, wanted.start, wanted.start)
            pulled.failure, messages = outages.get(wanted.queue.broker_name), [pulled.messages]
            try:
                if pulled.failure is None:
                    yield from _pull_chunks(client, wanted, rules, pulled, messages)
            except RemotingError as failure:
                # No retry here: after a restart, the driver must first verify that the queue is still the same.
                pulled.failure = failure
                if failure.code == "ROCKETMQ_UNREACHABLE":
                    outages[wanted.queue.broker_name] = failure
            pulled.messages = np.concatenate(messages)
            yield pa.record_batch([[pulled.id], [pickle.dumps(pulled)], [None]], _STAGED)


def _pull_chunks(
    client: Client, wanted: PullRange, rules: PullRules, pulled: PulledRange, messages: list[np.ndarray]
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a range's chunks, and record them in `pulled` and `messages`."""
    room = (wanted.end - wanted.start) * rules.bytes_per_message
    for window in pull_range(client, wanted, rules.skip_corrupt):
        # A broker that was started on an export may serve erased messages, which have a mark in these bits.
        is_redacted = np.isin(window.records.sys_flag & ~ROCKETMQ_BITS, (EXPIRED_MARK, ERASED_MARK))
        records = selected(window.records, ~is_redacted) if is_redacted.any() else window.records
        if len(records.starts):
            chunk, name = decode_chunk(records, wanted.queue, rules.is_store_host_ipv6), uuid.uuid4().hex
            sizes = chunk["size_bytes"].to_numpy()
            if sizes.max() > rules.segment_bytes - BLANK_BYTES:
                raise RemotingError(
                    f"The message at offset {records.queue_offset[sizes.argmax()]} of {wanted.queue} has {sizes.max():,} "
                    "bytes and does not fit a segment. Archive it into a store with a larger mappedFileSizeCommitLog.",
                    code="RECORD_TOO_LARGE",
                )
            pulled.chunks[name] = len(sizes)
            messages.append(_described(records, sizes, pulled.hosts))
            room -= int(sizes.sum())
            # As bytes, because pyarrow never releases a memoryview that it has converted.
            yield pa.record_batch([[name], [None], [chunk.serialize().to_pybytes()]], _STAGED)
        if window.next_offset > pulled.next_offset:
            has_last = window.next_offset - 1 in window.records.queue_offset[-1:]
            last = last_identity(window.records) if has_last else None
            pulled.last = None if last is None else last[:2]
        pulled.next_offset, pulled.end_offset = window.next_offset, window.max_offset
        pulled.lost += window.lost
        if room <= 0:
            return


def _described(records: RecordFields, sizes: np.ndarray, known_hosts: list[str]) -> np.ndarray:
    """Return a MESSAGE per record, and add their hosts to `known_hosts`."""
    own_hosts = pc.binary_slice(message_ids(records).cast(pa.binary()), 0, -OFFSET_DIGITS).dictionary_encode()
    names = [host.decode() for host in own_hosts.dictionary.to_pylist()]
    known_hosts += [host for host in names if host not in known_hosts]
    messages = np.empty(len(sizes), MESSAGE)
    messages["size_bytes"] = sizes
    messages["host"] = np.array([known_hosts.index(host) for host in names])[own_hosts.indices.to_numpy()]
    for name in ("store_timestamp", "physical_offset", "queue_offset"):
        messages[name] = getattr(records, name)
    return messages


def _sliced(
    batches: Iterable[pa.RecordBatch], places: Mapping[str, ChunkPlace], known: set[str], parts: range
) -> Iterator[pa.RecordBatch]:
    """Add the offsets to each chunk, and split it at the physical offsets `parts`."""
    for batch in batches:
        for name, data in zip(batch["id"].to_pylist(), batch["chunk"], strict=True):
            if name not in known:  # Spark pulled a lost partition again, and the messages may differ
                raise StoreError(_LOST)
            if (place := places.get(name)) is None:
                continue
            rows = len(place.physical_offsets)
            chunk = pa.ipc.read_record_batch(data.as_buffer(), _CHUNK).slice(0, rows)
            added = (
                pa.array(place.physical_offsets),
                pa.repeat(place.topic, rows),
                pa.array(np.full(rows, place.queue_id, np.int32)),
                pa.array(place.queue_offsets),
            )
            placed = pa.record_batch([*chunk.columns, *added], _PLACED)
            bounds = pairwise([*np.searchsorted(place.physical_offsets, parts).tolist(), rows])
            slices = {
                part: placed[start:end].serialize().to_pybytes()
                for part, (start, end) in enumerate(bounds)
                if start < end
            }
            yield pa.record_batch([list(slices), list(slices.values())], _SLICES)


def _merged(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Turn slices that are sorted by part into rows that are sorted by offset."""
    slices = (row for batch in batches for row in zip(batch["part"].to_pylist(), batch["slice"], strict=True))
    for _, own in groupby(slices, itemgetter(0)):
        part = pa.Table.from_batches([pa.ipc.read_record_batch(data.as_buffer(), _PLACED) for _, data in own])
        yield from part.take(np.argsort(part["physical_offset"].to_numpy(), kind="stable")).to_batches()
