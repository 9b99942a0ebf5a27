"""Name the lake's tables in Spark's catalog, so that other engines find them through a Hive metastore.

The entries are external tables that hold only a location. Schema changes therefore need no update, and dropping an entry
deletes no data.
"""

import re
from collections.abc import Mapping, Sequence
from urllib.parse import unquote

from commitlake.pipelines.engine.spark_internals.jvm import innermost_text
from commitlake.pipelines.errors import StoreError, with_period
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, is_selected
from commitlake.pipelines.lake.names import catalog_names, record_names
from commitlake.pipelines.lake.targets.feed_directory import STATE_DIRECTORY, table_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.reading.query.catalog import expect_database_name
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lock import is_same_directory

# The name of each table's source, by the table's location: a topic, or a database, perhaps a schema, and a table.
Sources = Mapping[str, Sequence[str]]


def allowed_names(source: Sequence[str], uri: str, listed: Mapping[str, str]) -> list[str]:
    """Return the names that a new entry may have, in order of preference. `listed` has the names in `sql`, by location.

    It gets its name in `sql`. If a foreign entry has that, it gets a suffix, but never the name of another table in `sql`.
    """
    own = listed.get(uri) or next(
        (name for each, name in listed.items() if is_same_directory(each, uri)), None
    )
    others = catalog_names(source) if own is None else catalog_names(source)[-1:]
    return [*filter(None, [own]), *(name for name in others if name not in listed.values())]


def choose_name(
    source: Sequence[str], uri: str, entries: Mapping[str, str | None], allowed: Sequence[str]
) -> str | None:
    """Return the name that a table already has, or else the first of `allowed` that is free, or None.

    `entries` has the location of each name.
    """

    def is_own(location: str | None) -> bool:
        # Some catalogs percent-encode a location, and others do not.
        return location is not None and any(
            is_same_directory(each, uri) for each in (location, unquote(location))
        )

    own = (name for name in (*allowed, *catalog_names(source)) if is_own(entries.get(name)))
    return next(own, None) or next((name for name in allowed if name not in entries), None)


def feed_sources(feed: Target, *, dropped: bool = False) -> dict[str, Sequence[str]]:
    """Return the selected tables of a feed that exist, or those that the database has `dropped` or renamed."""
    directory, patterns = (
        feed.uri.removesuffix(f"/{STATE_DIRECTORY}"),
        feed.definition.tables if feed.definition else (),
    )
    return {
        table_uri(directory, name): name
        for name, entry in FeedState.of(feed).tables.items()
        if entry.is_written and entry.is_dropped == dropped and is_selected(name, patterns)
    }


class LakeCatalog:
    """One database of the session's catalog. It asks the metastore only about tables that are new to this process."""

    def __init__(self, context: JobContext, database: str) -> None:
        expect_database_name(database)
        self._context, self._database = context, database.lower()
        # By location, the tables that are known to have an entry.
        self._names: dict[str, str] = {}
        # The locations of the dropped tables that are known to have none.
        self._unnamed: set[str] = set()

    def register(self, sources: Sources, dropped: Sources | None = None) -> None:
        """Add the entries that are missing, and remove those of `dropped` tables, so that queries of them fail.

        Raises:
            StoreError: If the catalog fails, or other tables have taken both names of one. The rest are then registered.
        """
        missing = sorted(sources.keys() - self._names.keys())
        gone = {uri: source for uri, source in (dropped or {}).items() if uri not in self._unnamed}
        if not missing and not gone:
            return
        listed = record_names(self._context)
        allowed = {uri: allowed_names(sources[uri], uri, listed) for uri in missing}
        try:
            entries = self._entries()
            self._remove(gone, entries, listed)
            for uri in missing:
                if (name := choose_name(sources[uri], uri, entries, allowed[uri])) is not None:
                    self._add(name, uri, sources[uri], entries, allowed[uri])
        except Exception as failure:
            if self._context.is_interruption(failure):
                raise
            raise StoreError(
                f"Tables could not be registered in the database {self._database}: {with_period(innermost_text(failure))} "
                "They are updated nevertheless. Check that the metastore is running.",
                code="CATALOG_FAILED",
            ) from failure
        for uri in (each for each in missing if each not in self._names):
            taken = " and ".join(
                f"{self._database}.{name}" for name in allowed[uri] or catalog_names(sources[uri])
            )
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

    def _remove(self, gone: Sources, entries: dict[str, str | None], listed: Mapping[str, str]) -> None:
        for uri, source in gone.items():
            name = choose_name(source, uri, entries, allowed_names(source, uri, listed))
            if name is not None and name in entries:
                self._context.spark.sql(f"DROP TABLE IF EXISTS `{self._database}`.`{name}`")
                self._context.info(
                    f"{'.'.join(source)}: dropped or renamed, so {self._database}.{name} was removed"
                )
                del entries[name]
            self._names.pop(uri, None)
            self._unnamed.add(uri)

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

    def _add(
        self,
        name: str,
        uri: str,
        source: Sequence[str],
        entries: dict[str, str | None],
        allowed: Sequence[str],
    ) -> None:
        if name not in entries:
            self._context.spark.catalog.createTable(f"`{self._database}`.`{name}`", uri, "delta")
            entries[name], usual = uri, allowed[0]
            self._context.info(f"{'.'.join(source)}: registered as {self._database}.{name}")
            if name != usual:
                self._context.warn(
                    f"{uri} is named {self._database}.{name}, because another table has the name {usual}"
                )
        self._names[uri] = name
        self._unnamed.discard(uri)
