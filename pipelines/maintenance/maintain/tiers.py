"""Merge the small files that a running job appends to the log, `failures` and `skips`, in tiers of size.

New files are merged once there are NEW_FILES of them. A merged file is merged again only with others of about its own size,
so each byte is rewritten about three times. `maintain` later sorts the log into its final files (compact_log.py).
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.maintenance.maintain.compact_log import FILE_BYTES, commit_compaction
from commitlake.pipelines.storage.log.sorted_files import SORT_COLUMNS, SORTED_TAG, sorted_file_session
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, FAILURES, SKIPS, Table

NEW_FILES = 100
# This many files of one tier become a file of the next.
FAN_IN = 8
# A file of this size is left to `maintain`.
SMALL_BYTES = FILE_BYTES // FAN_IN
# The most files that one task reads, and the most merges from one listing. Each commit checks all commits since then.
MAX_SOURCES, MAX_MERGES = 1_000, 5
# By table, the order of the rows in a merged file.
MERGED_TABLES = {
    COMMITLOG.name: SORT_COLUMNS,
    FAILURES.name: ("source_offset",),
    SKIPS.name: ("source_offset",),
}


@dataclass(frozen=True)
class TierFile:
    """A data file, and the bytes that a task has to sort for it."""

    file: AddAction
    size_bytes: float

    @property
    def is_new(self) -> bool:
        return SORTED_TAG not in (self.file.fields.get("tags") or {})


def plan_merges(partitions: Sequence[Sequence[TierFile]], new_files: int) -> list[Sequence[TierFile]]:
    """Choose the groups of adjacent files that each become one file. None until there are `new_files` new ones.

    The newest files stay, because running consumers and dispatch are about to read them.

    Args:
        partitions: The files of each partition, oldest first.
    """
    if not partitions:
        return []
    *earlier, last = partitions
    settled = [*earlier, last[: max(len(last) - new_files // 3, 0)]]
    runs = [
        list(run)
        for files in settled
        for is_small, run in groupby(files, key=lambda each: each.size_bytes < SMALL_BYTES)
        if is_small
    ]
    groups = [group for run in runs for group in _bounded(_newest_tiers(run)) if len(group) > 1]
    return groups if sum(each.is_new for group in groups for each in group) >= new_files else []


def _newest_tiers(run: Sequence[TierFile]) -> Sequence[TierFile]:
    """Return the files from the first new one on, and before them each tier that their output would fill."""
    start = next((index for index, each in enumerate(run) if each.is_new), len(run))
    while 0 < start < len(run):
        size_bytes, first = sum(each.size_bytes for each in run[start:]), start
        while first and _tier(run[first - 1].size_bytes) <= _tier(size_bytes):
            first -= 1
        if start - first < FAN_IN - 1:
            break
        start = first
    return run[start:]


def _tier(size_bytes: float) -> int:
    return math.floor(math.log(max(size_bytes, 1) / SMALL_BYTES, FAN_IN))


def _bounded(files: Iterable[TierFile]) -> Iterator[Sequence[TierFile]]:
    group, size_bytes = list[TierFile](), 0.0
    for each in files:
        if size_bytes + each.size_bytes > FILE_BYTES or len(group) == MAX_SOURCES:
            yield group
            group, size_bytes = [], 0
        group.append(each)
        size_bytes += each.size_bytes
    yield group


def _offset(file: AddAction, side: str) -> Any:
    return file.stats.get(side, {}).get("physical_offset")


def log_partitions(files: Iterable[AddAction]) -> list[list[TierFile]]:
    """Order the log's files by segment and offset. A segment is left out if one of its files has no statistics."""
    by_segment: dict[int, list[AddAction]] = {}
    for file in files:
        by_segment.setdefault(int(file.partition["segment"] or 0), []).append(file)
    partitions = []
    for _, listed in sorted(by_segment.items()):
        spans = [
            (_offset(file, "minValues"), _offset(file, "maxValues"), file)
            for file in listed
            if file.stats.get("numRecords") != 0
        ]
        if all(first is not None for first, _, _ in spans):
            spans.sort(key=lambda span: span[0])
            # The statistics lack the size of the last record, which the next file's start includes.
            ends = [*(first for first, _, _ in spans[1:]), 0]
            partitions.append(
                [
                    TierFile(file, max(max(last, end) - first, file.size))
                    for (first, last, file), end in zip(spans, ends, strict=False)
                ]
            )
    return partitions


def merge_small_files(
    store: StoreTables, table: Table, is_stopped: Callable[[], bool] = lambda: False
) -> list[AddAction]:
    """Merge the files of one of the MERGED_TABLES if that is due, and return the new files that were replaced.

    Other jobs can append meanwhile, because a local store is locked only for each commit.
    """
    columns, replaced = MERGED_TABLES[table.name], list[AddAction]()
    newest = store.delta(table).newest()
    if not newest.exists or newest.file_count < NEW_FILES:
        return []
    files = DataFiles(store.spark, newest)
    if table is COMMITLOG:
        partitions = log_partitions(newest.all_files())
    else:
        by_age = sorted(newest.all_files(), key=lambda file: file.fields["modificationTime"])
        sized = [TierFile(file, file.size) for file in by_age]
        partitions = [sorted(sized, key=lambda each: (each.size_bytes < SMALL_BYTES, each.is_new))]
    for group in plan_merges(partitions, NEW_FILES)[:MAX_MERGES]:
        if is_stopped():
            break
        store.expect_writable()
        session = sorted_file_session(store)
        sources = [each.file for each in group]
        make_active(session)
        try:
            written = files.write(files.read(session, sources).coalesce(1).sortWithinPartitions(*columns))
        finally:
            make_active(store.spark)
        if not commit_compaction(store, table, files, sources, written, columns):
            break
        replaced += [each.file for each in group if each.is_new]
    return replaced
