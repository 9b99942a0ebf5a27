"""Raise a store's format before this release first writes to it, so that earlier releases refuse the store."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.store.format_version import (
    FORMAT_PROPERTY,
    FORMAT_VERSION,
    supported_format,
)
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import STORE_SETTINGS


def raise_format(spark: SparkSession, uri: str) -> bool:
    """Give a store this release's format. Idempotent and irreversible.

    Every commit reads the format, so jobs of an earlier release fail with STORE_FORMAT_UNSUPPORTED at their next
    commit, even if they are already running.

    Returns:
        False if the Delta log of the store's settings must be repaired first.
    """
    path = f"{uri}/{STORE_SETTINGS.name}"
    log = TableLog(spark, path)
    newest = log.newest()
    if newest.empty_commit is not None or log.has_lost_commit(newest.version):
        return False

    def is_earlier(version: DeltaSnapshot) -> bool:
        return supported_format(uri, version.table_property(FORMAT_PROPERTY)) < FORMAT_VERSION

    set_properties(spark, uri, path, {FORMAT_PROPERTY: str(FORMAT_VERSION)}, is_earlier)
    return True


def is_raised_after(spark: SparkSession, uri: str, version: int) -> bool:
    """Return whether the only commit to a store's settings after a Delta version is the one that raised the format."""
    newest = TableLog(spark, f"{uri}/{STORE_SETTINGS.name}").update()
    # In an earlier format, this release's first commit is the raise. Only a change of properties has `metaData`.
    return (
        newest.version == version + 1
        and newest.table_property(FORMAT_PROPERTY) == str(FORMAT_VERSION)
        and newest.last_commit is not None
        and any("metaData" in action for action in newest.last_commit.actions)
    )
