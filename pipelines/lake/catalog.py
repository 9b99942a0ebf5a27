"""Name the lake's tables in Spark's catalog, so that other engines find them through a Hive metastore.

The entries are external tables that hold only a location. Schema changes therefore need no update, and dropping an entry
deletes no data.
"""

import hashlib
import math
import re
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from urllib.parse import unquote

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import innermost_text
from commitlake.pipelines.errors import StoreError, with_period
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, is_selected
from commitlake.pipelines.lake.targets.feed_directory import STATE_DIRECTORY, table_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.reading.query.catalog import expect_database_name
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import is_same_directory

# The name of each table's source, by the table's location: a topic, or a database, perhaps a schema, and a table.
Sources = Mapping[str, Sequence[str]]

# Hive allows 128, and the suffix takes 9.
_MAX_CHARACTERS = 119
# File systems allow 255 bytes, and a dead-letter topic's name can be that long.
_MAX_DIRECTORY_CHARACTERS = 200


def directory_names(topic: str) -> tuple[str, str]:
    """Return the directory that `sync` usually gives a topic, and the one that it gets if that is taken.

    Engines decode `%` in paths and skip names that start with `_`, so neither is used.

    >>> directory_names("%DLQ%shipping")[0], directory_names("Orders")
    ('DLQ_shipping', ('Orders', 'Orders_e283f8d8'))
    """
    name = re.sub(r"[^A-Za-z0-9_-]", "_", topic).lstrip("_-")[:_MAX_DIRECTORY_CHARACTERS] or "topic"
    return name, f"{name}_{zlib.crc32(topic.encode()):08x}"


def catalog_names(source: Sequence[str]) -> tuple[str, ...]:
    """Return the names that a table may have, in order of preference. Hive allows only a-z, 0-9 and `_`.

    >>> catalog_names(["shop", "Order-Events"]), catalog_names(["shop", "订单"])
    (('shop_order_events', 'shop_order_events_659f2631'), ('shop____6d9f0200',))
    """
    text = "_".join(source)
    name = re.sub("[^a-z0-9_]", "_", text.lower()).lstrip("_")[:_MAX_CHARACTERS] or "table"
    unique = f"{name}_{hashlib.sha256(chr(0).join(source).encode()).hexdigest()[:8]}"
    return (name, unique) if text.isascii() else (unique,)


def in_naming_order(spark: SparkSession, sources: Sources) -> list[str]:
    """Sort tables' locations so that of those which want one name, the first to arrive gets it. Only those are opened.

    A later table therefore takes no name away, and a catalog agrees with `sql`, which has no record of earlier names.
    """
    wanted = Counter(catalog_names(source)[0] for source in sources.values())

    def arrival(uri: str) -> float:
        if wanted[catalog_names(sources[uri])[0]] == 1:
            return 0
        if uri.endswith(directory_names(sources[uri][0])[1]):  # another topic had taken the usual directory
            return math.inf
        version = Target(spark, uri).version
        return version.metadata.get("createdTime", 0) if version.exists else math.inf

    return sorted(sorted(sources), key=arrival)


def choose_name(source: Sequence[str], uri: str, entries: Mapping[str, str | None]) -> str | None:
    """Return the name that a table already has or else a free one, or None. `entries` has the location of each name."""

    def is_own(location: str | None) -> bool:
        # Some catalogs percent-encode a location, and others do not.
        return location is not None and any(
            is_same_directory(each, uri) for each in (location, unquote(location))
        )

    names = catalog_names(source)
    own = (name for name in names if is_own(entries.get(name)))
    return next(own, None) or next((name for name in names if name not in entries), None)


def feed_sources(feed: Target) -> dict[str, Sequence[str]]:
    """Return the tables of a feed that exist and are selected."""
    directory, patterns = (
        feed.uri.removesuffix(f"/{STATE_DIRECTORY}"),
        feed.definition.tables if feed.definition else (),
    )
    return {
        table_uri(directory, name): name
        for name, entry in FeedState.of(feed).tables.items()
        if entry.is_written and not entry.is_dropped and is_selected(name, patterns)
    }


class LakeCatalog:
    """One database of the session's catalog. It asks the metastore only about tables that are new to this process."""

    def __init__(self, context: JobContext, database: str) -> None:
        expect_database_name(database)
        self._context, self._database = context, database.lower()
        # By location, the tables that are known to have an entry.
        self._names: dict[str, str] = {}

    def register(self, sources: Sources) -> None:
        """Add the entries that are missing. It never changes an existing one.

        Raises:
            StoreError: If the catalog fails, or other tables have taken both names of one. The rest are then registered.
        """
        if not (missing := sorted(sources.keys() - self._names.keys())):
            return
        try:
            entries = self._entries()
            for uri in in_naming_order(self._context.spark, {uri: sources[uri] for uri in missing}):
                if (name := choose_name(sources[uri], uri, entries)) is not None:
                    self._add(name, uri, sources[uri], entries)
        except Exception as failure:
            if self._context.is_interruption(failure):
                raise
            raise StoreError(
                f"Tables could not be registered in the database {self._database}: {with_period(innermost_text(failure))} "
                "They are updated nevertheless. Check that the metastore is running.",
                code="CATALOG_FAILED",
            ) from failure
        for uri in (each for each in missing if each not in self._names):
            taken = " and ".join(f"{self._database}.{name}" for name in catalog_names(sources[uri]))
            raise StoreError(
                f"{uri} is not registered, because other tables have the names {taken}. Drop that entry, or choose "
                "another --database.",
                code="DATABASE_IN_USE",
            )

    def unregister(self, uri: str) -> None:
        """Drop the entry of a table that was deleted, if this process knows it."""
        if uri in self._names:
            self._context.spark.sql(f"DROP TABLE IF EXISTS `{self._database}`.`{self._names[uri]}`")
            del self._names[uri]

    def _entries(self) -> dict[str, str | None]:
        spark = self._context.spark
        if not spark.catalog.databaseExists(f"`{self._database}`"):
            spark.sql(f"CREATE DATABASE IF NOT EXISTS `{self._database}`")
        # Unlike DESCRIBE, this opens no table.
        rows = spark.sql(f"SHOW TABLE EXTENDED IN `{self._database}` LIKE '*'").collect()
        locations = {
            row.tableName: re.search(r"^Location: (.+)$", row.information, re.MULTILINE)
            for row in rows
            if not row.isTemporary
        }
        return {name: found[1] if found else None for name, found in locations.items()}

    def _add(self, name: str, uri: str, source: Sequence[str], entries: dict[str, str | None]) -> None:
        if name not in entries:
            self._context.spark.catalog.createTable(f"`{self._database}`.`{name}`", uri, "delta")
            entries[name], usual = uri, catalog_names(source)[0]
            self._context.info(f"{'.'.join(source)}: registered as {self._database}.{name}")
            if name != usual:
                self._context.warn(
                    f"{uri} is named {self._database}.{name}, because another table has the name {usual}"
                )
        self._names[uri] = name
