"""Compact, checkpoint and vacuum a Delta table without changing its rows."""

import math
import os
from collections import Counter
from contextlib import suppress

from pyspark.sql import Row, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.maintenance.maintain.checkpoints import write_checkpoint
from commitlake.pipelines.maintenance.maintain.old_checkpoints import expire_commits, thin_log
from commitlake.pipelines.storage.store.commit_guards import expect_no_lost_commit
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import VACUUM_RETENTION_HOURS, commit_by_sql
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import Table

# Files below the first size are compacted into files of up to the second. Delta's defaults of 1 GB exceed the compressed
# size of a whole segment.
SMALL_FILE_BYTES = 64 * 1024**2
COMPACTED_FILE_BYTES = 256 * 1024**2

# Minimum number of commits since the last checkpoint to write a new one. Fewer are cheap to replay.
MIN_COMMITS_PER_CHECKPOINT = 10

# VACUUM would otherwise ignore RETAIN and follow the table's property, which can be as short as two hours.
_IGNORES_RETAIN = "spark.databricks.delta.vacuum.retentionWindowIgnore.enabled"
_LOGS_VACUUM = "spark.databricks.delta.vacuum.logging.enabled"


def small_files(store: StoreTables, table: Table, below_bytes: int = SMALL_FILE_BYTES) -> int:
    """Count the files that compaction would merge: small files that share a partition with another small file."""
    snapshot = store.snapshot()
    if snapshot.file_count(table) < 2:
        return 0
    if (listed := snapshot.listed_files(table)) is not None:
        counts = Counter(frozenset(file.partition.items()) for file in listed if file.size < below_bytes)
        return sum(count for count in counts.values() if count > 1)
    small = snapshot.files(table).where(F.col("size") < below_bytes)
    of_partition = small.groupBy(F.to_json("partitionValues").alias("partition")).count()
    found = of_partition.where("count > 1").agg(F.sum("count")).first()
    return int(found[0] or 0) if found is not None else 0


def compact_table(
    store: StoreTables, table: Table, dry_run: bool = False, below_bytes: int = SMALL_FILE_BYTES
) -> int:
    """Compact small files with OPTIMIZE, and return how many were (in a dry run: would be) merged."""
    packed = small_files(store, table, below_bytes)
    if dry_run or not packed:
        return packed
    store.expect_writable()
    session = cloned(store.spark)
    session.conf.set("spark.databricks.delta.optimize.minFileSize", str(below_bytes))
    session.conf.set("spark.databricks.delta.optimize.maxFileSize", str(COMPACTED_FILE_BYTES))
    try:
        metrics = under_lock(store.spark, store.uri, lambda: _optimize(store, table, session))
    except Exception as failure:
        # A concurrent job has compacted or removed the same files.
        if not is_conflict(failure):
            raise
        return 0
    return int(metrics[0]) if metrics is not None else 0


def _optimize(store: StoreTables, table: Table, session: SparkSession) -> Row | None:
    done = commit_by_sql(store.delta(table), session, f"OPTIMIZE {delta_table(store.path(table))}")
    return done.select("metrics.numFilesRemoved").first()


def checkpoint(store: StoreTables, table: Table, min_commits: int = MIN_COMMITS_PER_CHECKPOINT) -> bool:
    """Write a Delta checkpoint if enough commits have accumulated, and thin out the log. Return whether it wrote one."""
    is_written = write_checkpoint(store, table, min_commits)
    thin_history(store, table)
    return is_written


def thin_history(store: StoreTables, table: Table) -> None:
    """Delete the checkpoints and checksum files that a busy table does not need."""
    log = store.delta(table)
    thin_log(log, log.newest(), system_time_ms())


def expire_history(store: StoreTables, table: Table) -> None:
    """Delete the commits of a busy table that `vacuum` has made useless."""
    log = store.delta(table)
    expire_commits(log, log.newest(), system_time_ms())


def vacuum(store: StoreTables, table: Table, dry_run: bool, now_ms: int) -> int:
    """Delete files that no version of the last week, or of the table's longer retention, references. Return their bytes.

    A dry run only measures them. Tables younger than that at `now_ms` are skipped, and so are those whose directory has only
    current files: VACUUM takes seconds even then.
    """
    log = store.delta(table)
    hours = max(VACUUM_RETENTION_HOURS, math.ceil(log.newest().removed_file_retention_ms / 3_600_000))
    if not _is_older(log, now_ms - hours * 3_600_000):
        return 0
    before = _data_length(store, table)
    if before == log.newest().size_bytes:
        return 0
    expect_no_lost_commit(log, log.newest())  # its data files would look abandoned
    statement = f"VACUUM {delta_table(store.path(table))} RETAIN {hours} HOURS"
    session = cloned(store.spark)
    session.conf.set(_IGNORES_RETAIN, "false")
    if dry_run:
        leftovers = session.sql(f"{statement} DRY RUN").collect()
        return sum(_length(store, row[0]) for row in leftovers)
    store.expect_writable()
    if log.local_log is not None:
        # It takes minutes on a busy table. Without its two commits it needs no lock, and writers can continue.
        session.conf.set(_LOGS_VACUUM, "false")
    session.sql(statement)
    return max(0, before - _data_length(store, table))


def _is_older(log: TableLog, time_ms: int) -> bool:
    """Return whether a table existed at a time. Its first commit may have been deleted since."""
    created_ms = log.newest().metadata.get("createdTime")
    return (created_ms is not None and created_ms <= time_ms) or log.first_commit_ms() <= time_ms


def _data_length(store: StoreTables, table: Table) -> int:
    """Return a table's size in bytes, excluding the Delta log."""
    log = store.delta(table)
    if log.local_log is None:
        return _length(store, log.path) - _length(store, f"{log.path}/_delta_log")
    # Hadoop would fetch the status of each of the log's files, twice.
    total = 0
    for parent, directories, names in os.walk(os.path.dirname(log.local_log)):
        directories[:] = [name for name in directories if name != "_delta_log"]
        for name in (name for name in names if not (name.startswith(".") and name.endswith(".crc"))):
            with suppress(FileNotFoundError):
                total += os.path.getsize(f"{parent}/{name}")
    return total


def _length(store: StoreTables, path: str) -> int:
    target, files = hadoop_path(store.spark, path)
    return int(files.getContentSummary(target).getLength())
