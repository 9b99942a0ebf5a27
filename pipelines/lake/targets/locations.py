"""Resolve `--to`, and check that a new target overwrites nothing."""

import os
import re
from dataclasses import dataclass
from urllib.parse import unquote

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.feed_directory import STATE_DIRECTORY, open_feed
from commitlake.pipelines.lake.targets.registry import all_registrations
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.commit_safety import PROBE_FILE
from commitlake.pipelines.storage.store.lock import LOCK_FILE, is_inside, is_same_directory
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import absolute
from commitlake.pipelines.uris import local_path

_TABLE_NAME = re.compile(r"\w+\.\w+", re.ASCII)


@dataclass(frozen=True)
class Location:
    """Where a target is stored, and its catalog name if it has one."""

    uri: str
    table_name: str | None = None


def is_table_name(to: str) -> bool:
    """Return whether `--to` is a catalog table rather than a path.

    >>> [is_table_name(to) for to in ("shop.orders", "orders", "./orders.delta", "s3a://lake/a.b")]
    [True, False, False, False]
    """
    return _TABLE_NAME.fullmatch(to) is not None


def resolve(snapshot: Snapshot, to: str, *, use_catalog: bool = True) -> Location:
    """Resolve a path, URI or table name. A registered target keeps the spelling under which it was registered.

    Raises:
        BadInput: If `to` is empty, or names a table in a database that does not exist.
    """
    spark, by_uri = snapshot.store.spark, all_registrations(snapshot)
    known = by_uri.values()
    if not to.strip() or "`" in to:
        raise BadInput(
            f"--to is {to!r}; expected a path or URI without backticks, or DATABASE.TABLE.",
            code="INVALID_PATH",
        )
    name = to.lower() if is_table_name(to) else None
    if name is not None and not use_catalog:
        return Location(next((row.uri for row in known if row.table_name == name), to), name)
    uri = absolute(spark, to if name is None else _table_location(spark, name))
    registered = by_uri.get(uri) or next((row for row in known if is_same_directory(row.uri, uri)), None)
    return (
        Location(uri, name) if registered is None else Location(registered.uri, name or registered.table_name)
    )


def _table_location(spark: SparkSession, name: str) -> str:
    database, _, table = name.partition(".")
    if not spark.catalog.databaseExists(f"`{database}`"):
        raise BadInput(
            f"--to {name} names a table, but the catalog has no database {database!r}. Run `CREATE DATABASE {database}` "
            f"in spark-sql, or write ./{name} if you mean a directory. Without a configured metastore, each working "
            "directory has its own catalog.",
            code="DATABASE_NOT_FOUND",
        )
    if not spark.catalog.tableExists(_quoted(name)):
        return f"{_as_path(spark, spark.catalog.getDatabase(f'`{database}`').locationUri)}/{table}"
    details = {row[0]: row[1] for row in spark.sql(f"DESCRIBE EXTENDED {_quoted(name)}").collect()}
    if details.get("Provider", "").lower() != "delta":
        raise _foreign(name)
    return _as_path(spark, spark.sql(f"DESCRIBE DETAIL {_quoted(name)}").collect()[0].location)


def _as_path(spark: SparkSession, location: str) -> str:
    """Return the directory at a catalog location. Some catalogs percent-encode it, and others do not."""
    enable_s3(spark, location)
    path, files = hadoop_path(spark, location)
    return location if files.exists(path) else unquote(location)


def add_to_catalog(spark: SparkSession, location: Location) -> None:
    """Create the external catalog table of a target, unless it exists."""
    if location.table_name is not None and not spark.catalog.tableExists(_quoted(location.table_name)):
        spark.catalog.createTable(_quoted(location.table_name), location.uri, "delta")


def _quoted(name: str) -> str:
    return ".".join(f"`{part}`" for part in name.split("."))


def expect_vacant(snapshot: Snapshot, target: Target, is_feed: bool = False) -> None:
    """Raise BadInput unless a new target can be created at the location of `target`, which has no definition."""
    uri, store_uri = target.uri, snapshot.store.uri
    others = [other for other in all_registrations(snapshot) if other != uri]
    for other in (store_uri, *others):
        if is_same_directory(uri, other) or is_inside(uri, other) or is_inside(other, uri):
            raise BadInput(
                f"{uri} overlaps {'the store' if other == store_uri else 'the target'} at {other}; choose a separate "
                "directory.",
                code="TARGET_OVERLAPS",
            )
    directory, files = hadoop_path(target.spark, uri)
    if not files.exists(directory):
        return
    names = {str(status.getPath().getName()) for status in files.listStatus(directory)}
    # An interrupted creation leaves only these.
    is_vacant = not target.version.exists and names <= {"_delta_log", LOCK_FILE, PROBE_FILE}
    # A concurrent run may have created the target since it was opened.
    if is_feed:
        is_vacant = names <= {STATE_DIRECTORY} or open_feed(target.spark, uri) is not None
    if not is_vacant and (is_feed or Target(target.spark, uri).definition is None):
        raise _foreign(uri)


def make_directory(uri: str) -> None:
    """Create a local target's directory, which holds its lock file."""
    path = local_path(uri)
    if path is not None:
        os.makedirs(path, exist_ok=True)


def _foreign(to: str) -> BadInput:
    return BadInput(
        f"{to} holds data that `materialize` did not write, and it is never overwritten. Choose a new table or an empty "
        "directory.",
        code="TARGET_NOT_EMPTY",
    )
