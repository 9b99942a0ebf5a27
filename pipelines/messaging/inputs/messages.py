"""The input of a put: a fixed list of files that yields the same rows in the same order on every read.

A put reads its input twice, to count and to write. Offsets follow the order of the listing and the position within each
file, whereas Spark schedules the largest file first.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import reduce
from operator import and_

import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.inputs.arrow_reader import ArrowReader
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS, is_priority_extra
from commitlake.pipelines.messaging.inputs.detection import compression_of
from commitlake.pipelines.messaging.inputs.files import (
    InputFile,
    InputListing,
    files_at,
    input_digest,
    uri_hashes,
)
from commitlake.pipelines.messaging.inputs.json_reader import JsonReader
from commitlake.pipelines.messaging.inputs.json_text import has_text
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.reader import InputReader, open_reader
from commitlake.pipelines.messaging.inputs.scan import (
    ALL_FILES,
    SPLIT_COLUMNS,
    FileScan,
    split_columns,
    translating_read_errors,
)
from commitlake.pipelines.messaging.inputs.splits import (
    MAX_SPLIT_BYTES,
    busy_cores,
    max_split_bytes,
    open_cost_bytes,
)
from commitlake.pipelines.messaging.inputs.table_reader import DeltaReader

# Uncompressed text up to this size has few enough rows to count on the driver.
SHORT_BYTES = 1024**2
_PLAIN_TEXT = (".jsonl", ".json", ".ndjson", ".csv", ".tsv", ".txt", "stdin")
# Part of the name of every property that can delay, time or cancel a message, or make it transactional.
_REQUEST_NAMES = "DELAY|TIMER_|TRAN_MSG"


@dataclass(frozen=True)
class MessageInput:
    """The files that one put reads its messages from, with their detected format and columns.

    Attributes:
        files: The files, in the order in which their rows are put.
        columns: The message columns that the input supplies.
        hashes: Maps a row's `file_hash` to the index of its file.
        version: The Delta table version; None for plain files.
        reader: Parses the files; None if they are a put's temporary Parquet files, which need no parsing.
        staged_from: For such temporary files, the format of the original input.
        is_kafka: Whether the rows are Kafka records.
        lacks_raw_requests: Whether the driver has seen every `properties_raw`, and none asks for its message to wait.
        split_limit_bytes: One of `split_limits`.
        has_withdrawals: Whether the put marks some rows with `is_withdrawn`, in order to store them as cancelled.
    """

    path: str
    format: str
    files: tuple[InputFile, ...]
    columns: frozenset[str]
    hashes: Mapping[int, int]
    version: int | None = None
    options: InputOptions = field(default_factory=InputOptions)
    reader: InputReader | None = None
    staged_from: str | None = None
    is_kafka: bool = False
    lacks_raw_requests: bool = False
    split_limit_bytes: int = MAX_SPLIT_BYTES
    has_withdrawals: bool = False

    @property
    def given_format(self) -> str:
        """The format of the user's original files, even if the put has since rewritten them as Parquet."""
        return self.staged_from or self.format

    @property
    def has_problems(self) -> bool:
        """Whether rows have a `problem` column, which reports malformed JSON or CSV."""
        return self.given_format in ("jsonl", "csv")

    @property
    def has_lines(self) -> bool:
        """Whether the input is plain JSON Lines, so that errors can cite line numbers."""
        is_complete = self.options.tombstones != "skip"
        return isinstance(self.reader, JsonReader) and self.reader.is_splittable and is_complete

    @property
    def is_tombstone(self) -> Column:
        """Whether a row has no body although it needs one. A malformed row is not a tombstone."""
        needs_none = ["cancel_unique_key"] if "cancel_unique_key" in self.columns else []
        names = [*sorted(self.columns & {"body", "body_base64"}), *needs_none]
        return reduce(and_, [F.col(name).isNull() for name in [*names, *["problem"] * self.has_problems]])

    @property
    def is_staged(self) -> bool:
        """Whether these are temporary Parquet files that the put wrote to sort its input or to select queues."""
        return self.staged_from is not None

    @property
    def warnings(self) -> tuple[str, ...]:
        """Notices for the user, such as skipped title rows."""
        return self.reader.mapping.warnings if self.reader else ()

    @property
    def digest(self) -> str:
        """A hash of the files' URIs, sizes and times. As the default batch id, it makes a repeated put idempotent."""
        return input_digest(self.format, self.version, self.files, self.options.identity)

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)

    @property
    def is_short(self) -> bool:
        """Whether the input is small enough to count on the driver. Of files, only uncompressed text shows that."""
        if isinstance(self.reader, ArrowReader):
            return True
        is_text = self.format in ("jsonl", "csv") and all(
            file.name.endswith(_PLAIN_TEXT) for file in self.files
        )
        return is_text and self.size_bytes <= SHORT_BYTES

    @property
    def stored_bytes(self) -> int:
        """The total file size, even of a Delta table, whose listing has no sizes."""
        return self.reader.stored_bytes if isinstance(self.reader, DeltaReader) else self.size_bytes

    def split_bytes(self, whole_files: bool) -> int:
        """Return the size at which Spark splits the files."""
        return max_split_bytes([file.size_bytes for file in self.files], whole_files, self.split_limit_bytes)

    def session_with_splits(self, spark: SparkSession, whole_files: bool) -> SparkSession:
        """Return a clone of the session, which concurrent puts may share, with this input's splits and tasks."""
        session = cloned(spark)
        session.conf.set("spark.sql.files.maxPartitionBytes", str(self.split_bytes(whole_files)))
        session.conf.set("spark.sql.files.openCostInBytes", str(self._open_cost_bytes(spark, whole_files)))
        # Otherwise reading a subset of the files would use smaller splits.
        session.conf.set("spark.sql.files.minPartitionNum", "1")
        for name, value in ALL_FILES.items():
            session.conf.set(f"spark.sql.files.{name}", value)
        return session

    def expected_tasks(self, spark: SparkSession, whole_files: bool) -> int:
        """Estimate the number of tasks that read the whole input."""
        packed_bytes = self.stored_bytes + len(self.files) * self._open_cost_bytes(spark, whole_files)
        tasks = max(1, -(-packed_bytes // self.split_bytes(whole_files)))
        return tasks if self._is_splittable else min(tasks, len(self.files))

    @property
    def _is_splittable(self) -> bool:
        if isinstance(self.reader, JsonReader):
            return self.reader.is_splittable and not any(compression_of(file.name) for file in self.files)
        return self.format in ("parquet", "delta")

    def _open_cost_bytes(self, spark: SparkSession, whole_files: bool) -> int:
        tasks = busy_cores(self.stored_bytes, spark.sparkContext.defaultParallelism)
        return open_cost_bytes(len(self.files), self.split_bytes(whole_files), tasks)

    def expect_unchanged(self, spark: SparkSession, files: Sequence[int]) -> None:
        """Raise StoreError if a file with one of these indexes was modified or deleted since it was listed.

        Delta data files are immutable, and Spark itself fails if one is missing.
        """
        if self.version is not None or isinstance(self.reader, ArrowReader):
            return
        chosen = [self.files[index] for index in files]
        for file, status in zip(chosen, sizes_and_times(spark, [file.uri for file in chosen]), strict=True):
            if status is None or not file.has_status(*status):
                now = "is gone" if status is None else f"has {status[0]} bytes (modified at {status[1]})"
                raise StoreError(
                    f"The input changed during the put: {file.name} had {file.size_bytes} bytes (modified at "
                    f"{file.modified_ms}) and now {now}. The current append was not written. "
                    "Run the put again when nothing is writing to the input.",
                    code="INPUT_CHANGED",
                )

    def read(self, spark: SparkSession, files: Sequence[int] | None = None) -> DataFrame:
        """Read the message columns, plus each row's file split, original text (`raw`) and parse error (`problem`).

        Args:
            files: Indexes of the files to read. Default: all.
        """
        chosen = self.files if files is None else [self.files[index] for index in files]
        if self.reader is None:
            return (
                spark.read.options(**ALL_FILES)
                .parquet(*[file.path for file in chosen])
                .select("*", *split_columns())
            )
        rows = self.reader.rows(spark, chosen)
        constants = {"topic": self.options.topic, "body": None, "properties": None}
        if absent := sorted(self.columns.difference(rows.columns)):
            rows = rows.withColumns({name: F.lit(constants[name]).cast("string") for name in absent})
        return rows.where(~self.is_tombstone) if self.options.tombstones == "skip" else rows

    def lines(self, spark: SparkSession, files: Sequence[int]) -> DataFrame:
        """Read one row per line of JSON Lines files, including blank lines, to find the line numbers of invalid rows."""
        lines = FileScan(self.files, self.hashes).lines(spark, [self.files[index] for index in files])
        return lines.select(*SPLIT_COLUMNS, has_text(F.col("value")).alias("is_row"))


def open_input(
    spark: SparkSession,
    listing: InputListing,
    options: InputOptions | None = None,
    has_priorities: bool = False,
) -> MessageInput:
    """Detect the format and columns of the listed files.

    Args:
        has_priorities: Whether a row can go to a topic with priorities.

    Raises:
        BadInput: If there are no files, they are unreadable, a column is unknown, or the topic or body is missing.
    """
    options = options or InputOptions()
    if not listing.files:
        raise BadInput(f"There are no files at {listing.path!r}, or only empty ones.", code="INPUT_EMPTY")
    is_unread = is_priority_extra(options) and not has_priorities
    spec = MESSAGE_COLUMNS.without("priority") if is_unread else MESSAGE_COLUMNS
    format_, reader = open_reader(spark, listing, spec, options)
    columns = set(reader.mapping.sources)
    # JSON has no schema, so a missing topic or body is reported per row.
    if options.topic is not None or isinstance(reader, JsonReader):
        columns.add("topic")
    if options.row_as_body or isinstance(reader, JsonReader):
        columns.add("body")
    if "cancel_unique_key" in columns and "body_base64" not in columns:
        columns.add("body")  # a cancellation needs none
    if options.tombstones == "empty":
        columns.add("properties")
    for names, option in ((("topic",), "--topic"), (("body", "body_base64"), "--row-as-body")):
        if columns.isdisjoint(names):
            raise BadInput(
                f"The input has no column {' or '.join(names)}. Pass {option} or --column {names[0]}=SOURCE.",
                code="INPUT_MISSING_COLUMN",
            )
    return MessageInput(
        listing.path,
        format_,
        listing.files,
        frozenset(columns),
        reader.scan.hashes,
        listing.version,
        options,
        reader,
        is_kafka=reader.mapping.is_kafka,
        lacks_raw_requests=_lacks_raw_requests(listing),
    )


def _lacks_raw_requests(listing: InputListing) -> bool:
    if listing.rows is None or "properties_raw" not in listing.rows.column_names:
        return False
    return not pc.any(pc.match_substring_regex(listing.rows["properties_raw"], _REQUEST_NAMES)).as_py()


def reporting_read_errors(source: MessageInput) -> AbstractContextManager[None]:
    """Return a context for reading `source`, in which a malformed text file raises BadInput instead of a Spark error."""
    return translating_read_errors() if source.has_problems else nullcontext()


def staged_input(spark: SparkSession, directory: str, source: MessageInput) -> MessageInput:
    """Open the temporary Parquet files in `directory` to which a put has rewritten its input `source`."""
    files = files_at(spark, directory)
    return MessageInput(
        directory,
        "parquet",
        files,
        source.columns,
        uri_hashes(spark, files),
        staged_from=source.format,
        is_kafka=source.is_kafka,
    )
