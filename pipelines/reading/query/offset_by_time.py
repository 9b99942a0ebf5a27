"""Convert a store time to a queue offset exactly as a broker does (docs/rocketmq/store.md 4.4).

A broker picks one consume queue file by the times of its boundary entries and then runs a binary search in it, so the
result depends on the file boundaries. They are derived here from the file size, and only the boundary entries and the
chosen file are read. Files are never enumerated, because an imported record can have an arbitrarily large offset.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from pyspark.sql import functions as F

from commitlake.pipelines.reading.query.lookup import messages_of
from commitlake.pipelines.reading.query.queues import QueueState, read_queue
from commitlake.pipelines.storage.rocketmq.settings import CONSUME_QUEUE_UNIT_BYTES
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.answer import LookupResult

Boundary = Literal["lower", "upper"]

UNKNOWN_TIME = -1


@dataclass(frozen=True)
class QueueFileRange:
    """The queue offsets [first_offset, end_offset) that a RocketMQ broker would keep in one queue index file."""

    first_offset: int
    end_offset: int


def messages_from_time(
    snapshot: Snapshot,
    topic: str,
    queue_id: int,
    timestamp: int,
    boundary: Boundary = "lower",
    limit: int | None = None,
) -> LookupResult:
    """Read a queue's messages from the offset for `timestamp`. Reads `limit` + 1, so that truncation can be detected."""
    queue = read_queue(snapshot, topic, queue_id)
    offset = offset_by_time(snapshot, queue, timestamp, boundary)
    end = queue.max_offset if limit is None else min(offset + limit + 1, queue.max_offset)
    rows = messages_of(snapshot, queue.entries(snapshot, offset, end)).orderBy("queue_offset")
    return LookupResult(rows, queue.is_up_to_date, {"offset": offset})


def offset_by_time(snapshot: Snapshot, queue: QueueState, timestamp: int, boundary: Boundary) -> int:
    """Return the offset of the first message at or after the time (lower), or the last at or before it (upper).

    The result is clamped to the queue's bounds.
    """
    chosen, found = None, 0
    if queue.max_offset:
        files = queue_files(queue, snapshot.store.settings.queue_file_bytes // CONSUME_QUEUE_UNIT_BYTES)
        chosen = choose_file(files, _times_at_ends(snapshot, queue, files), timestamp, boundary)
    if chosen is not None:
        found = bisect(chosen, queue, _load_entries(snapshot, queue, chosen), timestamp, boundary)
    return min(max(found, queue.min_offset), queue.max_offset)


@dataclass(frozen=True)
class QueueFiles:
    """The fixed-size files into which a RocketMQ broker would split one queue's index. There is at least one.

    Attributes:
        starts: The first offset of each file.
        end_offset: The end offset of the last file.
    """

    starts: range
    end_offset: int

    def __getitem__(self, index: int) -> QueueFileRange:
        start = self.starts[index]
        return QueueFileRange(start, min(start + self.starts.step, self.end_offset))


def queue_files(queue: QueueState, entries_per_file: int) -> QueueFiles:
    """Compute how a broker would split a queue's offsets into fixed-size files. The queue must have had a message.

    >>> files = queue_files(QueueState("t", 0, 5, 9, 0, True), 4)
    >>> files[0], files[-1]
    (QueueFileRange(first_offset=4, end_offset=8), QueueFileRange(first_offset=8, end_offset=9))
    """
    # A broker keeps the last file even if all its messages have expired.
    first = min(queue.min_offset, queue.max_offset - 1)
    return QueueFiles(
        range(first - first % entries_per_file, queue.max_offset, entries_per_file), queue.max_offset
    )


def choose_file(
    files: QueueFiles, times: Mapping[int, int], timestamp: int, boundary: Boundary
) -> QueueFileRange | None:
    """Pick the consume queue file in which a broker would search for a timestamp, or None if there is none.

    Args:
        times: Store times of the boundary entries by queue offset. A missing entry counts as UNKNOWN_TIME.
    """
    is_lower = boundary == "lower"
    # The position of the deciding entry in its file; lower takes the last file when no other qualifies.
    position = files.starts.step - 1 if is_lower else 0
    starts = files.starts[:-1] if is_lower else files.starts[::-1]

    def is_chosen(time: int) -> bool:
        return time >= timestamp if is_lower else time <= timestamp

    chosen: Sequence[int] = starts
    if not is_chosen(UNKNOWN_TIME):  # files without that entry cannot match, and may be too many to iterate
        with_entry = sorted(offset - position for offset in times if offset - position in starts)
        chosen = with_entry if is_lower else with_entry[::-1]
    found = next((start for start in chosen if is_chosen(times.get(start + position, UNKNOWN_TIME))), None)
    if found is None:
        return files[-1] if is_lower else None
    return files[files.starts.index(found)]


@dataclass(frozen=True)
class QueueFileEntries:
    """The physical offset and store time of each message in one consume queue file, starting at queue offset `low`.

    A missing entry has physical offset 0 and UNKNOWN_TIME.
    """

    low: int
    physical_offsets: Sequence[int]
    times: Sequence[int]

    def time(self, offset: int) -> int:
        return self.times[offset - self.low]

    def physical_offset(self, offset: int) -> int:
        return self.physical_offsets[offset - self.low]


def bisect(
    file: QueueFileRange, queue: QueueState, units: QueueFileEntries, timestamp: int, boundary: Boundary
) -> int:
    """Find the queue offset for a timestamp by binary search within one consume queue file.

    It takes exactly a broker's steps, so that both agree even if an old log's times are not sorted.
    """
    floor = max(file.first_offset, min(queue.min_offset, file.end_offset - 1))
    ceiling = file.end_offset - 1
    is_lower = boundary == "lower"
    if units.time(ceiling) < timestamp:
        return ceiling + 1 if is_lower else ceiling
    if units.time(floor) > timestamp:
        return file.first_offset if is_lower else 0
    low, high = floor, ceiling
    before = after = file.first_offset - 1
    while low <= high:
        # A broker computes the midpoint relative to the start of the file.
        middle = file.first_offset + (low + high - 2 * file.first_offset) // 2
        if units.physical_offset(middle) < queue.log_start:
            low, before = middle + 1, middle
        elif units.time(middle) < 0:
            return 0
        elif units.time(middle) == timestamp:
            return _break_tie(units, middle, floor, ceiling, is_lower)
        elif units.time(middle) > timestamp:
            high, after = middle - 1, middle
        else:
            low, before = middle + 1, middle
    return after if is_lower else before


def _break_tie(units: QueueFileEntries, offset: int, floor: int, ceiling: int, is_lower: bool) -> int:
    """Break a tie between adjacent messages with equal store times: the first for a lower bound, else the last."""
    step, end = (-1, floor) if is_lower else (1, ceiling)
    while offset != end and units.time(offset + step) == units.time(offset):
        offset += step
    return offset


def _times_at_ends(snapshot: Snapshot, queue: QueueState, files: QueueFiles) -> dict[int, int]:
    """Read the store times of the first and last message in each of a queue's index files, keyed by queue offset."""
    if len(files.starts) == 1:
        # Lower takes the last file anyway; upper takes it unless its first message is newer.
        ends = queue.entries(snapshot, files[0].first_offset, files[0].first_offset + 1)
    else:
        size = files.starts.step
        offset = F.col("queue_offset") % size
        ends = queue.entries(snapshot, files[0].first_offset, queue.max_offset).where(
            offset.isin(0, size - 1)
        )
    is_kept = F.col("physical_offset") >= queue.log_start
    # Collects two entries per file, which holds 300,000 by default.
    return {row.queue_offset: row.store_timestamp for row in ends.where(is_kept).collect()}


def _load_entries(snapshot: Snapshot, queue: QueueState, file: QueueFileRange) -> QueueFileEntries:
    """Load the log offsets and store times of one consume queue file (300,000 entries by default) to the driver."""
    entry_count = file.end_offset - file.first_offset
    physical_offsets, times = [0] * entry_count, [UNKNOWN_TIME] * entry_count
    entries = queue.entries(snapshot, file.first_offset, file.end_offset).toArrow().to_pydict()
    for offset, physical_offset, time in zip(
        entries["queue_offset"], entries["physical_offset"], entries["store_timestamp"], strict=True
    ):
        physical_offsets[offset - file.first_offset] = physical_offset
        if physical_offset >= queue.log_start:
            times[offset - file.first_offset] = time
    return QueueFileEntries(file.first_offset, physical_offsets, times)
