"""Find a store's tables, and name them as a catalog would. A table is opened only if its name collides."""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.lake.catalog import catalog_names, directory_names, in_naming_order
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.table_status import listed_tables
from commitlake.pipelines.lake.targets.feed_directory import open_feed, state_uri, table_uri
from commitlake.pipelines.lake.targets.registry import Registration, own_registrations
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.reading.query.lake_references import DATABASE
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class OpenFeed:
    """The target that holds a feed's state, and that state."""

    target: Target
    state: FeedState


@dataclass(frozen=True)
class FoundTable:
    """A table that may not have been opened yet.

    Attributes:
        source: What it is named after: its topic, its table in the source database, or its directory.
        registration: Its own, or its feed's.
        is_custom: Whether the user chose its directory. `--database` does not register such a table.
    """

    uri: str
    source: tuple[str, ...]
    registration: Registration
    feed: OpenFeed | None = None
    is_custom: bool = False


def named_tables(snapshot: Snapshot) -> dict[str, FoundTable]:
    """Return the registered tables by their names, such as `lake.shop_orders`, in alphabetical order."""
    spark = snapshot.store.spark
    found = {table.uri: table for each in own_registrations(snapshot) for table in _tables_of(spark, each)}
    named: dict[str, FoundTable] = {}
    for is_custom in (False, True):
        sources = {uri: table.source for uri, table in found.items() if table.is_custom == is_custom}
        for uri in in_naming_order(spark, sources):
            names = catalog_names(sources[uri])
            # A catalog has no name for the third table of one source.
            last_resort = f"{names[0]}_{hashlib.sha256(uri.encode()).hexdigest()[:8]}"
            named[next((name for name in names if name not in named), last_resort)] = found[uri]
    return {f"{DATABASE}.{name}": named[name] for name in sorted(named)}


def _tables_of(spark: SparkSession, registration: Registration) -> Iterator[FoundTable]:
    uri = registration.uri
    if (feed := _open_feed(spark, uri)) is not None:
        assert feed.target.definition is not None
        for name in listed_tables(feed.state, feed.target.definition):
            yield FoundTable(table_uri(uri, name), name, registration, feed)
        return
    table, directory = FoundTable(uri, (registration.topic,), registration), uri.rpartition("/")[2]
    is_synced = directory in directory_names(registration.topic)
    yield table if is_synced else replace(table, source=(directory,), is_custom=True)


def _open_feed(spark: SparkSession, uri: str) -> OpenFeed | None:
    """A feed that cannot be read counts as one table, so that it hides no others. Opening that table gives the error."""
    with suppress(Exception):
        enable_s3(spark, uri)
        path, files = hadoop_path(spark, state_uri(uri))
        if files.exists(path) and (target := open_feed(spark, uri)) is not None:
            return OpenFeed(target, FeedState.of(target))
    return None
