"""Describe a MySQL table, and divide it into ranges of its primary key."""

from collections.abc import Iterator, Sequence
from itertools import takewhile

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.loads import LoadedTable
from commitlake.pipelines.lake.feeds.mysql_types import parse_type
from commitlake.pipelines.lake.targets.feed_state import TableName
from commitlake.pipelines.workflows.snapshots.source import MysqlSource

# The limits of one range. Each is one short query, so a load holds back neither ALTER TABLE nor InnoDB's purge for long.
RANGE_ROWS, RANGE_BYTES = 250_000, 64 * 1024**2
# How to turn the hexadecimal text of a key's value into a literal. Other types do not compare as they sort.
_TEXT = "_utf8mb4 X'{}'"
_LITERALS = dict.fromkeys(("text", "date", "datetime", "instant"), _TEXT) | {"binary": "X'{}'"}
_NUMBERS = ("integer", "decimal")
_OF_TABLE = "WHERE table_schema = ? AND table_name = ?"


def quoted(*names: str) -> str:
    return ".".join(f"`{name.replace('`', '``')}`" for name in names)


def list_tables(connection: JdbcConnection, source: MysqlSource) -> dict[TableName, int]:
    """Return each table's last change in epoch milliseconds, or 0. Raises StoreError if the account sees no database."""
    if not connection.rows(
        "SELECT 1 FROM information_schema.schemata WHERE schema_name = ?", source.database
    ):
        raise StoreError(
            f"MySQL at {source.host} has no database {source.database!r} that {source.options['user']} may read. Check the "
            "name, or grant SELECT on it.",
            code="DATABASE_NOT_FOUND",
        )
    connection.rows(
        "/*!80003 SET information_schema_stats_expiry = 0 */"
    )  # by default, they are up to a day old
    rows = connection.rows(
        "SELECT table_schema AS s, table_name AS t, UNIX_TIMESTAMP(update_time) AS u FROM information_schema.tables "
        "WHERE table_schema = ? AND table_type = 'BASE TABLE'",
        source.database,
    )
    return {(str(row["s"]), str(row["t"])): int(row["u"] or 0) * 1000 for row in rows}


def describe(connection: JdbcConnection, name: TableName) -> LoadedTable | None:
    """Return a table's columns and key, or None if it does not exist."""
    columns = connection.rows(
        f"SELECT column_name AS n, column_type AS t FROM information_schema.columns {_OF_TABLE} ORDER BY ordinal_position",
        *name,
    )
    key = connection.rows(
        f"SELECT column_name AS n FROM information_schema.statistics {_OF_TABLE} AND index_name = 'PRIMARY' "
        "ORDER BY seq_in_index",
        *name,
    )
    types = {str(row["n"]): str(row["t"]) for row in columns}
    return LoadedTable(name[0], name[1], types, tuple(str(row["n"]) for row in key)) if columns else None


def estimate(connection: JdbcConnection, table: LoadedTable) -> tuple[int, int]:
    """Return the table's number of rows according to MySQL's statistics, and the number per range."""
    sql = f"SELECT table_rows AS n, avg_row_length AS size FROM information_schema.tables {_OF_TABLE}"
    found = next(iter(connection.rows(sql, table.database, table.table)), {})
    row_bytes = max(1, int(found.get("size") or 0))
    return int(found.get("n") or 0), max(1, min(RANGE_ROWS, RANGE_BYTES // row_bytes))


def garbled_label_column(connection: JdbcConnection, table: LoadedTable) -> str | None:
    """Name an ENUM or SET that holds a label which MySQL's description lacks. That has `?` for characters such as emoji."""
    for name, kind in table.columns.items():
        if any("?" in label for label in parse_type(kind).labels):
            column = f"CONVERT({quoted(name)} USING utf8mb4)"
            differs = f"HEX({column}) != HEX(CONVERT({column} USING utf8))"
            if connection.rows(
                f"SELECT 1 FROM {quoted(table.database, table.table)} WHERE {differs} LIMIT 1"
            ):
                return name
    return None


def key_ranges(connection: JdbcConnection, table: LoadedTable, rows: int) -> Iterator[str]:
    """Yield conditions that divide all possible keys among them, with about `rows` rows each. It reads as it goes."""
    families = [parse_type(table.columns[name]).family for name in table.key]
    usable = list(takewhile(lambda each: each in (*_LITERALS, *_NUMBERS), families))
    columns = list(map(quoted, table.key[: len(usable)]))
    texts = (
        f"HEX({column if family == 'binary' else f'CAST({column} AS CHAR CHARACTER SET utf8mb4)'}) AS k{n}"
        for n, (column, family) in enumerate(zip(columns, usable, strict=True))
    )
    # The outer query converts only the one row.
    select = f"SELECT {', '.join(texts)} FROM (SELECT {', '.join(columns)} FROM {quoted(table.database, table.table)}"
    remaining = "TRUE"
    while columns and (
        found := connection.rows(
            f"{select} WHERE {remaining} ORDER BY {', '.join(columns)} LIMIT {rows - 1}, 1) AS t"
        )
    ):
        later = after(
            columns,
            [_literal(str(text), family) for text, family in zip(found[0].values(), usable, strict=True)],
        )
        yield f"{remaining} AND NOT {later}"
        remaining = later
    yield remaining


def _literal(hexadecimal: str, family: str) -> str:
    return (
        bytes.fromhex(hexadecimal).decode() if family in _NUMBERS else _LITERALS[family].format(hexadecimal)
    )


def after(columns: Sequence[str], literals: Sequence[str]) -> str:
    """Return the condition for the keys after one. MySQL uses no index to compare two rows.

    >>> after(["a", "b"], ["1", "2"])
    '(a > 1 OR a = 1 AND (b > 2))'
    """
    rest = (
        f" OR {columns[0]} = {literals[0]} AND {after(columns[1:], literals[1:])}" if len(columns) > 1 else ""
    )
    return f"({columns[0]} > {literals[0]}{rest})"
