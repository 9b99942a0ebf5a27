"""Compact the commit log into files sorted by topic, so that any Parquet reader can skip the other topics.

Each file holds one contiguous range of physical offsets. Delta's statistics on offsets, times and appends therefore still
skip files, and a lost file leaves a single gap in the log. Within a file, rows are sorted by topic and physical offset into
small row groups, which also keeps each queue in order.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_rewrite import AddAction, RewriteTransaction
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.schemas import COMMITLOG

# Log bytes per file. One task sorts this much, and a broker export holds it in memory to restore the log's order.
FILE_BYTES = 256 * 1024**2
# Uncompressed bytes per row group. A topic query reads about one row group of other topics per file.
ROW_GROUP_BYTES = 4 * 1024**2
# Files written per core between commits, which bounds the work lost to an interruption or a conflict.
FILES_PER_CORE = 8

SORT_COLUMNS = ("topic", "physical_offset")
# Marks compacted files in the Delta log, so that later runs skip them.
SORTED_TAG = "commitlake.sortedBy"


@dataclass(frozen=True)
class FileRange:
    """The physical offsets [start, end) that become one compacted file, and the current files that overlap them."""

    segment: int
    start: int
    end: int
    sources: Sequence[AddAction]


def compact_log(context: JobContext, dry_run: bool = False) -> int:
    """Merge and sort the log's new files, and return how many were (in a dry run: would be) replaced.

    Idempotent. Other jobs can append meanwhile, because a local store is locked only for each commit.
    """
    store = context.store
    if store.snapshot().is_empty(COMMITLOG):
        return 0
    transaction, ranges = _begin(store)
    if dry_run or not ranges:
        return len(_sources(ranges))
    store.expect_writable()
    replaced, last_segment = 0, ranges[-1].segment
    files_per_commit = FILES_PER_CORE * store.spark.sparkContext.defaultParallelism
    with context.progress("compacting the log", len(ranges), "files") as advance:
        while ranges:
            # Commit whole segments, because a source file can span several ranges of its segment.
            through = ranges[:files_per_commit][-1].segment
            replaced += _rewrite(
                context, transaction, [each for each in ranges if each.segment <= through], advance
            )
            if through == last_segment:
                break
            transaction, ranges = _begin(store)
            ranges = [each for each in ranges if through < each.segment <= last_segment]
    return replaced


def plan_ranges(files: Iterable[AddAction], segment_bytes: int) -> list[FileRange]:
    """Choose the physical offset ranges that compaction rewrites, one output file each, in log order.

    Together the ranges cover every row of the files they replace. A range needs no rewrite if it consists of a single file
    that lies wholly inside it and is already sorted or smaller than a row group.
    """
    overlapping: dict[tuple[int, int], list[AddAction]] = defaultdict(list)
    finished = set()
    for file in files:
        segment = int(file.fields["partitionValues"]["segment"])
        first = file.stats.get("minValues", {}).get("physical_offset", segment)
        last = file.stats.get("maxValues", {}).get("physical_offset", segment + segment_bytes - 1)
        starts = range(first - (first - segment) % FILE_BYTES, last + 1, FILE_BYTES)
        for start in starts:
            overlapping[segment, start].append(file)
        is_sorted = SORTED_TAG in (file.fields.get("tags") or {})
        if len(starts) == 1 and (is_sorted or last - first < ROW_GROUP_BYTES):
            finished.add(file)
    return [
        FileRange(segment, start, start + FILE_BYTES, sources)
        for (segment, start), sources in sorted(overlapping.items())
        if len(sources) > 1 or sources[0] not in finished
    ]


def _begin(store: StoreTables) -> tuple[RewriteTransaction, list[FileRange]]:
    transaction = RewriteTransaction(store.spark, store.delta(COMMITLOG))
    return transaction, plan_ranges(transaction.files(), store.settings.segment_bytes)


def _sources(ranges: Sequence[FileRange]) -> list[AddAction]:
    return list(dict.fromkeys(file for each in ranges for file in each.sources))


def _rewrite(
    context: JobContext,
    transaction: RewriteTransaction,
    ranges: Sequence[FileRange],
    advance: Callable[[int], None],
) -> int:
    """Write one sorted file per range and commit them. Return the number of files replaced, or 0 after a conflict."""
    store = context.store
    session = _writer_session(store)
    old, new = _sources(ranges), []
    with spark_thread_pool(session, session.sparkContext.defaultParallelism) as pool:
        for written in pool.map(partial(_write_sorted, session, transaction), ranges):
            new += written
            advance(1)
    try:
        under_lock(
            store.spark, store.uri, lambda: transaction.commit(old, new, {SORTED_TAG: ",".join(SORT_COLUMNS)})
        )
    except Exception as failure:
        if not is_conflict(failure):
            raise
        context.info(
            f"compaction of segments {ranges[0].segment} to {ranges[-1].segment} conflicted with another job; "
            "the next run tries again"
        )
        return 0
    return len(old)


def _write_sorted(
    session: SparkSession, transaction: RewriteTransaction, target: FileRange
) -> list[AddAction]:
    """Read, sort and write one offset range in a single task, so that no body is shuffled."""
    rows = transaction.read(session, target.sources)
    in_range = rows.where(F.col("physical_offset").between(target.start, target.end - 1))
    return transaction.write(in_range.coalesce(1).sortWithinPartitions(*SORT_COLUMNS))


def _writer_session(store: StoreTables) -> SparkSession:
    """Return a copy of the store's session with the Parquet settings for compacted files."""
    settings = {
        # Parquet counts finished pages at their compressed size. If no page fills up before its row group does, the row
        # group limit applies to uncompressed bytes.
        "parquet.block.size": ROW_GROUP_BYTES,
        "parquet.page.size": 2 * (ROW_GROUP_BYTES + min(store.settings.max_record_bytes, FILE_BYTES // 4)),
        "parquet.page.row.count.limit": INT_MAX,
        "parquet.page.size.row.check.min": 1,
        "parquet.page.size.row.check.max": 1,
        # The topics' offset ranges overlap, so a lookup by offset needs a Bloom filter to find its row group.
        "parquet.bloom.filter.enabled#physical_offset": "true",
        "parquet.bloom.filter.fpp#physical_offset": 0.001,
        "parquet.bloom.filter.adaptive.enabled": "true",
        "parquet.bloom.filter.max.bytes": 64 * 1024,
        **{
            f"parquet.enable.dictionary#{name}": "false" for name in ("physical_offset", "body", "properties")
        },
        # Every query reads the footer, and these long values would dominate it.
        **{f"parquet.column.statistics.enabled#{name}": "false" for name in ("body", "properties")},
        # With 0, Delta would sort the rows again, by segment only.
        "spark.sql.maxConcurrentOutputFileWriters": 2,
        "spark.sql.files.maxRecordsPerFile": 0,
    }
    session = cloned(store.spark)
    for name, value in settings.items():
        session.conf.set(name, str(value))
    return session
