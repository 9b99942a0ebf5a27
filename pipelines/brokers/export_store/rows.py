"""Export selected messages as JSON Lines or Parquet in the input format of `put_messages`."""

import re
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files.directory import FileEntry
from commitlake.pipelines.brokers.broker_files.export_note import STAGING_DIRECTORY
from commitlake.pipelines.brokers.export_store.directory import ExportDirectory, expect_outside_store, locked
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.retry.redrive import REMOVED_PROPERTIES
from commitlake.pipelines.reading.query.cancelled import with_cancelled_flags
from commitlake.pipelines.reading.query.waiting import parking_topics
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.flags import TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import SEND_FORBIDDEN
from commitlake.pipelines.storage.rocketmq.properties import without
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.text import base64_text
from commitlake.pipelines.storage.views.waiting import HALF_MESSAGES, SCHEDULED_MESSAGES
from commitlake.pipelines.uris import literal_path
from commitlake.schemas import COMMITLOG

# Marks an unfinished export. Files are deleted only from a directory that has this marker.
BEGUN = "_commitlake-rows"
# Locked during the export. Readers ignore names that start with an underscore.
ROWS_LOCK = "_lock"
# Possible leftovers of an interrupted run: Spark's output, Hadoop's checksum files and staging directories.
LEFTOVER_FILES = re.compile(r"part-[0-9]{5,}-.+|\.part-[0-9]{5,}-.+\.crc|_SUCCESS|\._SUCCESS\.crc")
LEFTOVER_DIRECTORIES = (STAGING_DIRECTORY, "_temporary")
FORMATS = {"jsonl": "json", "parquet": "parquet"}
# The input columns that make a put hold a message back.
_REQUESTS = ("deliver_at_ms", "transaction", "producer_group")


@dataclass(frozen=True)
class MessageSelection:
    """The filters of a row export. A message must match all that are set.

    Attributes:
        topics: Topic names; empty for all.
        from_offset: First physical offset.
        to_offset: Physical offset to stop at, exclusive.
        begin: Earliest store time in epoch milliseconds, inclusive.
        end: Latest store time in epoch milliseconds, inclusive.
    """

    topics: tuple[str, ...] = ()
    from_offset: int | None = None
    to_offset: int | None = None
    begin: int | None = None
    end: int | None = None

    @property
    def condition(self) -> Column:
        """The Spark predicate that selects the log rows to export.

        Excludes erased messages and the internal scheduling and transaction topics, which `put_messages` would reject.
        """
        chosen = ~F.col("topic").isin(*SEND_FORBIDDEN) & has_content()
        if self.topics:
            chosen = chosen & F.col("topic").isin(*self.topics)
        offset, stored = F.col("physical_offset"), F.col("store_timestamp")
        for bound, condition in (
            (self.from_offset, offset >= _long(self.from_offset)),
            (self.to_offset, offset < _long(self.to_offset)),
            (self.begin, stored >= _long(self.begin)),
            (self.end, stored <= _long(self.end)),
        ):
            if bound is not None:
                chosen = chosen & condition
        return chosen


def _selected_rows(snapshot: Snapshot, part: MessageSelection) -> DataFrame:
    """Return the log rows to export. Waiting messages get their own topic and queue, and the request that holds them.

    An export of a range leaves them out, because the export of a later range has their deliveries.
    """
    log = snapshot.read(COMMITLOG)
    rows = log.where(part.condition)
    if part != MessageSelection(part.topics) or not parking_topics(snapshot):
        return rows
    reader, place = ViewReader(snapshot), ("physical_offset", "real_topic", "real_queue_id")
    scheduled = reader.frame(SCHEDULED_MESSAGES.name).select(
        *place, F.unix_millis("due_time").alias("deliver_at_ms")
    )
    halves = reader.frame(HALF_MESSAGES.name).select(
        *place, F.lit(True).alias("transaction"), "producer_group"
    )
    waiting = (
        log.join(scheduled.unionByName(halves, allowMissingColumns=True), "physical_offset")
        .withColumns({"topic": F.col("real_topic"), "queue_id": F.col("real_queue_id")})
        .where(part.condition)
    )
    return rows.unionByName(waiting, allowMissingColumns=True)


def count_cancelled(snapshot: Snapshot, part: MessageSelection) -> tuple[int, int]:
    """Count the selected messages that are left out as cancelled, and those that are cancelled only in some groups."""
    if not cancellation_count(snapshot):
        return 0, 0
    rows = with_cancelled_flags(snapshot, _selected_rows(snapshot, part))
    ((cancelled, partly),) = rows.agg(F.count_if("is_cancelled"), F.count_if("is_partly_cancelled")).collect()
    return cancelled, partly


def _long(bound: int | None) -> int:
    """Clamp an offset or time filter to the range of a 64-bit integer."""
    return max(-LONG_MAX - 1, min(bound or 0, LONG_MAX))


def write_rows(snapshot: Snapshot, part: MessageSelection, to: str, format: str) -> tuple[int, int]:
    """Write the selected messages in log order, except for cancelled ones, and return the numbers of messages and files.

    Raises:
        BadInput: If the directory contains anything but leftovers of an interrupted export.
        StoreError: If another export is writing to it.
    """
    expect_outside_store(snapshot, to)
    directory = ExportDirectory.of(snapshot.store.spark, to)
    _leftovers(directory)  # validate before creating the lock file
    with locked(snapshot.store.spark, directory.uri, ROWS_LOCK):
        return _write_rows(snapshot, part, directory, format)


def _leftovers(directory: ExportDirectory) -> list[str]:
    """List the leftovers of an interrupted export. Raises BadInput if the directory contains anything else."""
    entries = [entry for entry in directory.found.entries("") if entry.name != ROWS_LOCK]
    names = [entry.name for entry in entries]
    if names and BEGUN not in names:
        raise BadInput(
            f"{directory.uri} is not empty (found {', '.join(names[:5])}). Use an empty directory.",
            code="EXPORT_TARGET_NOT_EMPTY",
        )
    for entry in entries:
        if not _is_leftover(entry):
            raise BadInput(
                f"{directory.uri} has {entry.name} in addition to the files of an interrupted export. Move {entry.name} "
                "elsewhere and retry, or use an empty directory.",
                code="EXPORT_TARGET_NOT_EMPTY",
            )
    return names


def _is_leftover(entry: FileEntry) -> bool:
    if entry.is_directory:
        return entry.name in LEFTOVER_DIRECTORIES
    return entry.name == BEGUN or LEFTOVER_FILES.fullmatch(entry.name) is not None


def _write_rows(
    snapshot: Snapshot, part: MessageSelection, directory: ExportDirectory, format: str
) -> tuple[int, int]:
    names = _leftovers(directory)
    directory.write(BEGUN, [])
    for name in names:
        if name != BEGUN:
            directory.delete(name)
    rows = with_cancelled_flags(snapshot, _selected_rows(snapshot, part)).where(~F.col("is_cancelled"))
    if priority_topics := [name for name, config in read_topics(snapshot).items() if config.has_priorities]:
        # Such a topic refuses an explicit queue. The property decides.
        rows = rows.withColumn("queue_id", F.when(~F.col("topic").isin(priority_topics), F.col("queue_id")))
    ordered = rows.repartitionByRange("physical_offset").sortWithinPartitions("physical_offset")
    as_input(ordered, format).write.mode("append").format(FORMATS[format]).save(directory.for_spark)
    files, found = _part_files(directory), snapshot.store.spark.read.format(FORMATS[format])
    written = found.load(literal_path(directory.for_spark)).count() if files else 0
    directory.delete(STAGING_DIRECTORY)
    directory.delete(BEGUN)
    return written, len(files)


def _part_files(directory: ExportDirectory) -> list[str]:
    return [entry.name for entry in directory.found.entries("") if entry.name.startswith("part-")]


def as_input(rows: DataFrame, format: str) -> DataFrame:
    """Convert log rows to the input format of `put_messages`.

    Drops the fields that a store assigns itself, and the scheduling properties left on delivered delayed messages.
    """
    body = F.col("body") if format == "parquet" else base64_text(F.col("body"))
    return rows.select(
        "topic",
        body.alias("body" if format == "parquet" else "body_base64"),
        without(F.col("properties"), *REMOVED_PROPERTIES).alias("properties_raw"),
        "queue_id",
        "flag",
        F.col("sys_flag").bitwiseAND(~TRANSACTION_BITS).alias("sys_flag"),
        "born_timestamp",
        "born_host",
        F.col("physical_offset").alias("arrival"),
        *(name for name in _REQUESTS if name in rows.columns),
    )
