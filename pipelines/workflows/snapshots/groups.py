"""Divide the tables to load into groups, because a load of one row takes nearly as long as one of thousands."""

from collections.abc import Mapping

from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.workflows.mysql.catalog import quoted
from commitlake.pipelines.workflows.mysql.ranges import estimate

# This limits the size of a group's query plan.
MAX_TABLES = 100


def share_of_range(connection: JdbcConnection, name: TableName) -> float | None:
    """Return the part of one key range that a table fills, or None unless it is small."""
    per_range = estimate(connection, name)[1]
    limit = min(SMALL_ROWS, per_range)
    # The number of rows in the statistics can be far too low.
    sql = f"SELECT COUNT(*) AS n FROM (SELECT 1 FROM {quoted(*name)} LIMIT {limit}) AS t"
    rows = int(connection.rows(sql)[0]["n"] or 0)
    return rows / per_range if rows < limit else None


def grouped(shares: Mapping[TableName, float | None]) -> list[list[TableName]]:
    """Put small tables together while they fit one range. They come first, so that they need not wait for large ones.

    >>> grouped({("a",): 0.5, ("b",): None, ("c",): 0.4, ("d",): 0.2})
    [[('a',), ('c',)], [('d',)], [('b',)]]
    """
    groups, room = list[list[TableName]](), 0.0
    for name, share in shares.items():
        if share is None:
            continue
        if not groups or share > room or len(groups[-1]) == MAX_TABLES:
            groups.append([])
            room = 1.0
        groups[-1].append(name)
        room -= share
    return groups + [[name] for name, share in shares.items() if share is None]
