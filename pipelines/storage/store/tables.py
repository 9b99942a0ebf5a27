"""Create the Delta tables of a store."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from delta.tables import DeltaTable
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.store.format_version import FORMAT_PROPERTY, FORMAT_VERSION
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.pipelines.uris import local_path
from commitlake.schemas import STORE_SETTINGS, TABLES, Table

# Without these features, any Delta reader can open the tables: delta-rs, DuckDB, Trino.
PLAIN_DELTA = {
    "delta.enableDeletionVectors": "false",
    "delta.columnMapping.mode": "none",
    "delta.enableRowTracking": "false",
}
# Commits between checkpoints; Delta's default is 10. A checkpoint raises the time of a small commit from 0.3 s to 2 s,
# while replaying 60 commit files did not slow readers measurably.
CHECKPOINTS = {"delta.checkpointInterval": "50"}
# Skips Delta's query for the files of a table that has none yet, which takes half of the creation time. The checksum
# file still gets an empty file list.
NO_QUERY_FOR_FILES = ("spark.databricks.delta.allFilesInCrc.enabled", "false")
# Property of store_settings: the latest table generation that the store has had. It distinguishes a deleted table from
# one that the release that created the store did not have.
GENERATION = "commitlake.generation"
NEWEST_GENERATION = max(table.generation for table in TABLES if not table.optional)


def missing_tables(store: StoreTables, tables: Sequence[Table]) -> list[Table]:
    """Return the given tables that do not exist in the store."""
    return [table for table in tables if not store.has_table(table)]


def with_creation_lock(store: StoreTables, create: Callable[[], None]) -> None:
    """Call `create` while holding the store's lock, even if the store's directory does not exist yet."""
    store.expect_now()
    local = local_path(store.uri)
    if local is not None:
        with suppress(OSError):  # Delta reports the failure in more detail
            os.makedirs(local, exist_ok=True)  # for the lock file
    under_lock(store.spark, store.uri, create)


def create_missing(store: StoreTables, tables: Sequence[Table]) -> None:
    """Create the given tables unless they exist. The caller holds the store's lock.

    Tables are created in the order in which releases introduced them. After an interruption, a missing table would
    otherwise be mistaken for a deleted one, because a newer table exists.
    """
    missing = missing_tables(store, tables)
    if not missing:
        return
    store.expect_writable()
    is_new = len(missing) == len(TABLES)
    session = cloned(store.spark)
    session.conf.set(*NO_QUERY_FOR_FILES)
    session.conf.unset("spark.databricks.delta.properties.defaults.setTransactionRetentionDuration")
    with spark_thread_pool(session, 4) as pool:
        for generation in sorted({0 if is_new else table.generation for table in missing}):
            batch = [table for table in missing if is_new or table.generation == generation]
            list(pool.map(partial(_create, store, session), batch))


def _create(store: StoreTables, session: SparkSession, table: Table) -> None:
    builder = (
        DeltaTable.createIfNotExists(session)
        .location(store.path(table))
        .comment(table.comment)
        .addColumns(table.columns)
        .partitionedBy(*table.partition_by)
    )
    properties = {**PLAIN_DELTA, **CHECKPOINTS, **table.properties}
    if table == STORE_SETTINGS:  # only created with a new store, which gets every table
        properties |= {GENERATION: str(NEWEST_GENERATION), FORMAT_PROPERTY: str(FORMAT_VERSION)}
    if table.statistics:
        properties["delta.dataSkippingStatsColumns"] = ",".join(table.statistics)
    for name, value in properties.items():
        builder = builder.property(name, value)
    try:
        _clear_unfinished(store, table)
        builder.execute()
    except Exception:
        # A concurrent job may have created the table.
        if not store.has_table(table):
            raise


def _clear_unfinished(store: StoreTables, table: Table) -> None:
    """Remove a `_delta_log` without commits. An interrupted creation leaves one, and Delta refuses to reuse it."""
    target, files = hadoop_path(store.spark, f"{store.path(table)}/_delta_log")
    if not files.exists(target):
        return
    # Only local stores are locked. Elsewhere the delete is not recursive, so that a concurrent first commit survives.
    is_locked = local_path(store.uri) is not None
    if not is_locked:
        for status in files.listStatus(target):
            if status.isDirectory() or status.getPath().getName().endswith(".tmp"):
                files.delete(status.getPath(), False)
    files.delete(target, is_locked)
