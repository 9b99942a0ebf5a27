"""Read an input as validated messages, with the same file splits in the put's counting pass and in its write pass."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.engine.runtime.query_size import SMALL_INPUT_BYTES
from commitlake.pipelines.engine.runtime.row_functions import RowFunction, are_few, with_values
from commitlake.pipelines.engine.spark_internals.arrow import MAX_BYTES_PER_BATCH, NO_LIMIT
from commitlake.pipelines.messaging.inputs.arrow_reader import ArrowReader
from commitlake.pipelines.messaging.inputs.message_values import with_typed_columns
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce.accept import accepted, without_clock
from commitlake.pipelines.messaging.produce.divert import may_divert
from commitlake.pipelines.messaging.produce.unique_columns import Uniqueness, with_uniqueness
from commitlake.pipelines.messaging.produce.violations import AcceptRules
from commitlake.pipelines.storage.log.count import CARRIED, CountedSplit
from commitlake.pipelines.storage.log.offset_columns import input_row

# These columns are nearly unique, so Parquet would build a dictionary per file only to discard it.
UNIQUE_COLUMNS = ("physical_offset", "properties", "body", "body_crc")

_COUNTED = ("file_hash", "block_start", "topic", "size_bytes", "notices")
_COUNTED_OPTIONAL = (
    "queue_id",
    "shard",
    "batch",
    "wire_bytes",
    "arrival",
    "parked_topic",
    "parked_queue",
    "reason",
    CARRIED,
)


@dataclass(frozen=True)
class AcceptedInput:
    """An input combined with the validation rules that turn its rows into messages.

    Attributes:
        whole_files: Whether to read each file as one split. A split boundary could divide a producer's message batch, and
            in an input that was rewritten to temporary files only the file boundaries are deterministic.
        withdrawn: The rows that are stored as cancelled, as numbered by `splits`. See `withdrawals.py`.
    """

    spark: SparkSession
    source: MessageInput
    rules: AcceptRules
    whole_files: bool = False
    unique: Uniqueness = field(default_factory=Uniqueness)
    withdrawn: Bitmap = field(default_factory=Bitmap)
    splits: tuple[CountedSplit, ...] = ()

    @cached_property
    def _reader(self) -> SparkSession:
        reader = self.session_with_splits()
        if self.rules.compress_over is None and not self.rules.body_schemas:
            # Only small columns reach Python, so batches stay small. Measuring each row would cost a tenth of the put.
            reader.conf.set(MAX_BYTES_PER_BATCH, NO_LIMIT)
        for name in UNIQUE_COLUMNS:
            reader.conf.set(f"parquet.enable.dictionary#{name}", "false")
        return reader

    def session_with_splits(self) -> SparkSession:
        """Return a session whose file splits do not depend on which files are read."""
        return self.source.session_with_splits(self.spark, self.whole_files)

    def key_shares(self) -> int:
        """Return among how many splits the driver's room for keys is divided: all of them, unless the input is small."""
        if self.source.stored_bytes <= SMALL_INPUT_BYTES:
            return 1
        return self.source.stored_bytes // self.source.split_bytes(self.whole_files) + len(self.source.files)

    def messages(self, files: Sequence[int] | None = None) -> DataFrame:
        """Return the messages to store, without offsets, from the files with these indexes (default: all)."""
        if files is not None and len(files) < len(self.source.files):
            return self._accepted(files)
        return self._all_messages

    @cached_property
    def _all_messages(self) -> DataFrame:
        # Built once, then reused for counting and for every append.
        return self._accepted(None)

    def _accepted(self, files: Sequence[int] | None) -> DataFrame:
        rows = self.source.read(self._reader, files)
        if self.withdrawn:
            rows = rows.withColumn("number", input_row(self.splits))
            rows = rows.withColumn("is_withdrawn", self.withdrawn.contains(F.col("number"))).drop("number")
        messages = accepted(rows, self.source, self.rules)
        return with_uniqueness(messages, self.source, self.unique, self.rules.is_whole)

    @cached_property
    def local_messages(self) -> pa.Table | None:
        """The rows of `messages` with the time in `clock`, if the input is a few sends that the driver holds; else None."""
        source, rules, unique = self.source, self.rules, self.unique
        if not isinstance(source.reader, ArrowReader) or not are_few(source.reader.table):
            return None
        if unique.refused or self.withdrawn or rules.body_schemas or "batch" in source.columns:
            return None

        def accept(rows: DataFrame) -> DataFrame:
            messages = accepted(rows, source, rules, F.col("clock"))
            return with_uniqueness(messages, source, unique, rules.is_whole)

        key = without_clock(source, rules), repr(source.options), frozenset(unique.windows), unique.are_sends
        rows = with_values(source.reader.table, file_hash=0, block_start=0, clock=rules.now_ms)
        return RowFunction(accept, key).evaluate(self.spark, rows)

    def counted_columns(self, with_reasons: bool) -> list[str]:
        """List the small columns, such as topic and size, that a put's first pass needs to compute offsets."""
        has = {*self.source.columns, "wire_bytes" if "batch" in self.source.columns else ""}
        if "sharding_key" in self.source.columns:
            has.add("shard")
        if self.rules.priorities.levels:
            has.add("queue_id")
        if with_reasons:
            has.add("reason")
        if self.unique.windows:
            has.add(CARRIED)
        if may_divert(self.source):
            has |= {"parked_topic", "parked_queue"}
        return [*_COUNTED, *[name for name in _COUNTED_OPTIONAL if name in has]]

    def given_rows(self) -> DataFrame:
        """Return the input's rows with typed columns, before validation."""
        rows = self.source.read(self.session_with_splits())
        # An input that was rewritten to temporary files is already typed, and has no sharding_key.
        return rows if self.source.is_staged else rows.transform(with_typed_columns, self.source)
