"""Erase from the store's materialized tables. They keep the rows of expired messages, so they are searched too."""

from collections.abc import Iterator
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_rewrite import RewriteTransaction
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.maintenance.erase.erased_rows import ErasedRows
from commitlake.pipelines.maintenance.erase.purge import delete_old_files
from commitlake.pipelines.maintenance.erase.rewrite import FILE_NAME
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.reading.materialize.columns import DATE, OFFSET
from commitlake.pipelines.reading.materialize.deletion import delete_messages
from commitlake.pipelines.reading.materialize.registry import own_registrations
from commitlake.pipelines.reading.materialize.target import Target
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import literal_path

_FILE_ACTIONS = "add struct<path: string>, remove struct<path: string>"


def erase_from_targets(store: StoreTables, erased: ErasedRows, ripe: ErasedRows | None) -> Iterator[str]:
    """Delete the rows of `erased` and the old files of `ripe` from each target. Describe whatever had to stay."""
    for registration in own_registrations(store.snapshot()):
        named = f"the materialized table {registration.uri}"
        try:
            target = Target(store.spark, registration.uri)
            if not target.belongs_to(store.uri):
                continue
            delete_messages(store, target.uri, erased.materialized.rows)
            if ripe is None:
                continue
            find = partial(files_with_messages, ripe.unreadable, ripe.expired_below)
            delete_old_files(store.spark, target.uri, target.uri, find)
            is_affected = not ripe.listed.rows.where(F.col("topic") == registration.topic).isEmpty()
            if is_affected and (column := _column_with_dropped_values(target)):
                yield (
                    f"{named} is partitioned by {column}, so its Delta log names values that no row has any more. Delete "
                    "its directory, materialize it again, then repeat the erasure with --purge"
                )
        except Exception as failure:
            yield f"{named} could not be erased ({describe_failure(failure)}). Fix that, then run `erase --purge`"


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
    files = RewriteTransaction(spark, target.log).files()
    current = {folder for file in files for folder in file.fields["path"].split("/")[:-1]}
    return min({row[0].partition("=")[0] for row in named if row[0] not in current} - {DATE}, default=None)
