"""Find a store's tables, and give each a name that it keeps for as long as it is registered.

A job that adds or removes tables records the names before and afterwards. Tables without a record, such as those of an
earlier release, get the first free name. Readers derive it by the same rule, so recording it changes nothing.
"""

import hashlib
import math
import os
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, path_on_disk
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.table_status import listed_tables
from commitlake.pipelines.lake.targets.feed_directory import open_feed, open_registered, state_uri, table_uri
from commitlake.pipelines.lake.targets.locations import resolve
from commitlake.pipelines.lake.targets.registry import (
    Registration,
    all_registrations,
    masters_targets,
    own_names,
    own_registrations,
    plan_unregister,
    recorded_names,
    with_free_names,
    write_names,
)
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.reading.query.lake_references import DATABASE
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Hive allows 128, and the suffix takes 9.
_MAX_CHARACTERS = 119
# File systems allow 255 bytes, and a dead-letter topic's name can be that long.
_MAX_DIRECTORY_CHARACTERS = 200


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


def named_tables(snapshot: Snapshot) -> dict[str, FoundTable]:
    """Return the registered tables by their names, such as `lake.shop_orders`, in alphabetical order."""
    spark = snapshot.store.spark
    found = _find(spark, own_registrations(snapshot))
    names = _with_new_names(spark, own_names(snapshot), found)
    return {f"{DATABASE}.{names[each.uri]}": each for each in sorted(found, key=lambda each: names[each.uri])}


def record_names(context: JobContext, changed: str | None = None, take_over: bool = False) -> dict[str, str]:
    """Record the names that have no record yet, and return all names by location. It commits only if there is a change.

    Args:
        changed: A target to open even if it is known as a single table, because it may have become a feed.
        take_over: Also name the targets that the store may take over, so that the order of takeovers does not matter.
    """
    spark = context.spark

    def attempt() -> tuple[dict[str, str], list[FoundTable]]:
        snapshot = context.store.snapshot()
        known, recorded = own_names(snapshot), recorded_names(snapshot)
        unknown = [
            each for each in own_registrations(snapshot) if each.uri not in known or each.uri == changed
        ]
        found = _find(spark, unknown)
        feeds = {each.registration.uri for each in found if each.feed is not None}
        names = _with_new_names(spark, {uri: name for uri, name in known.items() if uri not in feeds}, found)
        others = {uri: name for uri, name in recorded.items() if uri not in known}
        if take_over:
            others = _with_new_names(spark, others, _find(spark, _awaiting_take_over(snapshot)))
        write_names(context.store, snapshot, with_free_names(names, others))
        return names, [each for each in found if each.uri not in known]

    names, added = retry_conflicts(attempt)
    for table in added:
        if names[table.uri] != (usual := catalog_names(table.source)[0]):
            context.warn(
                f"{table.uri} is named {DATABASE}.{names[table.uri]}, because another table has had the name {usual}"
            )
    return names


@contextmanager
def keeping_names(context: JobContext, to: str, take_over: bool = False) -> Iterator[None]:
    """Record the names around the refresh of a feed, which may add tables and leave out others."""
    record_names(context, take_over=take_over)
    yield
    record_names(context, changed=resolve(context.store.snapshot(), to, use_catalog=False).uri)


def unregister_target(context: JobContext, uri: str) -> None:
    """Remove a target from the registry. This frees its names for new tables, and renames no existing one."""
    record_names(context)
    context.commit(lambda snapshot: plan_unregister(snapshot, uri))


def _with_new_names(
    spark: SparkSession, known: Mapping[str, str], found: Iterable[FoundTable]
) -> dict[str, str]:
    """Add a free name for each table that has none. Both mappings are by location."""
    names, taken = dict(known), set(known.values())
    for table in _in_naming_order(spark, [each for each in found if each.uri not in known]):
        wanted = catalog_names(table.source)
        # For the third table of one source.
        last_resort = f"{wanted[0]}_{hashlib.sha256(table.uri.encode()).hexdigest()[:8]}"
        names[table.uri] = next((name for name in wanted if name not in taken), last_resort)
        taken.add(names[table.uri])
    return names


def _in_naming_order(spark: SparkSession, tables: Sequence[FoundTable]) -> list[FoundTable]:
    """Sort tables that have no record as release 0.6.0 did. It opens only those that want the same name."""
    wanted = Counter((each.is_custom, catalog_names(each.source)[0]) for each in tables)

    def arrival(table: FoundTable) -> float:
        if wanted[table.is_custom, catalog_names(table.source)[0]] == 1:
            return 0
        if table.uri.endswith(
            directory_names(table.source[0])[1]
        ):  # another topic had taken the usual directory
            return math.inf
        version = Target(spark, table.uri).version
        return version.metadata.get("createdTime", 0) if version.exists else math.inf

    return sorted(tables, key=lambda each: (each.is_custom, arrival(each), each.uri))


def _awaiting_take_over(snapshot: Snapshot) -> Iterator[Registration]:
    """Yield the targets that the store has inherited or that its master knew, except those that cannot be read."""
    registered, own = all_registrations(snapshot), own_registrations(snapshot)
    yield from (each for each in registered.values() if each not in own)
    for uri in sorted({*masters_targets(snapshot)} - registered.keys()):
        with suppress(Exception):
            target = open_registered(snapshot.store.spark, uri)
            if target.topic is not None:
                yield Registration(uri, target.topic, None, target.owner or "")


def _find(spark: SparkSession, registrations: Iterable[Registration]) -> list[FoundTable]:
    return [table for each in registrations for table in _tables_of(spark, each)]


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
        if _exists(spark, state_uri(uri)) and (target := open_feed(spark, uri)) is not None:
            return OpenFeed(target, FeedState.of(target))
    return None


def _exists(spark: SparkSession, uri: str) -> bool:
    """On a local disk this bypasses the JVM, because each listing asks once per table."""
    if (local := path_on_disk(spark, uri)) is not None:
        return os.path.exists(local)
    path, files = hadoop_path(spark, uri)
    return bool(files.exists(path))
