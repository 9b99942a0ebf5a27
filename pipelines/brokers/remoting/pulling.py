"""Read a queue by offset: a range of messages, a single message, or the offset of a time.

A pull returns at most 32 messages by default, so a range is read over several connections at once.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from commitlake.pipelines.brokers.broker_files.records import RecordFields, wrong_crc
from commitlake.pipelines.brokers.remoting.client import ALL_TAGS, PULL_AGAIN, SUCCESS, Client, PullReply
from commitlake.pipelines.brokers.remoting.connection import Connection
from commitlake.pipelines.brokers.remoting.errors import RemotingError, invalid_reply
from commitlake.pipelines.brokers.remoting.pulled_records import message_ids, parse_records, selected
from commitlake.pipelines.brokers.remoting.routes import BrokerRoute, RemoteQueue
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
        lost: Offsets since the previous window whose messages have expired or are corrupt. Compaction loses none.
        max_offset: The queue's end offset at the last reply.
    """

    records: RecordFields
    next_offset: int
    lost: int
    max_offset: int


class MessageIdentity(NamedTuple):
    """Distinguishes a message from another one that later takes its queue offset.

    Compare the store times. Tiered storage and compaction rewrite a record's physical offset, and with it the id.
    """

    message_id: str
    store_timestamp: int
    born_timestamp: int
    body_crc: int


@dataclass
class _Slice:
    connection: Connection
    offset: int
    end: int
    replies: list[bytes] = field(default_factory=list)
    stalls: int = 0


def fair_shares[Shareholder: (RemoteQueue, str)](
    backlogs: Mapping[Shareholder, int], messages: int
) -> dict[Shareholder, int]:
    """Divide `messages` equally among queues or topics. A short one's unused share goes to the longer ones."""
    waiting = sorted((backlog, queue) for queue, backlog in backlogs.items() if backlog > 0)
    shares = {}
    for index, (backlog, queue) in enumerate(waiting):
        if share := min(backlog, messages // (len(waiting) - index)):
            shares[queue], messages = share, messages - share
    return shares


def queue_bounds(client: Client, queue: RemoteQueue, broker: BrokerRoute, offset: int = 0) -> PullRange:
    """Return the offsets that a queue holds, as seen from `offset`. Only 0 is sure to reveal those in tiered storage.

    The range starts no later than `offset` if the messages from there on were only compacted.
    """
    reply = client.pull_one(queue, broker.address, offset)
    start, end = reply.min_offset, reply.max_offset
    if reply.code == SUCCESS:
        start = min(start, offset)
    if offset < end:
        # A tier reports the end of what was uploaded. Beyond that, the local log answers.
        end = max(end, client.pull_one(queue, broker.address, end).max_offset)
    return PullRange(queue, broker.address, start, end, broker.is_master)


def pull_range(
    client: Client, wanted: PullRange, skip_corrupt: bool = False, tags: str = ALL_TAGS
) -> Iterator[Window]:
    """Read a range in offset order, verifying each body's CRC.

    Args:
        skip_corrupt: Count a message with a wrong CRC as lost instead of failing at it.
        tags: A tag filter for the broker. It compares only hashes, so other messages may be among the results.

    Raises:
        RemotingError: The windows yielded before it remain valid.
    """
    offset, messages = wanted.start, MIN_WINDOW_MESSAGES
    while offset < wanted.end:
        data, end, max_offset = _pull_window(client, wanted._replace(start=offset), messages, tags)
        records = _within(parse_records(data), wanted.queue, offset, end)
        expired = _expired(
            client, wanted._replace(start=offset, end=end), records.queue_offset, tags != ALL_TAGS
        )
        pulled = len(records.starts)
        while (corrupt := wrong_crc(records, by_property=False)) < len(records.starts):
            if not skip_corrupt:
                end = int(records.queue_offset[corrupt])
                yield Window(
                    selected(records, slice(corrupt)), end, min(expired, end - offset - corrupt), max_offset
                )
                raise RemotingError(
                    f"The body at offset {end} of {wanted.queue} does not match its CRC.",
                    code="ROCKETMQ_CORRUPT",
                )
            records = selected(records, np.arange(len(records.starts)) != corrupt)
        yield Window(records, end, expired + pulled - len(records.starts), max_offset)
        messages = min(WINDOW_MESSAGES, max(CONNECTIONS, WINDOW_BYTES * (end - offset) // max(len(data), 1)))
        offset = end


def _expired(client: Client, window: PullRange, found: np.ndarray, is_filtered: bool) -> int:
    """Count the offsets of a window that were not `found` because they have expired, rather than been compacted or filtered.

    A queue expires from its start, so an unfiltered pull at the first gap decides for all of them.
    """
    missing = window.end - window.start - len(found)
    if not missing:
        return 0
    gap = window.start + int((found == window.start + np.arange(len(found))).sum())
    reply, first = _first_from(client, window, gap)
    if first is not None and first > gap and _is_compacted(client, window, gap, reply.min_offset):
        return 0
    if not is_filtered:
        return missing
    return min(missing, max(reply.min_offset, reply.next_offset if first is None else first, gap) - gap)


def _is_compacted(client: Client, window: PullRange, gap: int, min_offset: int) -> bool:
    """Return whether compaction explains why a pull at `gap` returned a later message.

    An ordinary queue rejects a pull below its `min_offset`. It skips messages only for some seconds after their log file
    was deleted, and then it lacks the message at `min_offset` too.
    """
    if gap < min_offset:
        return True
    reply, first = _first_from(client, window, min_offset)
    # Compaction may have raised the minimum meanwhile.
    return first is not None and first <= reply.min_offset


def _first_from(client: Client, window: PullRange, offset: int) -> tuple[PullReply, int | None]:
    """Pull one message. Return the reply and the message's offset, if there is one."""
    reply = client.pull_one(window.queue, window.address, offset)
    offsets = parse_records(reply.records).queue_offset
    return reply, int(offsets[0]) if len(offsets) else None


def _pull_window(client: Client, rest: PullRange, messages: int, tags: str) -> tuple[bytes, int, int]:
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
        client.start_pull(
            part.connection, queue, part.offset, min(part.end - part.offset, MAX_PULL_MESSAGES), tags
        )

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
        end = min(part.offset, rest.end)  # beyond the slice if its last reply crossed a gap
        if part.offset < part.end:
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
    fields = (last.store_timestamp, last.born_timestamp, last.body_crc)
    return MessageIdentity(message_ids(last)[0].as_py(), *(int(each[0]) for each in fields))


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
