"""Erase from the store's materialized tables. They keep the rows of expired messages, so they are searched too."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.maintenance.erase.erased_rows import ErasedRows
from commitlake.pipelines.maintenance.erase.purge import delete_old_files, files_holding, in_use_warning
from commitlake.pipelines.maintenance.erase.rewrite import FILE_NAME
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.reading.materialize.columns import DATE, OFFSET
from commitlake.pipelines.reading.materialize.deletion import delete_messages
from commitlake.pipelines.reading.materialize.refresh import pending_cut
from commitlake.pipelines.reading.materialize.registry import own_registrations
from commitlake.pipelines.reading.materialize.target import Target
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import literal_path

_FILE_ACTIONS = "add struct<path: string>, remove struct<path: string>"


def delete_from_targets(store: StoreTables, erased: ErasedRows, *, is_retry: bool = False) -> Iterator[str]:
    """Delete the erased rows from each target, and describe the failures. A retry commits only where rows remain."""

    def delete(target: Target, topic: str) -> Iterable[str]:
        if (
            not is_retry
            or not erased.materialized.among(
                target.rows.select(F.col(OFFSET).alias("physical_offset"))
            ).isEmpty()
        ):
            delete_messages(store, target.uri, erased.materialized.rows)
        return ()

    return _in_each_target(store, delete)


def purge_targets(store: StoreTables, erased: ErasedRows, in_use_from_ms: int | None) -> Iterator[str]:
    """Delete each target's old files that hold the data. Describe whatever had to stay."""

    def purge(target: Target, topic: str) -> Iterator[str]:
        spark, named = store.spark, f"the materialized table {target.uri}"
        find = partial(files_with_messages, erased.unreadable, erased.expired_below)
        in_use = delete_old_files(spark, target.uri, target.uri, find, in_use_from_ms).in_use
        # Their rows of expired messages were current when the predicate ran, so only the listed ones count.
        if files_holding(spark, target.uri, in_use, partial(files_with_messages, erased.materialized, 0)):
            yield in_use_warning(named)
        listed = erased.listed.rows.where(F.col("topic") == topic)
        if listed.isEmpty():
            return
        snapshot = store.snapshot()
        cut = pending_cut(snapshot, read_log_offsets(snapshot), target)
        if cut is not None and not listed.where(F.col("physical_offset") >= cut).isEmpty():
            yield f"{named} still has rows of truncated messages. Run `commitlake materialize` for its store"
        if column := _column_with_dropped_values(target):
            yield (
                f"{named} is partitioned by {column}, so its Delta log names values that no row has any more. Delete "
                "its directory, materialize it again, then repeat the erasure with --purge"
            )

    return _in_each_target(store, purge)


def _in_each_target(store: StoreTables, step: Callable[[Target, str], Iterable[str]]) -> Iterator[str]:
    """Run a step on each of the store's targets and its topic. Yield what it yields, or describe its failure."""
    for registration in own_registrations(store.snapshot()):
        try:
            target = Target(store.spark, registration.uri)
            if target.belongs_to(store.uri):
                yield from step(target, registration.topic)
        except Exception as failure:
            yield (
                f"the materialized table {registration.uri} could not be erased ({describe_failure(failure)}). Fix "
                "that, then run `commitlake maintain`"
            )


def files_with_messages(messages: RowSet, below: int, rows: DataFrame) -> list[str]:
    """Return the base names of a target's files that have rows of the messages, or of any at an offset under `below`."""
    named = rows.select(F.col(OFFSET).alias("physical_offset"), F.col("_metadata.file_name").alias(FILE_NAME))
    hits = messages.among(named).unionByName(named.where(F.col("physical_offset") < below))
    return sorted(row[0] for row in hits.select(FILE_NAME).distinct().collect())  # one row per file


def _column_with_dropped_values(target: Target) -> str | None:
    """Name a partition column of which the Delta log has a value that no current file has. It may be an erased one."""
    spark, log = target.spark, literal_path(f"{target.uri}/_delta_log")
    if target.definition is None or not {*target.definition.partition_columns} - {DATE}:
        return None
    commits, checkpoints = (
        spark.read.schema(_FILE_ACTIONS).load(log, format=kind, pathGlobFilter=f"*.{kind}")
        for kind in ("json", "parquet")
    )
    folders = F.regexp_extract_all(F.coalesce("add.path", "remove.path"), F.lit("([^/]+)/"))
    named = commits.union(checkpoints).select(F.explode(folders)).distinct().collect()  # one row per value
    files = target.log.update().all_files()
    current = {folder for file in files for folder in file.fields["path"].split("/")[:-1]}
    return min({row[0].partition("=")[0] for row in named if row[0] not in current} - {DATE}, default=None)
