"""Write the new rows of a large re-append to temporary Parquet files, in their final order and with one file per split.

Those files are then what a put's input is: executors count them, and write them with their offsets. The driver sees a row
per block of the log and per split, and a sample of the keys.
"""

import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import batched, pairwise
from typing import NamedTuple

import numpy as np
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.bitmap import Sieve
from commitlake.pipelines.engine.runtime.query_size import (
    QuerySize,
    note_large_read,
    session_for,
)
from commitlake.pipelines.storage.log import copy_order
from commitlake.pipelines.storage.log.claims import NEAR_BYTES, Span, at_offsets, joined_spans
from commitlake.pipelines.storage.log.copies import fits_a_segment, selected_twice
from commitlake.pipelines.storage.log.copy_order import SORT_COLUMNS, Key, in_splits, in_whole_waves
from commitlake.pipelines.storage.log.offset_columns import last_not_above
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.old_files import list_files
from commitlake.pipelines.storage.store.scratch import BULK_SETTINGS, in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.uris import literal_path
from commitlake.schemas import COMMITLOG

# An append takes this many messages per core, within these bounds. The driver holds a few bytes for each.
APPEND_ROWS_PER_CORE, MIN_APPEND_ROWS, MAX_APPEND_ROWS = 250_000, 1_000_000, 16_000_000
# A task takes at least this many messages, unless they are large. More tasks would only leave tiny files.
MIN_SPLIT_ROWS = 20_000
# The selected messages are summarized per block of this many log bytes.
BLOCK_BYTES = 4 * 1024**2
SAMPLES_PER_SPLIT = 100

_MOVED = (
    "Internal error: Spark has moved a staged row out of its split. Nothing was appended. Please report this."
)
# Each task reads one whole file.
_READING = BULK_SETTINGS | {
    "spark.sql.files.maxPartitionBytes": "1t",
    "spark.sql.files.openCostInBytes": "1t",
}
# The files are read at once and then deleted, so favour speed.
_WRITE_OPTIONS = {
    "compression": "uncompressed",
    "maxRecordsPerFile": "0",
    "parquet.block.size": str(32 * 1024**2),
    "parquet.column.statistics.enabled": "false",
    "parquet.size.statistics.enabled": "false",
    "parquet.page.write-checksum.enabled": "false",
    **{
        f"parquet.enable.dictionary#{name}": "false"
        for name in ("body", "properties", "source_offset", "origin_offset")
    },
}


class Block(NamedTuple):
    """The selected messages in one block of the log: their number, their ranges, and some of their keys."""

    rows: int
    first_offset: int
    last_offset: int
    first_order: int
    last_order: int
    sample: Sequence[Key] = ()


@dataclass(frozen=True)
class StagedAppend:
    """The staged rows of one append.

    Attributes:
        start: The key at which its range begins; None for the first append.
        end: The key at which the next append's range begins; None for the last.
        spans: Offset ranges that cover the messages that the rows come from.
        rows_by_purpose: The number of rows to append, per action.
        passed_over: The number of rows without a purpose.
        too_large: The number of rows that would not fit a segment.
    """

    files: Sequence[str]
    schema: StructType
    start: Key | None
    end: Key | None
    spans: Sequence[Span]
    rows_by_purpose: Counter[str]
    passed_over: int
    too_large: int

    def rows(self, spark: SparkSession) -> DataFrame:
        """Read the rows from `copies_of`, with their splits in `file_hash` and `block_start`."""
        return _read(spark, self.files, self.schema).withColumn("file_hash", F.lit(0).cast("long"))


def stage_copies(
    snapshot: Snapshot,
    chosen: DataFrame,
    copy: Callable[[DataFrame], DataFrame],
    directory: str,
    append_rows: int | None = None,
) -> list[StagedAppend]:
    """Stage the new rows in a new folder of `directory`, and divide them into appends. See `Selection` for the arguments.

    Args:
        append_rows: About how many messages an append takes. By default it depends on the cluster's cores.
    """
    spark = snapshot.store.spark
    note_large_read(spark)
    cores = spark.sparkContext.defaultParallelism
    append_rows = append_rows or min(max(cores * APPEND_ROWS_PER_CORE, MIN_APPEND_ROWS), MAX_APPEND_ROWS)
    chosen = in_bulk(chosen)
    blocks = _survey(chosen, max(1, min(MIN_SPLIT_ROWS, append_rows) // SAMPLES_PER_SPLIT))
    if not blocks:
        return []
    rows = sum(block.rows for block in blocks)
    log = in_bulk(snapshot.read_in_tasks(COMMITLOG, at_offsets(_spans_of(blocks))))
    scanned, mean_bytes = log.agg(F.count("*"), F.avg("size_bytes")).collect()[0]
    splits, splits_per_append = count_splits(rows, mean_bytes or 0, append_rows, cores)
    sources = log.where(has_content()).drop(*chosen.columns)
    if scanned > 2 * rows:
        sources = sources.where(
            Sieve.of(chosen, F.xxhash64("source_offset"), rows).may_have(F.xxhash64("physical_offset"))
        )
    if (cuts := cuts_between_blocks(blocks, splits)) is not None:
        copies = copy(_joined(sources, chosen, _split_at(cuts, "physical_offset"), len(cuts) + 1))
        # The join's shuffle is the only one. A further one in Spark's plan would lose the order.
        split = _split_at(cuts, "source_offset")
        checked = F.when(split == F.spark_partition_id(), split).otherwise(F.raise_error(F.lit(_MOVED)))
        copies = copies.withColumn("block_start", checked.cast("long"))
    else:
        cuts = cuts_from_sample(blocks, splits)
        hashed = F.pmod(F.hash("physical_offset"), F.lit(splits))
        copies = in_splits(copy(_joined(sources, chosen, hashed, splits)), cuts)
    folder = f"{directory}/{uuid.uuid4().hex}"
    copies.sortWithinPartitions(*SORT_COLUMNS).write.options(**_WRITE_OPTIONS).parquet(folder)
    return _appends_in(snapshot, folder, copies.schema, cuts, splits_per_append)


def count_splits(rows: int, mean_bytes: float, append_rows: int, cores: int) -> tuple[int, int]:
    """Return into how many splits to divide some messages, and how many of those each append takes.

    >>> count_splits(3_000_000, 600, 1_000_000, 2), count_splits(900_000, 600, 16_000_000, 400)
    ((18, 6), (45, 45))
    """
    appends = -(-rows // append_rows)
    each = rows / appends
    files = int(-(-each * mean_bytes // copy_order.TARGET_FILE_BYTES))
    per_append = in_whole_waves(max(files, min(cores, int(each // MIN_SPLIT_ROWS)), 1), cores)
    return appends * per_append, per_append


def cuts_between_blocks(blocks: Sequence[Block], splits: int) -> list[Key] | None:
    """Divide the messages by offset alone. Return None if that would break their order or be too uneven.

    Also return None for a single split. Spark would shuffle its join into more partitions, unless both sides seem small.
    """
    rows = np.array([block.rows for block in blocks])
    is_in_order = all(before.last_order <= after.first_order for before, after in pairwise(blocks))
    if splits == 1 or not is_in_order or rows.max() * splits > rows.sum():
        return None
    split_of_block = (np.cumsum(rows) - rows) * splits // rows.sum()
    firsts = np.flatnonzero(np.diff(split_of_block)) + 1
    return [Key(blocks[at].first_order, blocks[at].first_offset) for at in firsts.tolist()]


def cuts_from_sample(blocks: Sequence[Block], splits: int) -> list[Key]:
    """Divide the messages into splits of about equal numbers."""
    sample = sorted(key for block in blocks for key in block.sample)
    return sorted({sample[len(sample) * split // splits] for split in range(1, splits)}) if sample else []


def _survey(chosen: DataFrame, sample_interval: int) -> list[Block]:
    offset, order = F.col("source_offset"), F.col("order").cast("long")
    is_sampled = F.pmod(F.xxhash64(offset), F.lit(sample_interval)) == 0
    summary = chosen.groupBy(F.floor(offset / BLOCK_BYTES)).agg(
        F.count("*"),
        *(extreme(column) for column in (offset, order) for extreme in (F.min, F.max)),
        F.collect_list(F.when(is_sampled, F.struct(order, offset))),
    )
    return [Block._make((*row[1:-1], [Key(*key) for key in row[-1]])) for row in sorted(summary.collect())]


def _spans_of(blocks: Sequence[Block]) -> list[Span]:
    spans = [(blocks[0].first_offset, blocks[0].last_offset)]
    for block in blocks[1:]:
        first = spans.pop()[0] if block.first_offset - spans[-1][1] <= NEAR_BYTES else block.first_offset
        spans.append((first, block.last_offset))
    return joined_spans(spans)


def _joined(sources: DataFrame, chosen: DataFrame, partition: Column, partitions: int) -> DataFrame:
    """Join log rows with their decisions, in the partitions that `physical_offset` gives. A hash join sorts no bodies."""
    decided = chosen.withColumnRenamed("source_offset", "physical_offset")
    left, right = (
        each.withColumn("partition", partition).repartitionById(partitions, "partition")
        for each in (sources, decided)
    )
    return left.join(right.hint("shuffle_hash"), ["partition", "physical_offset"])


def _split_at(cuts: Sequence[Key], offset: str) -> Column:
    return last_not_above(np.array([cut.source_offset for cut in cuts], np.int64), F.col(offset)) + 1


def _read(spark: SparkSession, files: Sequence[str], schema: StructType) -> DataFrame:
    reader = session_for(spark, QuerySize.LARGE, _READING).read.schema(schema)
    return reader.option("ignoreMissingFiles", False).parquet(*map(literal_path, files))


def _appends_in(
    snapshot: Snapshot, folder: str, schema: StructType, cuts: Sequence[Key], splits_per_append: int
) -> list[StagedAppend]:
    """Check and summarize the staged files. An append may have no rows, but the ranges leave no gap."""
    spark = snapshot.store.spark
    rows = _read(spark, [folder], schema)
    _expect_once(rows)
    append = F.floor(F.col("block_start") / splits_per_append).alias("append")
    summary = (
        rows.groupBy(append, "purpose", fits_a_segment(snapshot).alias("fits"))
        .agg(
            F.count("*").alias("rows"), F.array(F.min("source_offset"), F.max("source_offset")).alias("span")
        )
        .collect()
    )
    names = [file.name for file in list_files(spark, folder) if file.name.startswith("part-")]
    split_of = {name: int(name.split("-")[1]) for name in names}
    assert max(split_of.values(), default=0) <= len(cuts), "each partition is a split"
    bounds, appends = [None, *cuts, None], []
    for number, splits in enumerate(batched(range(len(cuts) + 1), splits_per_append, strict=False)):
        own = [row for row in summary if row.append == number]
        acted_on = [row for row in own if row.purpose is not None]
        appends.append(
            StagedAppend(
                [f"{folder}/{name}" for name in names if split_of[name] in splits],
                schema,
                bounds[splits[0]],
                bounds[splits[-1] + 1],
                [(min(row.span[0] for row in own), max(row.span[1] for row in own))] if own else [],
                Counter({row.purpose: row.rows for row in acted_on if row.fits}),
                sum(row.rows for row in own if row.purpose is None),
                sum(row.rows for row in acted_on if not row.fits),
            )
        )
    return appends


def _expect_once(rows: DataFrame) -> None:
    """Raise StoreError if the same action would be performed twice on one message."""
    claiming = rows.where(F.col("purpose").isNotNull() & F.col("claim").isNotNull())
    counts = claiming.groupBy("source_offset", "claim").agg(F.count("*").alias("times"))
    if twice := counts.where(F.col("times") > 1).orderBy("source_offset").take(1):
        raise selected_twice(twice[0].source_offset, f"claim {twice[0].claim}", twice[0].times)
