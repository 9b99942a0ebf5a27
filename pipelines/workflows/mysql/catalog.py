"""List and describe a database's tables."""

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, innermost_text
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.workflows.mysql.source import MysqlSource

OF_TABLE = "WHERE table_schema = ? AND table_name = ?"
# By default, they are up to a day old.
_FRESH_STATISTICS = "/*!80003 SET information_schema_stats_expiry = 0 */"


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
    connection.rows(_FRESH_STATISTICS)
    rows = connection.rows(
        "SELECT table_schema AS s, table_name AS t, UNIX_TIMESTAMP(update_time) AS u FROM information_schema.tables "
        "WHERE table_schema = ? AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')",
        source.database,
    )
    return {(str(row["s"]), str(row["t"])): int(row["u"] or 0) * 1000 for row in rows}


def dated_changes(connection: JdbcConnection, database: str) -> dict[TableName, int]:
    """Return the second of each table's last commit in epoch milliseconds, or 0 if the server does not show it reliably.

    Only InnoDB in MySQL 8 and later notes the commit; other servers note the start of the transaction. Statements on
    partitions leave the time as it is, and a table keeps its time when it is renamed.
    """
    connection.rows(_FRESH_STATISTICS)
    rows = connection.rows(
        "SELECT table_schema AS s, table_name AS t /*!80003 , IF(engine = 'InnoDB' AND create_options NOT LIKE "
        "'%partitioned%', UNIX_TIMESTAMP(GREATEST(update_time, create_time)), 0) AS u */ "
        "FROM information_schema.tables WHERE table_schema = ?",
        database,
    )
    return {(str(row["s"]), str(row["t"])): int(row.get("u") or 0) * 1000 for row in rows}


def is_listed(connection: JdbcConnection, name: TableName) -> bool:
    """Return whether MySQL shows a table with exactly this name. Its own lookup may ignore the case."""
    rows = connection.rows(
        f"SELECT table_schema AS s, table_name AS t FROM information_schema.tables {OF_TABLE}", *name
    )
    return any((row["s"], row["t"]) == name for row in rows)


def is_hidden(connection: JdbcConnection, name: TableName) -> bool:
    """Return whether the account's privileges may hide a table or some of its columns."""
    try:
        connection.rows(f"SELECT * FROM {quoted(*name)} LIMIT 0")
    except Py4JJavaError as failure:
        return "doesn't exist" not in innermost_text(failure)
    return False


def describe(connection: JdbcConnection, name: TableName) -> LoadedTable | None:
    """Return a table's columns and key, or None if it does not exist. The key is the first of `unique_keys`, if any."""
    columns = connection.rows(
        f"SELECT column_name AS n, column_type AS t FROM information_schema.columns {OF_TABLE} ORDER BY ordinal_position",
        *name,
    )
    types = {str(row["n"]): str(row["t"]) for row in columns}
    key = next((each for each in unique_keys(connection, name) if {*each} <= types.keys()), ())
    return LoadedTable(name[0], name[1], types, key) if columns else None


def unique_keys(connection: JdbcConnection, name: TableName) -> list[tuple[str, ...]]:
    """Return the columns of the primary key, and then of each unique index that has only NOT NULL columns."""
    indexes: dict[str, list[dict[str, str | None]]] = {}
    for row in connection.rows(
        f"SELECT index_name AS i, column_name AS n, nullable FROM information_schema.statistics {OF_TABLE} "
        "AND non_unique = 0 ORDER BY index_name != 'PRIMARY', index_name, seq_in_index",
        *name,
    ):
        indexes.setdefault(str(row["i"]), []).append(row)
    # A part that is an expression has no column.
    usable = (
        parts for parts in indexes.values() if all(each["n"] and not each["nullable"] for each in parts)
    )
    return [tuple(str(each["n"]) for each in parts) for parts in usable]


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
