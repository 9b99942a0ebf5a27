"""The stream reader of the `rocketmq` data source, and the offsets in its checkpoint."""

import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)

from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import (
    codes_in_messages,
    patiently,
)
from commitlake.pipelines.brokers.remoting.pulling import (
    MessageIdentity,
    PullRange,
    fair_shares,
    identity_at,
)
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.brokers.remoting.source_bounds import find_bounds, first_bounds, resolve_boundary
from commitlake.pipelines.brokers.remoting.source_options import (
    FIRST,
    Offsets,
    SourceOptions,
    nested,
    unnested,
)
from commitlake.pipelines.brokers.remoting.source_rows import QueuePartition, read_partition


class RocketmqStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Each micro-batch reads every queue up to its current end. Queues that appear later are read from their start.

    `maxOffsetsPerTrigger` is divided equally among the queues that have a backlog.

    An offset has the next offset of each queue in `queues`, and in `last` a checksum of the message before it, which
    reveals a recreated queue. `slaves` lists the brokers that have no master. The offsets of a broker that is down or
    behind are repeated in `queues`. Checkpoints written on Spark 4.0 or 4.1 can have them in `absent` instead, or lack
    them in the last micro-batch.
    """

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._first_bounds: dict[RemoteQueue, PullRange] | None = None
        self._ends: Offsets = {}
        self._absent: Offsets = {}
        self._last: dict[RemoteQueue, int] = {}
        # With `trigger(availableNow=True)`, each queue's end when the query started.
        self._targets: Offsets | None = None

    @codes_in_messages()
    def initialOffset(self) -> dict[str, Any]:
        with Client(self._options.access, self._options.group) as client:
            # If Spark has asked for the latest offsets already, the start must not lie after them.
            bounds = self._bounds(client) if self._first_bounds is None else self._first_bounds
            starts = resolve_boundary(client, bounds, self._options.start, FIRST)
        oldest = {queue for queue, offset in starts.items() if offset == bounds[queue].start}
        return {"queues": nested({queue: starts[queue] for queue in starts.keys() - oldest}), "initial": True}

    def getDefaultReadLimit(self) -> ReadLimit:
        limit = self._options.max_offsets
        return ReadAllAvailable() if limit is None else ReadMaxRows(limit)

    @codes_in_messages()
    def prepareForTriggerAvailableNow(self) -> None:
        with Client(self._options.access, self._options.group) as client:
            self._targets = {queue: each.end for queue, each in self._bounds(client).items()}

    @codes_in_messages()
    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        read = _next_offsets(start)
        with Client(self._options.access, self._options.group) as client:
            bounds = self._bounds(client)
            starts = {queue: max(read.get(queue, 0), each.start) for queue, each in bounds.items()}
            ends = (
                {queue: each.end for queue, each in bounds.items()}
                if self._targets is None
                else self._targets
            )
            shares = {queue: max(ends.get(queue, 0) - offset, 0) for queue, offset in starts.items()}
            if isinstance(limit, ReadMaxRows):
                shares = fair_shares(shares, limit.max_rows)
            limited = {
                queue: each._replace(end=min(each.end, starts[queue] + shares.get(queue, 0)))
                for queue, each in bounds.items()
                # The end of a lagging slave must not move its queue back.
                if each.is_master or each.end >= read.get(queue, 0)
            }
            checksums = _checksums_of(start)
            for queue in read.keys() - limited.keys() - self._ends.keys():
                self._ends[queue] = read[queue]
                if (checksum := checksums.get((queue, read[queue]))) is not None:
                    self._last[queue] = checksum
            return self._offset_at(client, limited)

    def _bounds(self, client: Client) -> dict[RemoteQueue, PullRange]:
        """Return the offsets of the queues that can be read now."""
        if self._first_bounds is None:
            bounds = first_bounds(client, self._options)
            self._first_bounds = bounds.queues
        else:
            topics = self._options.topics
            bounds = patiently(
                lambda: find_bounds(client, list(filter(None, map(client.find_route, topics))), self._ends)
            )
        for _, reason in sorted(bounds.missing.items()):
            warnings.warn(f"the stream goes on without a broker until it returns. {reason}", stacklevel=2)
        return bounds.queues

    def _offset_at(self, client: Client, bounds: Mapping[RemoteQueue, PullRange]) -> dict[str, Any]:
        """Return the stream's offset at the ends of `bounds`."""
        for queue, each in bounds.items():
            if each.end != self._ends.get(queue):
                self._last.pop(queue, None)
                if (identity := _identity_before(client, queue, each.address, each.end)) is not None:
                    self._last[queue] = _checksum(identity)
        self._ends |= {queue: each.end for queue, each in bounds.items()}
        slaves = sorted({queue.broker_name for queue, each in bounds.items() if not each.is_master})
        return {
            "queues": nested(self._ends),
            "last": nested(self._last),
            "absent": nested(self._absent),
            "slaves": slaves,
        }

    @codes_in_messages()
    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        ends = unnested(end["queues"])
        starts = _next_offsets(start)
        read, current = (_checksums_of(each) for each in (start, end))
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
        return read_partition(self._options, partition)


def _next_offsets(stream_offset: dict[str, Any]) -> Offsets:
    """Return the next offset of each queue that a stream's offset knows, including those of absent brokers."""
    offsets = unnested(stream_offset["queues"])
    for queue, kept in unnested(stream_offset.get("absent", {})).items():
        if queue not in offsets or queue.broker_name in stream_offset.get("slaves", ()):
            offsets[queue] = max(kept, offsets.get(queue, 0))
    return offsets


def _describe_change(
    client: Client, queue: RemoteQueue, offset: int, end_offset: int, read: int | None, found: int | None
) -> str | None:
    """Describe how a queue differs from the one that a stream has read up to `offset`, if it does.

    `read` and `found` are the checksums of the message before `offset`, then and now, if they are known.
    """
    if offset > end_offset:
        return f"ends at offset {end_offset}, but was already read up to {offset}"
    if read is None or (offset == end_offset and found in (None, read)):
        return None
    identity = _identity_before(client, queue, patiently(partial(client.address_of, queue)), offset)
    if identity is None or read in (_checksum(identity), _checksum_with_id(identity)):
        return None
    return f"has another message at offset {offset - 1} than the one that was read"


def _identity_before(client: Client, queue: RemoteQueue, address: str, offset: int) -> MessageIdentity | None:
    return patiently(lambda: identity_at(client, queue, address, offset - 1)) if offset else None


def _checksum(identity: MessageIdentity) -> int:
    """Hash the fields of a message that tiered storage and compaction leave unchanged."""
    return zlib.crc32(f"{identity.store_timestamp} {identity.born_timestamp} {identity.body_crc}".encode())


def _checksum_with_id(identity: MessageIdentity) -> int:
    """Hash a message as the checkpoints of release 0.3.0 did."""
    return zlib.crc32(f"{identity.message_id} {identity.store_timestamp}".encode())


def _checksums_of(stream_offset: dict[str, Any]) -> dict[tuple[RemoteQueue, int], int]:
    """Return the checksums in a stream's offset, by queue and queue offset."""
    offsets = unnested(stream_offset["queues"])
    return {(queue, offsets[queue]): each for queue, each in unnested(stream_offset.get("last", {})).items()}
