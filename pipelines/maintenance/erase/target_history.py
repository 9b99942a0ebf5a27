"""Remove the values of deleted rows from a target's Delta log.

The store's own commits name no value except those of partitions. Other tools also record their predicates, and statistics
of every column. Nothing shows whose values they are, so if the log has any, a checkpoint replaces all of it.
"""

from contextlib import suppress
from typing import Any

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import SIDECARS
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.lake.targets.columns import DATE, OFFSET, VERSION
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.erase.purge import TOMBSTONE_RETENTION
from commitlake.pipelines.storage.store.old_files import list_files, truncate_history
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.uris import literal_path

_FILE_ACTIONS = "add struct<path: string, stats: string>, remove struct<path: string, stats: string>"
_COMMIT_INFO = "commitInfo struct<operation: string, operationParameters: struct<predicate: string>>"
_HARMLESS_OPERATIONS = ("STREAMING UPDATE", "OPTIMIZE", "VACUUM START", "VACUUM END", "SET TBLPROPERTIES")

# Holds the table's own value of TOMBSTONE_RETENTION, or "", while it is overridden.
_SAVED_RETENTION = "commitlake.deletedFileRetentionDuration"


def names_deleted_values(target: Target) -> bool:
    """Return whether the Delta log has a value that may belong to none of the target's current rows."""
    spark, directory = target.spark, f"{target.uri}/_delta_log"
    sidecars = [f"{directory}/{SIDECARS}"] * any(list_files(spark, f"{directory}/{SIDECARS}"))
    log = [literal_path(each) for each in (directory, *sidecars)]
    commits, checkpoints = (
        spark.read.schema(schema).load(log, format=kind, pathGlobFilter=f"*.{kind}", ignoreMissingFiles=True)
        for kind, schema in (("json", f"{_FILE_ACTIONS}, {_COMMIT_INFO}"), ("parquet", _FILE_ACTIONS))
    )
    has_predicate = ~F.col("commitInfo.operationParameters.predicate").isin("", "[]")
    foreign = commits.where(~F.col("commitInfo.operation").isin(*_HARMLESS_OPERATIONS) | has_predicate)
    files = commits.drop("commitInfo").union(checkpoints).select(F.coalesce("add", "remove").alias("file"))
    # Read after the log was listed, so that a new file does not count as a deleted one.
    current = target.log.update().files(spark).select("path")
    ranges = F.from_json("stats", "minValues map<string, string>")["minValues"]
    has_values = F.size(F.array_except(F.map_keys(ranges), F.lit([OFFSET, VERSION]))) > 0
    removed = files.select("file.*").join(current, "path", "left_anti")
    emptied = removed.select(_folders()).join(current.select(_folders()), "folder", "left_anti")
    found = (foreign, removed.where(has_values), emptied.where(~F.col("folder").startswith(f"{DATE}=")))
    first, *others = (rows.select(F.lit(True)) for rows in found)
    return not first.union(others[0]).union(others[1]).isEmpty()


def _folders() -> Column:
    return F.explode(F.regexp_extract_all("path", F.lit("([^/]+)/"))).alias("folder")


def delete_history(target: Target) -> None:
    """Replace a target's Delta log with a checkpoint that names only its current files. Idempotent.

    A checkpoint also lists the files that were removed within the table's retention, so that is zero for one version.
    """
    spark, uri = target.spark, target.uri

    def attempt() -> None:
        base = target.log.update()
        saved = base.table_property(_SAVED_RETENTION)  # left by an interrupted attempt
        own = base.table_property(TOMBSTONE_RETENTION) if saved is None else saved
        set_properties(
            spark, uri, uri, {TOMBSTONE_RETENTION: "interval 0 seconds", _SAVED_RETENTION: own or ""}
        )
        oldest = target.log.update()
        set_properties(spark, uri, uri, {TOMBSTONE_RETENTION: own or None, _SAVED_RETENTION: None})
        truncate_history(spark, uri, oldest.version)
        if (
            oldest.table_property(_SAVED_RETENTION) is None
            or target.log.update().checkpoint()[0] != oldest.version
        ):
            raise CommitConflictError(f"Another checkpoint of {uri} may name removed files.")

    retry_conflicts(attempt)


def delete_empty_folders(target: Target) -> None:
    """Delete the empty partition directories, whose names are values."""
    root, files = hadoop_path(target.spark, target.uri)

    def is_deleted(path: object) -> bool:
        children = files.listStatus(path)
        left = [each for each in children if not (is_partition(each) and is_deleted(each.getPath()))]
        if left or path is root:
            return False
        with suppress(Py4JJavaError):  # a refresh has begun to write there
            return bool(files.delete(path, False))
        return False

    def is_partition(status: Any) -> bool:
        name = status.getPath().getName()
        return bool(status.isDirectory()) and (
            "=" in name or name == "_change_data"
        )  # which is partitioned too

    if {*target.version.metadata["partitionColumns"]} != {DATE}:
        is_deleted(root)
