"""Divide a MySQL table into ranges of its key."""

from collections.abc import Iterator, Sequence
from itertools import takewhile

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.workflows.mysql.catalog import OF_TABLE, quoted

# The limits of one range. Each is one short query, so a load holds back neither ALTER TABLE nor InnoDB's purge for long.
RANGE_ROWS, RANGE_BYTES = 250_000, 64 * 1024**2
ALL_KEYS = "TRUE"
# MySQL's SQL that writes a key's value as a literal. Other types do not compare as they sort.
_LITERALS = {
    **dict.fromkeys(("integer", "decimal"), "CAST({0} AS CHAR)"),
    **dict.fromkeys(("date", "datetime", "instant"), "QUOTE(CAST({0} AS CHAR))"),
    # In its own character set, because a conversion can lose characters.
    "text": "CONCAT('_', CHARSET({0}), ' X', QUOTE(HEX({0})))",
    "binary": "CONCAT('X', QUOTE(HEX({0})))",
}


def estimate(connection: JdbcConnection, name: TableName) -> tuple[int, int]:
    """Return the table's number of rows according to MySQL's statistics, and the number per range."""
    sql = f"SELECT table_rows AS n, avg_row_length AS size FROM information_schema.tables {OF_TABLE}"
    found = next(iter(connection.rows(sql, *name)), {})
    row_bytes = max(1, int(found.get("size") or 0))
    return int(found.get("n") or 0), max(1, min(RANGE_ROWS, RANGE_BYTES // row_bytes))


def key_ranges(connection: JdbcConnection, table: LoadedTable, rows: int) -> Iterator[str]:
    """Yield conditions that divide all possible keys among them, with about `rows` rows each. It reads as it goes."""
    families = [parse_type(table.columns[name]).family for name in table.key]
    usable = list(takewhile(lambda each: each in _LITERALS, families))
    columns = list(map(quoted, table.key[: len(usable)]))
    texts = (
        f"{_LITERALS[family].format(column)} AS k{n}"
        for n, (column, family) in enumerate(zip(columns, usable, strict=True))
    )
    # The outer query converts only the one row.
    select = f"SELECT {', '.join(texts)} FROM (SELECT {', '.join(columns)} FROM {quoted(table.database, table.table)}"
    remaining = ALL_KEYS
    while columns and (
        found := connection.rows(
            f"{select} WHERE {remaining} ORDER BY {', '.join(columns)} LIMIT {rows - 1}, 1) AS t"
        )
    ):
        later = after(columns, [*map(str, found[0].values())])
        yield f"{remaining} AND NOT {later}"
        remaining = later
    yield remaining


def count_rows(connection: JdbcConnection, table: LoadedTable, ranges: Sequence[str]) -> int:
    """Count the rows in some ranges, with one short query for each."""
    select = f"SELECT COUNT(*) AS n FROM {quoted(table.database, table.table)} WHERE "
    return sum(int(connection.rows(select + each)[0]["n"] or 0) for each in ranges)


def after(columns: Sequence[str], literals: Sequence[str]) -> str:
    """Return the condition for the keys after one. MySQL uses no index to compare two rows.

    >>> after(["a", "b"], ["1", "2"])
    '(a > 1 OR a = 1 AND (b > 2))'
    """
    rest = (
        f" OR {columns[0]} = {literals[0]} AND {after(columns[1:], literals[1:])}" if len(columns) > 1 else ""
    )
    return f"({columns[0]} > {literals[0]}{rest})"
