"""The step that names the lake's tables in the catalog."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import SparkSession

from commitlake.pipelines.lake.catalog import LakeCatalog, Sources, feed_sources
from commitlake.pipelines.lake.targets.feed_directory import open_feed


@dataclass(frozen=True)
class LakeContents:
    """The lake's contents when the step started.

    Attributes:
        tables: The topics' tables that exist.
        feeds: The locations of the feeds. The first refresh of one may still be running.
        retired: The locations of the tables that were deleted when their topics became feeds.
    """

    tables: Sources
    feeds: Sequence[str]
    retired: frozenset[str]


def update_catalog(spark: SparkSession, catalog: LakeCatalog, contents: LakeContents) -> None:
    """Add the entries of new tables, and drop those of retired and dropped ones."""
    sources, dropped = dict(contents.tables), dict[str, Sequence[str]]()
    for uri in contents.feeds:
        if feed := open_feed(spark, uri):
            sources |= feed_sources(feed)
            dropped |= feed_sources(feed, dropped=True)
    for uri in contents.retired - sources.keys():
        catalog.unregister(uri)
    catalog.register(sources, dropped)
