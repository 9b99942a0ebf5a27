"""Send rows to a cluster from the executors, in order within each sequence: a lane of a replay, or of a relay's queue.

One task owns each sequence and waits for each reply. A sequence stops at its first failure, so progress is one offset.
"""

import pickle
import re
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.publish.outgoing import member_properties
from commitlake.pipelines.brokers.remoting.access import Access
from commitlake.pipelines.brokers.remoting.batches import batch_entry, batch_messages
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError, patiently
from commitlake.pipelines.brokers.remoting.frames import MAX_FRAME_BYTES
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue, Route
from commitlake.pipelines.engine.spark_internals.arrow import row_limited_batches
from commitlake.pipelines.errors import capitalized
from commitlake.pipelines.storage.log.priority import PRIORITY
from commitlake.pipelines.storage.rocketmq.decompression import unpacked
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, INNER_BATCH
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import LONGEST
from commitlake.pipelines.storage.store.log_offsets import Queue

# A quarter of a broker's default maxMessageSize, which also limits batches.
BATCH_BYTES, BATCH_MESSAGES = 1024**2, 1_000
# Tasks stop after this long, so that the driver can commit their progress.
COMMIT_SECONDS = 15.0
REJECTIONS_LISTED = 20
_REJECTED = "ROCKETMQ_MESSAGE_REJECTED"
_WAIT = "WAIT\x01true\x02"
# A broker adds its own properties to a batch's messages without checking the sum, which corrupts an overlong record.
_BATCHED_PROPERTIES_BYTES = LONGEST - 4_096
# More than `outgoing_rows` adds to a record.
_ADDED_BYTES = 512
_PRIORITY = f"{PRIORITY}\x01".encode()
_KEY = re.compile(rb"\x02KEYS\x01\s*[^\s\x02]")


class OutgoingMessage(NamedTuple):
    """A row of `outgoing_rows`."""

    topic: str
    sequence: int
    queue_id: int
    lane: int
    target: str
    physical_offset: int
    queue_offset: int
    store_timestamp: int
    flag: int
    sys_flag: int
    body: bytes
    properties: bytes


@dataclass(frozen=True)
class SendRules:
    """Where and how to send.

    Attributes:
        routes: By target topic. They are fixed for a run, so that each lane keeps its target queue.
        rate: The most messages per second.
    """

    access: Access
    routes: Mapping[str, Route]
    rate: float | None = None
    skip_rejected: bool = False


@dataclass
class QueueProgress:
    """The outcome of sending one sequence's rows.

    Attributes:
        unconfirmed: Messages whose flush or replication the broker could not confirm.
        rejections: Descriptions of the first rejected messages that were skipped.
        rejected_ranges: By queue id, the first and last queue offset of each run of skipped messages.
        last: Physical offset of the last message that was sent or skipped, and the latest store timestamp up to it.
        stopped_at: Queue offset of the first message that was not, if any.
    """

    published: int = 0
    rejected: int = 0
    unconfirmed: int = 0
    rejections: list[str] = field(default_factory=list)
    rejected_ranges: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    last: tuple[int, int] | None = None
    stopped_at: int | None = None
    failure: RemotingError | None = None


def send_rows(rows: DataFrame, rules: SendRules, largest_bytes: int) -> dict[Queue, QueueProgress]:
    """Send as many of `outgoing_rows` as fit into COMMIT_SECONDS. The result has each topic and sequence with rows.

    Args:
        largest_bytes: The size of their largest log record.
    """
    tasks = 1 if rules.rate else rows.sparkSession.sparkContext.defaultParallelism
    task = F.pmod(F.hash("topic"), F.lit(tasks)) + F.pmod("lane", F.lit(tasks))
    ordered = rows.repartitionById(tasks, task).sortWithinPartitions("topic", "sequence", "physical_offset")
    with row_limited_batches(rows.sparkSession, largest_bytes + _ADDED_BYTES):
        results = ordered.mapInArrow(partial(_send_task, rules=rules), "progress binary").collect()
    # Trusted: pickled by _send_task.
    return {queue: progress for row in results for queue, progress in pickle.loads(row.progress).items()}


def _send_task(batches: Iterable[pa.RecordBatch], rules: SendRules) -> Iterator[pa.RecordBatch]:
    columns = ([each.to_numpy(zero_copy_only=False).tolist() for each in batch.columns] for batch in batches)
    progress = send_messages(
        (OutgoingMessage(*row) for each in columns for row in zip(*each, strict=True)), rules
    )
    yield pa.RecordBatch.from_pydict({"progress": [pickle.dumps(progress)]})


def send_messages(messages: Iterable[OutgoingMessage], rules: SendRules) -> dict[Queue, QueueProgress]:
    """Send messages that are sorted by topic, sequence and offset."""
    with Client(rules.access) as client:
        sender = _Sender(client, rules)
        return {queue: sender.send_queue(own) for queue, own in groupby(messages, itemgetter(0, 1))}


def needs_single_send(message: OutgoingMessage) -> bool:
    """Return whether a batch would bypass something that a broker or proxy does for this message."""
    return bool(
        # A batch has one sys_flag.
        message.sys_flag & (COMPRESSED | INNER_BATCH)
        # The proxy infers the message type from the request's own properties.
        or b"__SHARDINGKEY\x01" in message.properties
        # A broker chooses the queue by priority only for a single send.
        or _PRIORITY in message.properties
        # Only single sends are dispatched to light queues.
        or b"INNER_MULTI_DISPATCH\x01" in message.properties
        or not message.body
        or len(message.properties) > _BATCHED_PROPERTIES_BYTES
        or message.target.startswith(RETRY_PREFIX)
    )


def batches_of(
    messages: Iterable[OutgoingMessage], most: int, is_single: Callable[[OutgoingMessage], bool]
) -> Iterator[list[OutgoingMessage]]:
    """Group consecutive messages that can share a request. `is_single` may depend on the batches yielded so far."""
    batch: list[OutgoingMessage] = []
    size_bytes = 0
    for message in messages:
        own_bytes, is_alone = len(message.body) + len(message.properties), is_single(message)
        if batch and (
            is_alone
            or len(batch) >= most
            or size_bytes + own_bytes > BATCH_BYTES
            or message.target != batch[0].target
            or message.lane != batch[0].lane
        ):
            yield batch
            batch, size_bytes = [], 0
        if is_alone:
            yield [message]
        else:
            batch.append(message)
            size_bytes += own_bytes
    if batch:
        yield batch


class _Sender:
    """Sends the queues of one task."""

    def __init__(self, client: Client, rules: SendRules) -> None:
        self._client, self._rules = client, rules
        self._queues = {topic: route.write_queues for topic, route in rules.routes.items()}
        self._outages: dict[str, RemotingError] = {}
        # The target queues that have accepted a keyless message, and so do not belong to a compaction topic.
        self._takes_keyless: set[RemoteQueue] = set()
        self._began: float | None = None
        self._sent = 0

    def send_queue(self, messages: Iterable[OutgoingMessage]) -> QueueProgress:
        progress, rate = QueueProgress(), self._rules.rate
        most = BATCH_MESSAGES if rate is None else max(1, min(BATCH_MESSAGES, int(rate / 10)))
        for batch in batches_of(messages, most, self._is_single):
            if self._began is None:
                self._began = time.monotonic()
            elif time.monotonic() - self._began >= COMMIT_SECONDS:
                progress.stopped_at = batch[0].queue_offset
                break
            if rate is not None:
                self._sent += len(batch)
                time.sleep(max(0, self._began + self._sent / rate - time.monotonic()))
            if not self._send(batch, progress):
                break
        return progress

    def _send(self, batch: Sequence[OutgoingMessage], progress: QueueProgress) -> bool:
        """Send a batch and record the outcome. Return whether the queue may continue."""
        try:
            is_confirmed = self._request(batch)
            progress.published += len(batch)
            progress.unconfirmed += 0 if is_confirmed else len(batch)
        except RemotingError as failure:
            first = batch[0]
            if failure.code == _REJECTED and len(batch) > 1:  # the broker stored none; find the cause
                middle = len(batch) // 2
                return self._send(batch[:middle], progress) and self._send(batch[middle:], progress)
            if failure.code == _REJECTED:
                cause = str(failure).removesuffix(".")
                text = f"the message at offset {first.queue_offset} of queue {first.queue_id} of {first.topic}: {cause}"
                failure = RemotingError(
                    f"{capitalized(text)}, or pass --skip-rejected to go on without it.", code=_REJECTED
                )
            if failure.code != _REJECTED or not self._rules.skip_rejected:
                progress.stopped_at, progress.failure = first.queue_offset, failure
                return False
            progress.rejected += 1
            offset, ranges = first.queue_offset, progress.rejected_ranges.setdefault(first.queue_id, [])
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == offset - 1 else offset, offset))
            progress.rejections = [*progress.rejections, text][:REJECTIONS_LISTED]
        latest_ms = max(each.store_timestamp for each in batch)
        progress.last = (
            batch[-1].physical_offset,
            max(latest_ms, progress.last[1] if progress.last else latest_ms),
        )
        return True

    def _queue_of(self, message: OutgoingMessage) -> RemoteQueue:
        queues = self._queues[message.target]
        return queues[message.lane % len(queues)]

    def _is_single(self, message: OutgoingMessage) -> bool:
        """A compaction topic rejects a keyless message only if it is sent alone. In a batch, it would stop compaction."""
        return needs_single_send(message) or not (
            _has_key(message) or self._queue_of(message) in self._takes_keyless
        )

    def _request_members(self, inner_batch: OutgoingMessage) -> bool:
        """Send the messages of a producer's batch, which was imported as one row from a batch consume queue."""
        is_confirmed, rejection = True, None
        for batch in batches_of(_members(inner_batch), BATCH_MESSAGES, self._is_single):
            try:
                is_confirmed &= self._request(batch)
            except RemotingError as failure:
                if failure.code != _REJECTED or not self._rules.skip_rejected:
                    raise
                rejection = failure
        if rejection is not None:
            raise rejection
        return is_confirmed

    def _request(self, batch: Sequence[OutgoingMessage]) -> bool:
        first = batch[0]
        if first.sys_flag & INNER_BATCH:
            return self._request_members(first)
        queue = self._queue_of(first)
        if queue.broker_name in self._outages:
            raise self._outages[queue.broker_name]
        send = partial(
            self._client.send, queue, self._rules.routes[first.target].brokers[queue.broker_name].address
        )
        if len(batch) > 1:
            entries = b"".join([batch_entry(each.flag, each.body, each.properties) for each in batch])
            request = partial(send, entries, _WAIT, is_batch=True)
        else:
            _expect_sendable(first)
            sys_flag = first.sys_flag & (COMPRESSED | COMPRESSION_BITS)
            request = partial(
                send, first.body, first.properties.decode() + _WAIT, flag=first.flag, sys_flag=sys_flag
            )
        try:
            is_confirmed = patiently(request)
        except RemotingError as failure:
            if failure.is_transient:
                self._outages[queue.broker_name] = failure
            raise
        if not _has_key(first):
            self._takes_keyless.add(queue)
        return is_confirmed


def _has_key(message: OutgoingMessage) -> bool:
    return _KEY.search(b"\x02" + message.properties) is not None


def _expect_sendable(message: OutgoingMessage) -> None:
    """Reject what a broker would answer with an internal error, or by closing the connection."""
    if not message.body:
        raise RemotingError("Its body is empty, which brokers do not accept. Exclude it.", code=_REJECTED)
    if len(message.properties) + len(_WAIT) > LONGEST:
        raise RemotingError(f"Its properties exceed {LONGEST:,} bytes. Exclude it.", code=_REJECTED)


def _members(batch: OutgoingMessage) -> list[OutgoingMessage]:
    try:
        return [
            batch._replace(
                flag=flag, sys_flag=0, body=body, properties=member_properties(properties, batch.properties)
            )
            for flag, body, properties in batch_messages(
                unpacked(batch.body, batch.sys_flag, MAX_FRAME_BYTES)
            )
        ]
    except (ValueError, OSError, zlib.error) as failure:
        raise RemotingError(
            f"Its batch cannot be decoded: {failure}. Exclude it.", code=_REJECTED
        ) from failure
