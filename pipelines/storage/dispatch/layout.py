"""Sort derived rows into files, so that Delta's data skipping prunes most files for a queue range or key lookup.

The files of one commit form a sorted run: rows of consecutive appends, sorted by the columns that readers filter on.
Up to a few million new rows are sorted per task without a shuffle. Merging runs later range-partitions them.
"""

from collections.abc import Callable
from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.query_size import COMPILED, QuerySize, note_large_read, sized
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.schemas import CLAIMS, CONSUME_QUEUE, MESSAGE_INDEX, PARKED, Table

# By table, the columns by which a run is sorted.
LOOKUP_COLUMNS = {
    CONSUME_QUEUE.name: ("topic", "queue_id", "queue_offset"),
    MESSAGE_INDEX.name: ("key_hash",),
    PARKED.name: ("kind", "due_ms"),
    CLAIMS.name: ("source_offset",),
}
# Small enough to write in parallel, large enough that a billion rows need only 1,000 files of about 20 MB.
ROWS_PER_FILE = 1_000_000
# Up to this size, sorting in a single task is faster than shuffling.
SINGLE_TASK_ROWS = 100_000
# Up to this many new rows are sorted without a shuffle by at most MAX_UNSHUFFLED_FILES tasks, which is about 14% faster.
# The files then overlap, so readers open all of them until the run is merged.
MAX_UNSHUFFLED_ROWS = 4_000_000
MAX_UNSHUFFLED_FILES = 4
# Above this size, code generation is about three times as fast, so it is enabled even in a session tuned for small jobs.
LARGE_WRITE_ROWS = 200_000
# At that size, Parquet v2's delta encoding without dictionaries on near-unique columns writes 7% faster and 25% smaller.
# A Delta checkpoint triggered by such a commit also uses Parquet v2.
LARGE_WRITE_SETTINGS = {
    "parquet.writer.version": "v2",
    # Parquet's defaults. Derived rows have no bodies, so they need no frequent size checks.
    "parquet.page.size.row.check.min": "100",
    "parquet.page.size.row.check.max": "10000",
    **{
        f"parquet.enable.dictionary#{column}": "false"
        for column in ("key", "key_hash", "physical_offset", "queue_offset", "store_timestamp")
    },
}


@dataclass(frozen=True)
class QueueSpan:
    """The offset range [from_offset, to_offset) of one queue among the entries being written."""

    topic: str
    queue_id: int
    from_offset: int
    to_offset: int

    @property
    def entries(self) -> int:
        return self.to_offset - self.from_offset


def file_count(rows: int) -> int:
    """Return the number of Parquet files over which to spread `rows` rows."""
    return max(1, -(-rows // ROWS_PER_FILE))


def in_queue_order(entries: DataFrame, rows: int, are_new: bool = False) -> DataFrame:
    """Sort consume queue entries by (topic, queue_id, queue_offset) into files of equal size.

    Queue offsets are contiguous, so each entry's global position follows from the queues' ranges. This avoids sampling
    and skew, and lets Spark sort by one long instead of three columns.

    Args:
        entries: Rows of `consume_queue`.
        rows: Their approximate number.
        are_new: Whether they come directly from the log, in which case the shuffle may be skipped.
    """
    tasks = _tasks_that_read(entries, rows, are_new)
    if tasks:
        return entries.coalesce(tasks).sortWithinPartitions(*LOOKUP_COLUMNS[CONSUME_QUEUE.name])
    starts, total = [], 0
    for queue in sorted(queue_spans(entries), key=lambda queue: (queue.topic.encode(), queue.queue_id)):
        starts.append((queue.topic, queue.queue_id, total - queue.from_offset))
        total += queue.entries
    queue_starts = frame_of(entries.sparkSession, starts, _QUEUE_STARTS)
    files = file_count(rows)
    numbered = entries.join(F.broadcast(queue_starts), ["topic", "queue_id"]).withColumn(
        "position", F.col("start") + F.col("queue_offset")
    )
    return (
        numbered.repartitionById(files, F.floor(F.col("position") / -(-total // files)).cast("int"))
        .sortWithinPartitions("position")
        .select(*entries.columns)
    )


_QUEUE_STARTS = t.StructType(
    [
        t.StructField("topic", t.StringType()),
        t.StructField("queue_id", t.IntegerType()),
        t.StructField("start", t.LongType()),
    ]
)


def in_hash_order(entries: DataFrame, rows: int, are_new: bool = False) -> DataFrame:
    """Sort index entries by `key_hash` into files of equal size, relying on hashes being uniform in [0, 2^31)."""
    tasks = _tasks_that_read(entries, rows, are_new)
    if tasks:
        return entries.coalesce(tasks).sortWithinPartitions("key_hash")
    files = file_count(rows)
    file = F.shiftright(F.col("key_hash").cast("long") * files, 31).cast("int")
    return entries.repartitionById(files, file).sortWithinPartitions("key_hash")


def in_order_of(rows: DataFrame, count: int, *columns: str, are_new: bool = False) -> DataFrame:
    """Sort rows by `columns` into files of roughly equal size."""
    tasks = _tasks_that_read(rows, count, are_new)
    if tasks:
        return rows.coalesce(tasks).sortWithinPartitions(*columns)
    return rows.repartitionByRange(file_count(count), *columns).sortWithinPartitions(*columns)


def _tasks_that_read(rows: DataFrame, count: int, are_new: bool) -> int:
    """Return the number of tasks that sort the rows without a shuffle, or 0 if a shuffle is needed."""
    if count <= SINGLE_TASK_ROWS:
        return 1
    if are_new and count <= MAX_UNSHUFFLED_ROWS:
        return min(rows.sparkSession.sparkContext.defaultParallelism, MAX_UNSHUFFLED_FILES)
    return 0


def queue_spans(entries: DataFrame) -> list[QueueSpan]:
    """Collect the offset range of each queue in `entries`."""
    offset = F.col("queue_offset")
    ranges = entries.groupBy("topic", "queue_id").agg(
        F.min(offset).alias("least"), F.max(offset).alias("greatest")
    )
    return [QueueSpan(row.topic, row.queue_id, row.least, row.greatest + 1) for row in ranges.collect()]


def compile_for(count: int, rows: DataFrame) -> None:
    """Enable code generation in the DataFrame's session if `count` exceeds LARGE_WRITE_ROWS."""
    if count > LARGE_WRITE_ROWS:
        note_large_read(rows.sparkSession, COMPILED)


def in_format_for(count: int, rows: DataFrame) -> DataFrame:
    """Apply a more compact Parquet encoding to a large write."""
    return sized(rows, QuerySize.LARGE, LARGE_WRITE_SETTINGS) if count > LARGE_WRITE_ROWS else rows


def arranged(table: Table, rows: DataFrame, count: int) -> DataFrame:
    """Sort and partition `count` rows of a derived table by its lookup columns, so that readers can skip files."""
    compile_for(count, rows)
    return in_format_for(count, _ARRANGED[table.name](rows, count))


_ARRANGED: dict[str, Callable[[DataFrame, int], DataFrame]] = {
    CONSUME_QUEUE.name: in_queue_order,
    MESSAGE_INDEX.name: in_hash_order,
    PARKED.name: lambda rows, count: in_order_of(rows, count, *LOOKUP_COLUMNS[PARKED.name]),
    CLAIMS.name: lambda rows, count: in_order_of(rows, count, *LOOKUP_COLUMNS[CLAIMS.name]),
}
