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

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction, row_count
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles, TableChange
from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.storage.log.sorted_files import (
    ROW_GROUP_BYTES,
    SORT_COLUMNS,
    SORTED_TAG,
    sorted_file_session,
)
from commitlake.pipelines.storage.store.commit_guards import expect_no_lost_commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.schemas import COMMITLOG, Table

# Log bytes per file. One task sorts this much, and a broker export holds it in memory to restore the log's order.
FILE_BYTES = 256 * 1024**2
# Files written per core between commits, which bounds the work lost to an interruption or a conflict.
FILES_PER_CORE = 8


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
    files, ranges = _begin(store)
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
                context, files, [each for each in ranges if each.segment <= through], advance
            )
            if through == last_segment:
                break
            files, ranges = _begin(store)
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


def _begin(store: StoreTables) -> tuple[DataFiles, list[FileRange]]:
    log = store.delta(COMMITLOG)
    files = DataFiles(store.spark, log.update())
    expect_no_lost_commit(log, files.base)  # before any file is written
    return files, plan_ranges(files.base.all_files(), store.settings.segment_bytes)


def _sources(ranges: Sequence[FileRange]) -> list[AddAction]:
    return list(dict.fromkeys(file for each in ranges for file in each.sources))


def _rewrite(
    context: JobContext,
    files: DataFiles,
    ranges: Sequence[FileRange],
    advance: Callable[[int], None],
) -> int:
    """Write one sorted file per range and commit them. Return the number of files replaced, or 0 after a conflict."""
    store = context.store
    session = sorted_file_session(store, ROW_GROUP_BYTES)
    old, new = _sources(ranges), []
    with spark_thread_pool(session, session.sparkContext.defaultParallelism) as pool:
        for written in pool.map(partial(_write_sorted, session, files), ranges):
            new += written
            advance(1)
    if not commit_compaction(store, COMMITLOG, files, old, new, SORT_COLUMNS):
        context.info(
            f"compaction of segments {ranges[0].segment} to {ranges[-1].segment} conflicted with another job; "
            "the next run tries again"
        )
        return 0
    return len(old)


def commit_compaction(
    store: StoreTables,
    table: Table,
    files: DataFiles,
    old: Sequence[AddAction],
    new: Sequence[AddAction],
    sort_columns: Sequence[str],
) -> bool:
    """Replace files by sorted ones with the same rows. Returns False if another job has replaced one of them first."""
    before, after = row_count(old), row_count(new)
    if None not in (before, after) and before != after:
        raise StoreError(
            f"Compaction of {table.name} wrote {after} rows, but the files to replace should have {before}. "
            "The original files were kept; run `commitlake validate --full` to check them.",
            code="COMMIT_MISMATCH",
        )
    tagged = [file.updated(tags={SORTED_TAG: ",".join(sort_columns)}) for file in new]
    change = TableChange(files.base, "compact", tagged, old, begun_ms=files.begun_ms)
    try:
        under_lock(store.spark, store.uri, lambda: commit_change(store.delta(table), change))
    except CommitConflictError:
        return False
    return True


def _write_sorted(session: SparkSession, files: DataFiles, target: FileRange) -> list[AddAction]:
    """Read, sort and write one offset range in a single task, so that no body is shuffled."""
    rows = files.read(session, target.sources)
    in_range = rows.where(F.col("physical_offset").between(target.start, target.end - 1))
    return files.write(in_range.coalesce(1).sortWithinPartitions(*SORT_COLUMNS))
