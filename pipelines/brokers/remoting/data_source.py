"""A Spark data source that reads the topics of a running cluster, in batches or as a stream.

    spark.dataSource.register(RocketmqSource)
    spark.read.format("rocketmq").option("namesrv", "mq:9876").load("Orders")

Each queue is one partition. The source commits nothing to the cluster: a stream's offsets are in its checkpoint.
"""

import warnings
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from commitlake.pipelines.brokers.broker_files.columns import hosts, text
from commitlake.pipelines.brokers.broker_files.records import BORN_HOST_AT, RecordFields, bodies, properties
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError, patiently
from commitlake.pipelines.brokers.remoting.frames import MAX_FRAME_BYTES
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids
from commitlake.pipelines.brokers.remoting.pulling import (
    PullRange,
    Window,
    identity_at,
    offset_at_time,
    pull_range,
)
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue, Route
from commitlake.pipelines.brokers.remoting.source_options import (
    FIRST,
    LAST,
    Boundary,
    Offsets,
    SourceOptions,
    nested,
    unnested,
)
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.rocketmq.compression import unpacked
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, COMPRESSED
from commitlake.pipelines.storage.rocketmq.properties import NAME_END, PROPERTY_END
from commitlake.pipelines.storage.rocketmq.times import LAST_MS

SCHEMA = pa.schema(
    [
        ("topic", pa.string()),
        ("broker_name", pa.string()),
        ("queue_id", pa.int32()),
        ("queue_offset", pa.int64()),
        ("message_id", pa.string()),
        ("unique_key", pa.string()),
        ("tags", pa.string()),
        ("keys", pa.list_(pa.string())),
        ("properties", pa.map_(pa.string(), pa.string())),
        ("body", pa.binary()),
        ("flag", pa.int32()),
        ("reconsume_times", pa.int32()),
        ("born_host", pa.string()),
        ("born_time", pa.timestamp("us", "UTC")),
        ("store_time", pa.timestamp("us", "UTC")),
    ]
)


@contextmanager
def _codes_in_messages() -> Iterator[None]:
    """Put an error's code into its message, because Spark passes on only the text of a worker's exception."""
    try:
        yield
    except StoreError as error:
        if not str(error).startswith(prefix := f"[{error.code}] "):
            error.args = (f"{prefix}{error}",)
        raise


class RocketmqSource(DataSource):
    """Reads a running cluster's topics, as format `rocketmq`. The options are `namesrv` and `topic`, among others."""

    @classmethod
    def name(cls) -> str:
        return "rocketmq"

    def schema(self) -> StructType:
        return from_arrow_schema(SCHEMA)

    @_codes_in_messages()
    def reader(self, schema: StructType) -> "RocketmqBatchReader":
        return RocketmqBatchReader(SourceOptions.parse(self.options, is_stream=False))

    @_codes_in_messages()
    def streamReader(self, schema: StructType) -> "RocketmqStreamReader":
        return RocketmqStreamReader(SourceOptions.parse(self.options, is_stream=True))


@dataclass
class QueuePartition(InputPartition):
    """One task's offsets. With `from_oldest`, messages that expire before the first one is read are not data loss."""

    wanted: PullRange
    from_oldest: bool


class RocketmqBatchReader(DataSourceReader):
    """Reads from `startingOffsets` or `startingTime` up to `endingOffsets` or `endingTime`."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options

    @_codes_in_messages()
    def partitions(self) -> Sequence[InputPartition]:
        options = self._options
        with Client(options.access, options.group) as client:
            bounds = _first_bounds(client, options)
            starts = _resolve(client, bounds, options.start, FIRST)
            ends = _resolve(client, bounds, options.end, LAST)
        return [
            QueuePartition(each._replace(start=starts[queue], end=ends[queue]), starts[queue] == each.start)
            for queue, each in bounds.items()
            if starts[queue] < ends[queue]
        ]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return _read(self._options, partition)


class RocketmqStreamReader(DataSourceStreamReader):
    """Each micro-batch reads every queue up to its current end. Queues that appear later are read from their start.

    An offset has the next offset of each queue in `queues`, and in `last` a checksum of the message before it, which
    reveals a recreated queue. If a query restarts while a broker is down or behind, that broker's offsets are kept in
    `absent` until it returns. `slaves` lists the brokers that have no master.
    """

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._first_bounds: dict[RemoteQueue, PullRange] | None = None
        self._ends: Offsets = {}
        self._absent: Offsets = {}
        self._last: dict[RemoteQueue, int] = {}

    @_codes_in_messages()
    def initialOffset(self) -> dict[str, Any]:
        if self._first_bounds is None:
            self.latestOffset()
        # Spark has asked for the latest offsets already, and the start must not lie after them.
        bounds = self._first_bounds or {}
        with Client(self._options.access, self._options.group) as client:
            starts = _resolve(client, bounds, self._options.start, FIRST)
        oldest = {queue for queue, offset in starts.items() if offset == bounds[queue].start}
        return {"queues": nested({queue: starts[queue] for queue in starts.keys() - oldest}), "initial": True}

    @_codes_in_messages()
    def latestOffset(self) -> dict[str, Any]:  # type: ignore[override]  # the form that Spark 4.0 to 4.2 accept
        topics = self._options.topics
        with Client(self._options.access, self._options.group) as client:
            if self._first_bounds is None:
                bounds = self._first_bounds = _first_bounds(client, self._options)
            else:
                bounds = patiently(
                    lambda: _queue_bounds(
                        client, list(filter(None, map(client.find_route, topics))), self._ends
                    )
                )
            for queue, each in bounds.items():
                if each.end != self._ends.get(queue):
                    self._last.pop(queue, None)
                    if (checksum := _checksum_before(client, queue, each.address, each.end)) is not None:
                        self._last[queue] = checksum
        self._ends |= {queue: each.end for queue, each in bounds.items()}
        slaves = sorted({queue.broker_name for queue, each in bounds.items() if not each.is_master})
        return {
            "queues": nested(self._ends),
            "last": nested(self._last),
            "absent": nested(self._absent),
            "slaves": slaves,
        }

    @_codes_in_messages()
    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        ends = unnested(end["queues"])
        starts = unnested(start["queues"])
        read, current = (_checksums(each) for each in (start, end))
        for queue, kept in unnested(start.get("absent", {})).items():
            if queue not in starts or queue.broker_name in start.get("slaves", ()):
                starts[queue] = max(kept, starts.get(queue, 0))
        recorded = unnested(end["absent"])
        starts |= recorded
        self._absent = {
            queue: offset
            for queue, offset in starts.items()
            if queue not in ends or (offset > ends[queue] and queue.broker_name in end.get("slaves", ()))
        }
        if brokers := sorted({queue.broker_name for queue in self._absent.keys() - recorded.keys()}):
            warnings.warn(
                f"the query restarted while {', '.join(brokers)} is down or served by a lagging slave. Unless it runs one "
                "more micro-batch, which records these offsets, messages of that broker will be read again",
                stacklevel=2,
            )
        partitions = []
        with Client(self._options.access, self._options.group) as client:
            for queue, end_offset in sorted(ends.items()):
                if queue in self._absent:
                    continue
                offset = starts.get(queue)
                if offset is not None and not start.get("initial"):
                    checksums = read.get((queue, offset)), current.get((queue, offset))
                    if change := _describe_change(client, queue, offset, end_offset, *checksums):
                        self._options.accept_loss(f"{queue} {change}. It was recreated or truncated")
                        offset = None
                if (offset or 0) < end_offset:
                    address = patiently(partial(client.address_of, queue))
                    partitions.append(
                        QueuePartition(PullRange(queue, address, offset or 0, end_offset), offset is None)
                    )
        return partitions

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return _read(self._options, partition)


def _describe_change(
    client: Client, queue: RemoteQueue, offset: int, end_offset: int, read: int | None, found: int | None
) -> str | None:
    """Describe how a queue differs from the one that a stream has read up to `offset`, if it does.

    `read` and `found` are the checksums of the message before `offset`, then and now, if they are known.
    """
    if offset > end_offset:
        return f"ends at offset {end_offset}, but was already read up to {offset}"
    if read is None:
        return None
    if offset < end_offset:
        found = _checksum_before(client, queue, patiently(partial(client.address_of, queue)), offset)
    return (
        None
        if found in (None, read)
        else f"has another message at offset {offset - 1} than the one that was read"
    )


def _checksum_before(client: Client, queue: RemoteQueue, address: str, offset: int) -> int | None:
    """Return a checksum of the id and store time of the message before an offset, or None if the broker has none."""
    identity = patiently(lambda: identity_at(client, queue, address, offset - 1)) if offset else None
    return (
        None if identity is None else zlib.crc32(f"{identity.message_id} {identity.store_timestamp}".encode())
    )


def _checksums(stream_offset: dict[str, Any]) -> dict[tuple[RemoteQueue, int], int]:
    """Return the checksums in a stream's offset, by queue and queue offset."""
    offsets = unnested(stream_offset["queues"])
    return {(queue, offsets[queue]): each for queue, each in unnested(stream_offset.get("last", {})).items()}


def _first_bounds(client: Client, options: SourceOptions) -> dict[RemoteQueue, PullRange]:
    """Return the offsets of all queues, provided that the brokers in the option `brokers` are among them.

    A name server forgets a stopped broker entirely, so only the user can tell that one is missing.
    """
    bounds = _queue_bounds(client, [client.route(topic) for topic in options.topics], {})
    found = {queue.broker_name for queue in bounds}
    if missing := sorted(options.brokers - found):
        raise RemotingError(
            f"The name servers list no queue of these topics on {', '.join(missing)}, only on "
            f"{', '.join(sorted(found))}. Start the missing brokers, or correct the option brokers.",
            code="ROCKETMQ_UNREACHABLE",
        )
    return bounds


def _queue_bounds(
    client: Client, routes: Sequence[Route], known_ends: Offsets
) -> dict[RemoteQueue, PullRange]:
    """Return the offsets that each queue holds at present."""
    bounds = {}
    for route in routes:
        for queue in route.read_queues:
            broker, known = route.brokers[queue.broker_name], known_ends.get(queue, 0)
            reply = client.pull_one(queue, broker.address, known)
            # A slave may lag behind what its master has served.
            end = reply.max_offset if broker.is_master else max(reply.max_offset, known)
            bounds[queue] = PullRange(queue, broker.address, reply.min_offset, end, broker.is_master)
    return bounds


def _resolve(
    client: Client, bounds: dict[RemoteQueue, PullRange], boundary: Boundary, default: str
) -> Offsets:
    """Convert a start or end option to an offset per queue. `default` applies to queues that it does not list."""
    if isinstance(boundary, int):
        return {queue: offset_at_time(client, each, boundary) for queue, each in bounds.items()}
    listed, rule = (boundary, default) if isinstance(boundary, dict) else ({}, boundary)
    for queue, offset in listed.items():
        if queue not in bounds or (default == FIRST and offset > bounds[queue].end):
            found = (
                f"it ends at {bounds[queue].end}" if queue in bounds else "it is not a queue of these topics"
            )
            raise BadInput(
                f"The options name offset {offset} of {queue}, but {found}.", code="INVALID_OPTION"
            )
    return {
        queue: min(listed.get(queue, each.start if rule == FIRST else each.end), each.end)
        for queue, each in bounds.items()
    }


def _read(options: SourceOptions, partition: InputPartition) -> Iterator[pa.RecordBatch]:
    if not isinstance(partition, QueuePartition):  # Spark passes None if there are no partitions
        return
    queue, offset, has_read = partition.wanted.queue, partition.wanted.start, not partition.from_oldest
    with _codes_in_messages(), Client(options.access, options.group) as client:
        if partition.from_oldest:
            offset = max(
                offset, patiently(lambda: client.pull_one(queue, partition.wanted.address, 0)).min_offset
            )
        windows: Iterator[Window] | None = None

        def next_window() -> Window | None:
            nonlocal windows
            windows = windows or pull_range(
                client, partition.wanted._replace(start=offset), options.allows_loss
            )
            try:
                return next(windows, None)
            except RemotingError:
                windows = None  # a retry continues at `offset`
                raise

        while (window := patiently(next_window)) is not None:
            offsets = window.records.queue_offset
            if window.lost and (has_read or window.lost > np.r_[offsets, window.next_offset][0] - offset):
                options.accept_loss(
                    f"the broker no longer has {window.lost:,} of the messages from offset {offset} to "
                    f"{window.next_offset} of {queue}"
                )
            offset, has_read = window.next_offset, has_read or bool(len(offsets))
            if len(offsets):
                yield _rows(queue, window.records)


def _rows(queue: RemoteQueue, records: RecordFields) -> pa.RecordBatch:
    maps = [_property_map(each) for each in text(properties(records)).to_pylist()]
    columns = (
        pa.repeat(queue.topic, len(maps)),
        pa.repeat(queue.broker_name, len(maps)),
        records.queue_id,
        records.queue_offset,
        message_ids(records),
        [each.get("UNIQ_KEY") for each in maps],
        [each.get("TAGS") for each in maps],
        [[key for key in each.get("KEYS", "").split(" ") if key] for each in maps],
        maps,
        _payloads(queue, records),
        records.flag,
        records.reconsume_times,
        hosts(records, records.starts + BORN_HOST_AT, BORN_HOST_IPV6),
        *(np.clip(each, 0, LAST_MS) * 1_000 for each in (records.born_timestamp, records.store_timestamp)),
    )
    return pa.RecordBatch.from_pydict(dict(zip(SCHEMA.names, columns, strict=True)), SCHEMA)


def _property_map(properties: str) -> dict[str, str]:
    pairs = (pair.partition(NAME_END) for pair in properties.split(PROPERTY_END))
    return {name: value for name, _, value in pairs if name and value}


def _payloads(queue: RemoteQueue, records: RecordFields) -> pa.Array | list[bytes]:
    """Return the bodies as the producer sent them. Its client compresses those of 4 KiB or more."""
    stored = bodies(records)
    if not (records.sys_flag & COMPRESSED).any():
        return stored
    payloads = []
    for body, sys_flag, offset in zip(
        stored.to_pylist(), records.sys_flag, records.queue_offset, strict=True
    ):
        try:
            payloads.append(unpacked(body, int(sys_flag), MAX_FRAME_BYTES))
        except (ValueError, OSError, zlib.error) as failure:
            raise StoreError(
                f"The body at offset {offset} of {queue} cannot be decompressed: {failure}. Start after it with "
                "startingOffsets.",
                code="ROCKETMQ_CORRUPT",
            ) from failure
    return payloads
