"""Find the targets in the directory of a change feed.

One of them, `_feed`, has no rows: it holds the feed's definition, its position and the list of its tables. Cleanup,
erasure and the registry need only the names in that list. `lake/feeds` reads and writes the rest of it.
"""

import hashlib
import re
from collections.abc import Sequence

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.lake.targets import stored_json
from commitlake.pipelines.lake.targets.target import APP_PREFIX, Target
from commitlake.pipelines.storage.store.s3 import enable_s3

# The database, the schema if the source has those, and the table.
TableName = tuple[str, ...]

STATE_DIRECTORY = "_feed"
FEED_PROPERTY = "commitlake.feed"
# In a table, the Delta version that its last round started from, plus one.
BASE_VERSION = f"{APP_PREFIX}base_version"

_ESCAPED = re.compile(r"[^\w$-]|^_(?=feed$|delta_log$)")
_MAX_DIRECTORY_BYTES = 200


def state_uri(feed_uri: str) -> str:
    return f"{feed_uri}/{STATE_DIRECTORY}"


def open_feed(spark: SparkSession, uri: str) -> Target | None:
    """Return the target that holds the state of the feed in a directory, or None if there is no feed."""
    target = Target(spark, state_uri(uri))
    return target if target.definition is not None and target.definition.changes else None


def open_registered(spark: SparkSession, uri: str, version: DeltaSnapshot | None = None) -> Target:
    """Return the target that has the definition, owner and position for a row of the registry."""
    target = Target(spark, uri, version)
    return target if target.definition is not None else open_feed(spark, uri) or target


def open_for_status(spark: SparkSession, uri: str) -> Target:
    """Like `open_registered`, for frequent readers: it does not list the Delta log of a table that has not changed."""
    enable_s3(spark, uri)
    return open_registered(spark, uri, TableLog(spark, uri).newest())


def is_feed(target: Target) -> bool:
    """Return whether a target is the state of a feed, rather than a table."""
    return target.version.exists and target.version.table_property(FEED_PROPERTY) is not None


def table_uris(registered: Target) -> list[str]:
    """Return the locations of the rows: a feed's tables, which may not exist yet, or else the target itself."""
    if not is_feed(registered):
        return [registered.uri]
    stored = stored_json.load(registered.version.table_property(FEED_PROPERTY) or "", registered.uri)
    directory = registered.uri.removesuffix(f"/{STATE_DIRECTORY}")
    return [table_uri(directory, name) for name, _ in stored["tables"]]


def table_uri(feed_uri: str, name: Sequence[str]) -> str:
    """Return a table's location. Different names get different directories, all of them inside the feed's.

    >>> table_uri("lake", ("shop", "订单_2")), table_uri("lake", ("..", "a/b c")), table_uri("lake", ("_feed", "~"))
    ('lake/shop/订单_2', 'lake/~2E~2E/a~2Fb~20c', 'lake/~5Ffeed/~7E')
    """
    return "/".join([feed_uri, *map(_directory, name)])


def _directory(part: str) -> str:
    name = _ESCAPED.sub(lambda found: "".join(f"~{byte:02X}" for byte in found[0].encode()), part)
    if 0 < len(name.encode()) <= _MAX_DIRECTORY_BYTES:
        return name
    return f"{name[:32]}~~{hashlib.sha256(name.encode()).hexdigest()[:32]}"
