"""Read a queue by offset: a range of messages, a single message, or the offset of a time.

A pull returns at most 32 messages by default, so a range is read over several connections at once.
"""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from commitlake.pipelines.brokers.broker_files.records import RecordFields, wrong_crc
from commitlake.pipelines.brokers.remoting.client import PULL_AGAIN, SUCCESS, Client, PullReply
from commitlake.pipelines.brokers.remoting.connection import Connection
from commitlake.pipelines.brokers.remoting.errors import RemotingError, invalid_reply
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids, parse_records, selected
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import capitalized

CONNECTIONS = 8
# A window is the part of a range that is held in memory. Each connection reads a contiguous slice of it.
WINDOW_MESSAGES, WINDOW_BYTES = 8_192, 8 * 1024**2
MIN_WINDOW_MESSAGES = 32
# The largest pull that RocketMQ's client allows.
MAX_PULL_MESSAGES = 1_024
# Replies in a row that may bring no progress.
MAX_STALLS = 5


class PullRange(NamedTuple):
    """The offsets [start, end) of a queue, and the address that serves it."""

    queue: RemoteQueue
    address: str
    start: int
    end: int
    is_master: bool = True


class Window(NamedTuple):
    """Consecutive messages of a queue.

    Attributes:
        next_offset: Where to continue.
        lost: Offsets since the previous window whose messages the broker no longer has.
        max_offset: The queue's end offset at the last reply.
    """

    records: RecordFields
    next_offset: int
    lost: int
    max_offset: int


class MessageIdentity(NamedTuple):
    """Distinguishes a message from another one that later takes its queue offset."""

    message_id: str
    store_timestamp: int


@dataclass
class _Slice:
    connection: Connection
    offset: int
    end: int
    replies: list[bytes] = field(default_factory=list)
    stalls: int = 0


def pull_range(client: Client, wanted: PullRange, skip_corrupt: bool = False) -> Iterator[Window]:
    """Read a range in offset order, verifying each body's CRC.

    Args:
        skip_corrupt: Count a message with a wrong CRC as lost instead of failing at it.

    Raises:
        RemotingError: The windows yielded before it remain valid.
    """
    offset, messages = wanted.start, MIN_WINDOW_MESSAGES
    while offset < wanted.end:
        data, end, max_offset = _pull_window(client, wanted._replace(start=offset), messages)
        records = _within(parse_records(data), wanted.queue, offset, end)
        while (corrupt := wrong_crc(records, by_property=False)) < len(records.starts):
            if not skip_corrupt:
                end = int(records.queue_offset[corrupt])
                yield Window(selected(records, slice(corrupt)), end, end - offset - corrupt, max_offset)
                raise RemotingError(
                    f"The body at offset {end} of {wanted.queue} does not match its CRC.",
                    code="ROCKETMQ_CORRUPT",
                )
            records = selected(records, np.arange(len(records.starts)) != corrupt)
        yield Window(records, end, end - offset - len(records.starts), max_offset)
        messages = min(WINDOW_MESSAGES, max(CONNECTIONS, WINDOW_BYTES * (end - offset) // max(len(data), 1)))
        offset = end


def _pull_window(client: Client, rest: PullRange, messages: int) -> tuple[bytes, int, int]:
    """Pull about `messages` from the start of a range. Return the records, the next offset and the queue's end offset."""
    queue, end = rest.queue, min(rest.end, rest.start + messages)
    step = -(-(end - rest.start) // CONNECTIONS)
    if messages >= MIN_WINDOW_MESSAGES:  # round up to whole pulls
        step = -(-step // MIN_WINDOW_MESSAGES) * MIN_WINDOW_MESSAGES
    slices = [
        _Slice(client.broker(queue.broker_name, rest.address, number), start, min(start + step, end))
        for number, start in enumerate(range(rest.start, end, step))
    ]

    def request(part: _Slice) -> None:
        client.start_pull(part.connection, queue, part.offset, min(part.end - part.offset, MAX_PULL_MESSAGES))

    waiting, size_bytes, max_offset = list(slices), 0, 0
    for part in waiting:
        request(part)
    while waiting:
        part = waiting.pop(0)
        reply = client.finish_pull(part.connection, queue)
        _advance(part, reply, queue)
        size_bytes, max_offset = size_bytes + len(reply.records), max(max_offset, reply.max_offset)
        # If the messages turn out much larger than the previous ones, the window ends early.
        if part.offset < part.end and (size_bytes < 2 * WINDOW_BYTES or part.stalls):
            request(part)
            waiting.append(part)
    replies = []
    for part in slices:
        replies += part.replies
        if part.offset < part.end:
            end = part.offset
            break
    return b"".join(replies), end, max_offset


def _advance(part: _Slice, reply: PullReply, queue: RemoteQueue) -> None:
    """Move a slice past the messages of a reply, or past those that the broker has deleted."""
    offset = part.offset
    if reply.is_reset:
        pass  # its offset is meant for the group's consumers
    elif reply.code == SUCCESS:
        part.replies.append(reply.records)
        offset = reply.next_offset
    elif reply.max_offset <= offset:
        raise RemotingError(
            f"{capitalized(str(queue))} ends at offset {reply.max_offset}; expected messages up to "
            f"{part.end}. It was recreated or "
            "truncated while it was read. Run this again.",
            code="ROCKETMQ_QUEUE_CHANGED",
        )
    elif reply.min_offset > offset:
        offset = reply.min_offset
    elif reply.code == PULL_AGAIN:
        offset = reply.next_offset
    part.stalls = 0 if offset > part.offset else part.stalls + 1
    part.offset = max(offset, part.offset)
    if part.stalls >= MAX_STALLS:
        raise RemotingError(
            f"{capitalized(part.connection.server)} returns no message at offset {part.offset} of {queue} "
            f"(code {reply.code}), "
            f"although the queue ends at {reply.max_offset}. Check the broker's log.",
            code="ROCKETMQ_BUSY",
        )


def _within(records: RecordFields, queue: RemoteQueue, start: int, end: int) -> RecordFields:
    """Keep each offset of [start, end) once. Replies overlap at inner batches and after gaps."""
    if (records.queue_id != queue.queue_id).any():
        raise invalid_reply(f"a pull of {queue} returned messages of another queue")
    offsets = records.queue_offset
    is_wanted = (offsets > np.maximum.accumulate(np.r_[start - 1, offsets[:-1]])[: len(offsets)]) & (
        offsets < end
    )
    return records if is_wanted.all() else selected(records, is_wanted)


def identity_at(client: Client, queue: RemoteQueue, address: str, offset: int) -> MessageIdentity | None:
    """Identify the message at an offset. Return None if the broker has none there."""
    records = _within(
        parse_records(client.pull_one(queue, address, offset).records), queue, offset, offset + 1
    )
    return last_identity(records)


def last_identity(records: RecordFields) -> MessageIdentity | None:
    """Identify the last of the records, if there are any."""
    if not len(records.starts):
        return None
    last = selected(records, slice(-1, None))
    return MessageIdentity(message_ids(last)[0].as_py(), int(last.store_timestamp[0]))


def offset_at_time(client: Client, bounds: PullRange, time_ms: int) -> int:
    """Return the first offset that was stored at or after a time, or the range's end if there is none.

    This is a binary search with pulls. The broker's own search needs more than SUB permission, and RocketMQ 4 answers it
    with the nearest message, which may be an earlier one.
    """

    def is_late_enough(offset: int) -> bool:
        reply = client.pull_one(bounds.queue, bounds.address, offset)
        times = parse_records(reply.records).store_timestamp
        return bool(times[0] >= time_ms) if len(times) else offset >= reply.max_offset

    return bounds.start + bisect_left(range(bounds.start, bounds.end), True, key=is_late_enough)
