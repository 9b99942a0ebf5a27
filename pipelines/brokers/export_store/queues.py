"""Write fixed-size consume queue files with one 20-byte entry per message (docs/rocketmq/store.md 4.1, 4.2)."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.queue_files import CONSUME_QUEUE as QUEUES
from commitlake.pipelines.brokers.broker_files.queue_files import UNIT, UNIT_BYTES
from commitlake.pipelines.brokers.export_store.directory import ExportDirectory
from commitlake.pipelines.brokers.export_store.long_properties import with_trimmed_sizes
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.delay.deliver import is_too_far, log_time_ms
from commitlake.pipelines.storage.dispatch.entries import consume_queue_entries
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.imported import has_imports, in_deleted_queue
from commitlake.pipelines.storage.rocketmq.names import LIGHT_PREFIX
from commitlake.pipelines.storage.rocketmq.record import FIXED_BYTES
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, LONG_MAX
from commitlake.pipelines.storage.rocketmq.times import clamp_time
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE
from commitlake.schemas.queue_bounds import LOG_TOPIC

# A broker pads a queue that does not start at offset 0 with this entry (4.2).
FILLER = np.array([(0, INT_MAX, 0)], UNIT)
# The last entry of a fully expired queue. A broker treats records before the end of a queue's last entry as already
# dispatched, and for a normal filler that would be the first 2 GiB of the log.
LAST_FILLER = np.array([(0, 1, 0)], UNIT)

FILE_KEY = ["topic", "queue_id", "file"]
SUMMARY = "topic string, queue_id int, file long, is_there boolean"
_SUMMARY = pa.schema(
    [("topic", pa.string()), ("queue_id", pa.int32()), ("file", pa.int64()), ("is_there", pa.bool_())]
)


@dataclass(frozen=True)
class QueueFileWriter:
    """A serializable writer of consume queue files.

    Attributes:
        file_bytes: The file size, a multiple of 20.
        from_offset: For an incremental export, the physical offset before which entries come from the existing file.
    """

    to: ExportDirectory
    file_bytes: int
    from_offset: int | None = None

    def write(self, rows: pa.Table) -> pa.Table:
        """Write one queue file and return a SUMMARY row. Skips the file if its existing entries are incomplete.

        Args:
            rows: `topic`, `queue_id`, `file` (the file number) and the queue's `next_offset`, plus each entry's
                `queue_offset`, `physical_offset`, `size_bytes` and `tags_code`. One placeholder row has null entry columns.
        """
        topic, queue_id, file, next_offset = (
            rows.column(name)[0].as_py() for name in ("topic", "queue_id", "file", "next_offset")
        )
        first = file * (self.file_bytes // UNIT_BYTES)
        # If corruption gave two records the same queue offset, a broker keeps the first.
        entries = rows.filter(rows.column("queue_offset").is_valid()).sort_by(
            [("physical_offset", "descending")]
        )
        number = entries.column("queue_offset").to_numpy() - first
        path = f"{QUEUES}/{topic}/{queue_id}/{first * UNIT_BYTES:020d}"
        count = min(next_offset - first, self.file_bytes // UNIT_BYTES)
        units = np.repeat(FILLER, count)
        if first + count == next_offset:
            units[-1:] = LAST_FILLER
        for name in UNIT.names or ():
            units[name][number] = entries.column(name).to_numpy()
        is_there = self.from_offset is None or self._add_earlier(units, path, int(number.min()))
        if is_there:
            self.to.write(path, [units.tobytes()], self.file_bytes)
        done = {"topic": topic, "queue_id": queue_id, "file": file, "is_there": is_there}
        return pa.Table.from_pylist([done], _SUMMARY)

    def _add_earlier(self, units: npt.NDArray[Any], path: str, first_new: int) -> bool:
        """Copy a previously exported queue file's entries into `units`, and return whether none was missing."""
        found = self.to.found.read(path, units.nbytes) or b""
        earlier = np.frombuffer(found[: len(found) - len(found) % UNIT_BYTES], UNIT)
        if len(earlier) < first_new or (earlier["size_bytes"][:first_new] == 0).any():
            return False
        # Ignore later entries left by a killed run, because the log may have been restored since.
        is_entry = (earlier["size_bytes"] != 0) & (earlier["physical_offset"] < self.from_offset)
        is_entry &= ~np.isin(earlier, (FILLER, LAST_FILLER))
        units[: len(earlier)][is_entry] = earlier[is_entry]
        return True


def write_queues(
    snapshot: Snapshot, to: ExportDirectory, log_offsets: LogOffsets, from_offset: int, now_ms: int
) -> int:
    """Write the queue files that have entries at or after `from_offset`, and return how many were written.

    Existing files are extended. A missing or incomplete file is rebuilt from all its entries.
    """
    file_bytes = snapshot.store.settings.queue_file_bytes
    units = file_bytes // UNIT_BYTES
    in_file = F.floor(F.col("queue_offset") / F.lit(units)).cast("long")
    entries = with_trimmed_sizes(snapshot, queue_entries(snapshot, now_ms)).withColumn("file", in_file)
    bounds = _bounds(snapshot, log_offsets, units)
    if from_offset <= log_offsets.min_offset:
        return _write_files(QueueFileWriter(to, file_bytes), entries, bounds)[0]
    new = entries.where(F.col("physical_offset") >= from_offset)
    changed = new.select(*FILE_KEY).distinct()
    files = QueueFileWriter(to, file_bytes, from_offset)
    written, left = _write_files(files, new, bounds.join(F.broadcast(changed), FILE_KEY, "left_semi"))
    if not left:
        return written
    whole = frame_of(snapshot.store.spark, left, "topic string, queue_id int, file long")
    entries, bounds = (rows.join(F.broadcast(whole), FILE_KEY, "left_semi") for rows in (entries, bounds))
    return written + _write_files(QueueFileWriter(to, file_bytes), entries, bounds)[0]


def _write_files(
    files: QueueFileWriter, entries: DataFrame, bounds: DataFrame
) -> tuple[int, list[tuple[str, int, int]]]:
    """Write the consume queue files listed in `bounds` on the executors.

    Returns:
        The number of files written, and the (topic, queue id, file number) of each skipped file. A file is skipped if
        it has to be extended but its previously exported entries are missing; the caller then rebuilds it.
    """
    names = (*FILE_KEY, "next_offset")
    values = ("queue_offset", "physical_offset", "size_bytes", "tags_code")
    # Add a placeholder row per file, because a file may have no entries.
    rows = entries.join(F.broadcast(bounds), FILE_KEY).select(*names, *values)
    whole = rows.unionByName(bounds.select(*names), allowMissingColumns=True)
    summary = whole.groupBy(*FILE_KEY).applyInArrow(lambda rows: files.write(rows), SUMMARY)
    # Only the skipped files are collected to the driver.
    found = summary.agg(
        F.count_if("is_there").alias("files"),
        F.collect_list(F.when(~F.col("is_there"), F.struct(*FILE_KEY))).alias("left"),
    ).collect()[0]
    return found.files, [tuple(file) for file in found.left]


def queue_entries(snapshot: Snapshot, now_ms: int) -> DataFrame:
    """Return all consume queue entries up to the log's end, including those that are not dispatched yet.

    An imported delayed message that would wait longer than its delay level allows is due at once (see `is_too_far`). Its
    entry gets its store time as due time, because a later import of this export takes due times as they are.
    """
    followed, entries = last_derived_append(snapshot, CONSUME_QUEUE), followed_rows(snapshot, CONSUME_QUEUE)
    if followed < snapshot.transaction_version(COMMITLOG):
        waiting = snapshot.read_after(COMMITLOG, followed).where(~in_deleted_queue(snapshot))
        entries = entries.unionByName(consume_queue_entries(waiting, snapshot.store.settings.delay_levels_ms))
    if not has_imports(snapshot):
        return entries
    is_far = is_too_far(snapshot, log_time_ms(snapshot, now_ms))
    stored_ms = clamp_time(F.col("store_timestamp")).alias("stored_ms")
    far = snapshot.read(COMMITLOG).where(is_far).select("physical_offset", stored_ms)
    due_ms = F.coalesce("stored_ms", "tags_code")
    return (
        entries.join(far, "physical_offset", "left").withColumn("tags_code", due_ms).select(*entries.columns)
    )


def topics_without_files(snapshot: Snapshot, log_offsets: LogOffsets) -> list[str]:
    """Return the topics for which an export writes no consume queue files.

    These are RocketMQ's light message queues (LMQ) and BatchCQ topics (docs/rocketmq/store.md 3.3, 4.6), and topics whose
    names are not valid directory names.
    """
    batched = {
        name
        for name, topic in read_topics(snapshot).items()
        if topic.attributes.get("queue.type") == "BatchCQ"
    }
    topics = {topic for topic, _ in log_offsets.next_queue_offsets if topic != LOG_TOPIC}
    return sorted(
        topic
        for topic in topics
        if topic in batched or topic.startswith(LIGHT_PREFIX) or not is_directory_name(topic)
    )


def is_directory_name(topic: str) -> bool:
    """Return whether a topic name is a single path component.

    >>> is_directory_name("%RETRY%g"), is_directory_name("../x"), is_directory_name("..")
    (True, False, False)
    """
    return topic not in ("", ".", "..") and not any(character in topic for character in "/\\\0")


def _bounds(snapshot: Snapshot, log_offsets: LogOffsets, units: int) -> DataFrame:
    """List the consume queue files to export, one row each, with the queue's first and next offset.

    A queue whose messages have all expired still gets its last file, because a broker derives the queue's next offset from
    that file's name and placeholder entries.
    """
    # A corrupt record may have any queue offset, which would otherwise produce an unbounded number of files.
    most_entries = (log_offsets.next_offset - log_offsets.min_offset) // FIXED_BYTES + units

    without_files = set(topics_without_files(snapshot, log_offsets))

    def rows() -> Iterator[tuple[str, int, int, int]]:
        for (topic, queue_id), next_offset in log_offsets.next_queue_offsets.items():
            if topic == LOG_TOPIC or topic in without_files or next_offset <= 0:
                continue
            min_offset = min(log_offsets.min_queue_offsets.get((topic, queue_id), 0), next_offset)
            if next_offset - min_offset > most_entries or next_offset > LONG_MAX // UNIT_BYTES:
                raise BadInput(
                    f"Queue {queue_id} of topic {topic} spans offsets {min_offset} to {next_offset}, more "
                    "messages than the log has room for, so an imported record is corrupt. Export with --format jsonl or "
                    "parquet instead.",
                    code="EXPORT_RECORD_INVALID",
                )
            yield topic, queue_id, min_offset, next_offset

    # A few bytes per queue.
    queues = frame_of(
        snapshot.store.spark, list(rows()), "topic string, queue_id int, min_offset long, next_offset long"
    )
    first = F.least("min_offset", F.col("next_offset") - 1)
    numbers = [F.floor(offset / F.lit(units)).cast("long") for offset in (first, F.col("next_offset") - 1)]
    return queues.withColumn("file", F.explode(F.sequence(*numbers)))
