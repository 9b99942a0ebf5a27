"""Write RocketMQ's key index files: fixed-size hash tables with chained items (docs/rocketmq/store.md 5.1 to 5.3)."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.export_note import STAGING_DIRECTORY
from commitlake.pipelines.brokers.export_store.directory import ExportDirectory
from commitlake.pipelines.brokers.export_store.segments import task_count
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.dispatch.entries import numbered_index_entries
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings
from commitlake.pipelines.storage.rocketmq.times import LAST_MS
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

HEADER = np.dtype(
    [
        ("begin_timestamp", ">i8"),
        ("end_timestamp", ">i8"),
        ("begin_offset", ">i8"),
        ("end_offset", ">i8"),
        ("slots_used", ">i4"),
        ("next_item", ">i4"),
    ]
)
ITEM = np.dtype([("key_hash", ">i4"), ("physical_offset", ">i8"), ("seconds", ">i4"), ("previous", ">i4")])
# A staged item, before it is assigned to an index file.
SORTED_ITEM = np.dtype([("key_hash", "<i4"), ("physical_offset", "<i8"), ("store_timestamp", "<i8")])
SLOT_BYTES = 4
# A corrupt record may have any store time, but file names need a four-digit year.
LATEST_NAME_MS = LAST_MS - 10**9

# A file's name and item count.
KnownFile = tuple[str, int]


SUMMARY = "file long, items long"
_WRITTEN = pa.schema([("file", pa.int64()), ("items", pa.int64())])
_COUNTED = pa.schema([("segment", pa.int64()), ("items", pa.int64())])


@dataclass(frozen=True)
class KnownIndex:
    """The index files that an export contains.

    Attributes:
        files: Name and item count per file number.
        segments: Item count per log segment; empty if unknown.
        last_full_timestamp: Store time of the last message in the last full file; 0 if none is full.
        slots: Hash slots per file; 0 if unknown.
    """

    files: Mapping[int, KnownFile] = field(default_factory=dict)
    segments: Mapping[int, int] = field(default_factory=dict)
    last_full_timestamp: int = 0
    slots: int = 0

    def is_of(self, size: int, slots: int) -> bool:
        """Return whether the exported index files have `size` entries per full file and `slots` hash slots."""
        items = [self.files[file][1] for file in sorted(self.files)]
        is_of_size = all(count == size for count in items[:-1]) and max(items, default=0) <= size
        return is_of_size and self.slots in (0, slots)

    def holds(self, to: ExportDirectory, settings: Settings) -> bool:
        """Return whether the exported index files still exist in `to` and match maxIndexNum and maxHashSlotNum."""
        size, slots = int(settings["maxIndexNum"]) - 1, int(settings["maxHashSlotNum"])
        # Only its length shows the capacity of a file that is not full yet.
        usable = {
            entry.name for entry in to.found.entries("index") if entry.size_bytes == _file_bytes(size, slots)
        }
        return {name for name, _ in self.files.values()} <= usable and self.is_of(size, slots)

    def before(self, segment: int) -> list[tuple[int, int]]:
        """Return the number of key index entries of each log segment before `segment`, in order."""
        return sorted(found for found in self.segments.items() if found[0] < segment)


@dataclass(frozen=True)
class IndexedMessage:
    """The store time (epoch milliseconds) and physical offset of a message in the key index.

    Kept for each index file's last message, because the next file's first entry stores its time relative to it.
    """

    store_timestamp: int
    physical_offset: int


@dataclass(frozen=True)
class SortedItems:
    """Reads key index entries from temporary files, one per log segment, in the order that a broker indexes them.

    Attributes:
        counts: Ordered (segment, item count) pairs. Leading segments that are already exported may have no staged file.
    """

    to: ExportDirectory
    counts: Sequence[tuple[int, int]]

    @property
    def count(self) -> int:
        return sum(count for _, count in self.counts)

    def read(self, first: int, last: int) -> npt.NDArray[Any]:
        """Read the key index entries numbered [first, last), counting across all segments."""
        parts, start = [], 0
        for segment, count in self.counts:
            begin, end = max(first - start, 0), min(last - start, count)
            if begin < end:
                with self.to.found.open(_items_path(segment)) as file:
                    file.seek(begin * SORTED_ITEM.itemsize)
                    parts.append(np.frombuffer(file.read((end - begin) * SORTED_ITEM.itemsize), SORTED_ITEM))
            start += count
        return np.concatenate([np.zeros(0, SORTED_ITEM), *parts])

    def message(self, number: int) -> IndexedMessage:
        """Return the store time and physical offset of the message that an index entry points at."""
        item = self.read(number, number + 1)[0]
        return IndexedMessage(int(item["store_timestamp"]), int(item["physical_offset"]))


@dataclass(frozen=True)
class IndexFiles:
    """A serializable writer of index files.

    Attributes:
        slots: Hash slots per file (maxHashSlotNum).
        size: Items per full file: maxIndexNum - 1, because item 0 is unused.
        names: File name per file number.
        ends: Last message per file number.
    """

    to: ExportDirectory
    slots: int
    size: int
    names: Mapping[int, str]
    ends: Mapping[int, IndexedMessage]
    items: SortedItems

    def write(self, file: int) -> int:
        """Write one key index file and return its number of entries."""
        found = self.items.read(file * self.size, (file + 1) * self.size)
        header, slots, items = file_content(
            found["key_hash"],
            found["physical_offset"],
            found["store_timestamp"],
            self.slots,
            self.ends.get(file - 1),
        )
        self.to.write(
            index_path(self.names[file]), [header, slots, items], _file_bytes(self.size, self.slots)
        )
        return len(found)


def _file_bytes(items: int, slots: int) -> int:
    """Return the length of a key index file with room for `items` entries and `slots` hash slots."""
    return HEADER.itemsize + SLOT_BYTES * slots + ITEM.itemsize * (items + 1)


def index_path(name: str) -> str:
    return f"index/{name}"


def file_content(
    key_hash: npt.NDArray[np.int64],
    physical_offset: npt.NDArray[np.int64],
    store_timestamp: npt.NDArray[np.int64],
    slots: int,
    before: IndexedMessage | None,
) -> tuple[bytes, bytes, bytes]:
    """Encode a key index file's header, hash slots and items as a broker would (docs/rocketmq/store.md 5.3).

    Each slot points at its newest item, and each item at the previous item of that slot. Times are seconds since the file's
    first message, except that the first item's time is relative to `before`.

    Args:
        before: The last message of the previous file, or None for the first file.
    """
    count = len(key_hash)
    slot = key_hash.astype(np.int64) % slots
    order = np.argsort(slot, kind="stable")
    number = order + 1
    is_first = np.r_[True, slot[order][1:] != slot[order][:-1]] if count else np.zeros(0, bool)
    previous = np.zeros(count, np.int64)
    previous[order] = np.where(is_first, 0, np.r_[0, number[:-1]]) if count else 0
    slot_values = np.zeros(slots, ">i4")
    slot_values[slot[order]] = number  # the last assignment wins, which is the newest item

    since = np.full(count, int(store_timestamp[0]) if count else 0, np.int64)
    if count:
        since[0] = before.store_timestamp if before is not None else since[0]
    seconds = np.where(since > 0, np.clip(_whole_seconds(store_timestamp - since), 0, INT_MAX), 0)

    items = np.zeros(count + 1, ITEM)
    for name, values in (
        ("key_hash", key_hash),
        ("physical_offset", physical_offset),
        ("seconds", seconds),
        ("previous", previous),
    ):
        items[name][1:] = values
    header = np.zeros(1, HEADER)
    if count:
        header[0] = (
            store_timestamp[0],
            store_timestamp[-1],
            physical_offset[0],
            physical_offset[-1],
            int(is_first.sum()),
            count + 1,
        )
    return header.tobytes(), slot_values.tobytes(), items.tobytes()


def _whole_seconds(milliseconds: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Convert to seconds, truncating towards zero as Java does."""
    return np.sign(milliseconds) * (np.abs(milliseconds) // 1_000)


def _sorted_items(snapshot: Snapshot, to: ExportDirectory, segment: int) -> list[tuple[int, int]]:
    """Write the key index entries from `segment` on to one temporary file per segment, and return their counts."""
    keys = numbered_index_entries(snapshot.read(COMMITLOG).where(F.col("segment") >= segment)).select(
        "segment", "physical_offset", "key_number", "key_hash", "store_timestamp"
    )
    in_order = keys.repartition("segment").sortWithinPartitions("segment", "physical_offset", "key_number")

    def write(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        pieces = (piece for batch in batches for piece in _by_segment(batch))
        for segment, mine in groupby(pieces, key=itemgetter(0)):
            written = to.write(_items_path(segment), (content for _, content in mine))
            yield pa.RecordBatch.from_pylist(
                [{"segment": segment, "items": written // SORTED_ITEM.itemsize}], _COUNTED
            )

    written = in_order.drop("key_number").mapInArrow(write, "segment long, items long")
    # One row per segment.
    return sorted((row.segment, row["items"]) for row in written.collect())


def _last_whole(before: Sequence[tuple[int, int]], size: int) -> tuple[int, int]:
    """Find where an incremental index export resumes: the number of full index files, and the first segment to read.

    That segment holds the last entry of the last full file, which is needed to encode the next file's first entry.

    Args:
        before: The (start offset, index entry count) of each log segment that is already exported.
        size: Entries per full index file.

    >>> _last_whole([(0, 3), (100, 4), (200, 4)], 5), _last_whole([(0, 3), (100, 4)], 8), _last_whole([], 5)
    ((2, 200), (0, 0), (0, 0))
    """
    full = sum(items for _, items in before) // size
    start = 0
    for segment, items in before:
        start += items
        if start >= full * size and full:
            return full, segment
    return 0, 0


def _by_segment(batch: pa.RecordBatch) -> Iterator[tuple[int, bytes]]:
    """Yield (segment start offset, encoded entries) for a batch of key index entries that is sorted by log segment."""
    segments = batch.column("segment").to_numpy()
    items = np.empty(len(segments), SORTED_ITEM)
    for name in SORTED_ITEM.names or ():
        items[name] = batch.column(name).to_numpy()
    for segment in np.unique(segments):
        first, last = np.searchsorted(segments, [segment, segment + 1])
        yield int(segment), items[first:last].tobytes()


def _items_path(segment: int) -> str:
    return f"{STAGING_DIRECTORY}/items/{segment:020d}"


def write_index(
    snapshot: Snapshot, to: ExportDirectory, known: KnownIndex, from_offset: int
) -> tuple[DataFrame, KnownIndex]:
    """Prepare the index files that are new or have grown, reading only the keys that they need.

    Args:
        known: The files already exported.
        from_offset: Physical offset of the first row that `known` does not cover.

    Returns:
        A DataFrame that writes the files when evaluated, with one SUMMARY row each, and the resulting index state.
    """
    settings = snapshot.store.settings
    size = int(settings["maxIndexNum"]) - 1
    slots = int(settings["maxHashSlotNum"])
    if not known.holds(to, settings):
        to.delete("index")
        known = KnownIndex()
    first_new = from_offset - from_offset % settings.segment_bytes
    kept, segment = _last_whole(known.before(first_new), size)
    items = SortedItems(to, (*known.before(segment), *_sorted_items(snapshot, to, segment)))
    spans = {
        begin // size: (begin, min(begin + size, items.count))
        for begin in range(kept * size, items.count, size)
    }
    # Reads two items per file on the driver.
    begins = [items.message(begin).store_timestamp for begin, _ in spans.values()]
    ends = {file: items.message(end - 1) for file, (_, end) in spans.items()}
    if kept:
        ends[kept - 1] = items.message(kept * size - 1)
    stay = {file: known.files[file] for file in range(kept)}
    named = [known.files.get(file, ("", 0))[0] for file in spans]
    names = dict(zip(spans, file_names(begins, named, stay[kept - 1][0] if kept else ""), strict=True))
    written = {file: (names[file], end - begin) for file, (begin, end) in spans.items()}
    changed = [file for file, found in written.items() if known.files.get(file) != found]
    writer = IndexFiles(to, slots, size, names, ends, items)

    def write(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for file in batch.column("file").to_pylist():
                yield pa.RecordBatch.from_pylist([{"file": file, "items": writer.write(file)}], _WRITTEN)

    spark = snapshot.store.spark
    files = frame_of(spark, [(file,) for file in changed], "file long").repartitionByRange(
        min(max(1, len(changed)), task_count(snapshot)), "file"
    )
    whole = stay | written
    full = [ends[file].store_timestamp for file in sorted(ends) if whole[file][1] == size]
    after = KnownIndex(whole, dict(items.counts), full[-1] if full else 0, slots)
    return files.mapInArrow(write, SUMMARY), after


def file_names(begins: Sequence[int], known: Sequence[str], before: str = "") -> list[str]:
    """Name index files after the time of their first message, as `yyyyMMddHHmmssSSS`.

    Names increase strictly, because a broker loads the files in name order.

    Args:
        known: Each file's existing name, or '' for a new file.
        before: The name of the preceding file, or ''.

    >>> file_names([0, 0, 1_000], ["", "", ""])
    ['19700101000000000', '19700101000000001', '19700101000001000']
    """
    names, last = [], _named_moment(before) if before else -1
    for begin, name in zip(begins, known, strict=True):
        name_ms = last = max(min(begin, LATEST_NAME_MS), last + 1)
        moment = datetime.fromtimestamp(name_ms // 1_000, UTC)
        names.append(name or f"{moment:%Y%m%d%H%M%S}{name_ms % 1_000:03d}")
    return names


def _named_moment(name: str) -> int:
    """Parse an index file name into epoch milliseconds."""
    seconds = datetime.strptime(name[:14], "%Y%m%d%H%M%S").replace(tzinfo=UTC).timestamp()
    return int(seconds) * 1_000 + int(name[14:])
