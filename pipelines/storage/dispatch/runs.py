"""Merge the small files that dispatch adds to the consume queues and indexes, like size-tiered LSM compaction.

A run is a set of files that were sorted together. Every dispatch adds a run, and a lookup opens about one file per run
(up to four before the run is merged). Once FAN_IN runs of similar size exist, they are merged. This keeps the number of
runs small, and rewrites each row only a few times per tenfold growth of the table.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, TypedDict

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.dispatch.layout import arranged
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.progress import last_derived_append
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import Table

# Minimum number of runs that dispatch merges at once. Fewer do not justify the extra commit.
FAN_IN = 8
# An older run joins a merge if it is at most this many times as large as all newer runs combined.
GROWTH = 4
# Runs of this size are never merged: the sort is expensive and saves readers only one file in about a dozen.
ROWS_OF_A_FINISHED_RUN = 256_000_000
# A merge of up to this many rows takes seconds, so other jobs can wait for it.
SMALL_MERGE_ROWS = 1_000_000


@dataclass(frozen=True)
class SortedRun:
    """A set of a derived table's files that were sorted together, like a sorted run in an LSM tree.

    It holds all rows derived from the log appends `first_append` to `last_append`, inclusive.
    """

    first_append: int
    last_append: int
    rows: int
    files: int = 1

    def joined(self, other: SortedRun) -> SortedRun:
        return SortedRun(
            min(self.first_append, other.first_append),
            max(self.last_append, other.last_append),
            self.rows + other.rows,
            self.files + other.files,
        )


@dataclass(frozen=True)
class RunFileGroup:
    """Files of a derived table that cover the same log appends, and the log segments their rows point to.

    Retention uses the segment range to decide whether the files can be dropped or must be rewritten.
    """

    run: SortedRun
    first_segment: int
    last_segment: int


def runs_of(snapshot: Snapshot, table: Table) -> list[SortedRun]:
    """List the sets of files that compaction can merge (LSM-style sorted runs), oldest first, from Delta statistics."""
    return joined_runs([part.run for part in file_groups(snapshot, table)])


def file_groups(snapshot: Snapshot, table: Table) -> list[RunFileGroup]:
    """List which log appends and segments a derived table's files cover, using Delta statistics only.

    If the table has many files, Spark groups them before they are collected.
    """
    listed = snapshot.listed_files(table)
    if listed is None:
        return [
            RunFileGroup(SortedRun(*row[:4]), *row[4:]) for row in _grouped(snapshot.files(table)).collect()
        ]
    return [_part(file.stats) for file in listed if file.stats["numRecords"]]


def _part(stats: Mapping[str, Any]) -> RunFileGroup:
    """Read from one file's Delta statistics which log appends and segments its rows derive from."""
    least, greatest = stats["minValues"], stats["maxValues"]
    run = SortedRun(least["append_seq"], greatest["append_seq"], stats["numRecords"])
    return RunFileGroup(run, least["segment"], greatest["segment"])


def _grouped(files: DataFrame) -> DataFrame:
    """Summarize the Delta statistics of files, with one row per range of log appends that they cover.

    The columns are, in order: first append, last append, row count, file count, first segment and last segment.
    """
    bounds = "struct<append_seq: long, segment: long>"
    stats = F.from_json("stats", f"numRecords long, minValues {bounds}, maxValues {bounds}")
    return (
        files.select(stats.alias("stats"))
        # Drop only files that are known to be empty.
        .where(F.coalesce(F.col("stats.numRecords") > 0, F.lit(True)))
        .groupBy("stats.minValues.append_seq", "stats.maxValues.append_seq")
        .agg(
            F.sum("stats.numRecords"),
            F.count("*"),
            F.min("stats.minValues.segment"),
            F.max("stats.maxValues.segment"),
        )
    )


def joined_runs(files: Sequence[SortedRun]) -> list[SortedRun]:
    """Combine files with overlapping append ranges into sorted runs, oldest first.

    >>> runs = joined_runs([SortedRun(4, 5, 10), SortedRun(0, 3, 10), SortedRun(2, 3, 10)])
    >>> [(run.first_append, run.last_append, run.rows, run.files) for run in runs]
    [(0, 3, 20, 2), (4, 5, 10, 1)]
    """
    runs: list[SortedRun] = []
    for file in sorted(files, key=lambda file: file.first_append):
        if runs and file.first_append <= runs[-1].last_append:
            runs[-1] = runs[-1].joined(file)
        else:
            runs.append(file)
    return runs


def mergeable(runs: Sequence[SortedRun], fan_in: int = FAN_IN) -> Sequence[SortedRun]:
    """Choose the sorted file sets to compact: the newest ones, up to the first that is much larger than the rest.

    Returns none if fewer than `fan_in` qualify. A large merge leaves the last SMALL_MERGE_ROWS alone, so that the small
    merges of concurrent dispatches do not conflict with it.

    >>> [run.rows for run in mergeable([SortedRun(0, 0, 1000), SortedRun(1, 1, 30), SortedRun(2, 2, 10)], fan_in=2)]
    [30, 10]
    """
    newer_rows = count = 0
    for run in reversed(runs):
        if run.rows >= ROWS_OF_A_FINISHED_RUN or (count and run.rows > GROWTH * newer_rows):
            break
        newer_rows, count = newer_rows + run.rows, count + 1
    if count < max(fan_in, 2):
        return []
    chosen = runs[len(runs) - count :]
    large = sum(rows > SMALL_MERGE_ROWS for rows in accumulate(run.rows for run in reversed(chosen)))
    return chosen[:large] if large > 1 else chosen


class MergedFiles(TypedDict):
    files_compacted: int


def plan_merge(snapshot: Snapshot, table: Table, fan_in: int = FAN_IN) -> Plan[MergedFiles]:
    """Plan compacting a derived table's newest files into one sorted set. The plan is empty if there are too few.

    Files left by an interrupted dispatch are skipped, because the next dispatch replaces them.
    """
    followed = last_derived_append(snapshot, table)
    merged = mergeable([run for run in runs_of(snapshot, table) if run.last_append <= followed], fan_in)
    if not merged:
        return Plan(result={"files_compacted": 0})
    first_append, last_append = merged[0].first_append, merged[-1].last_append
    in_runs = between("append_seq", first_append, last_append)
    rows = snapshot.read_in_tasks(table, in_runs)
    files, count = sum(run.files for run in merged), sum(run.rows for run in merged)
    write = snapshot.replace(table, arranged(table, rows, count), in_runs, planned=PlannedContents(count))
    return Plan((replace(write, only_compacts=count > SMALL_MERGE_ROWS),), {"files_compacted": files})
