"""Ask the server about everything that can keep Canal's messages from showing a database's rows."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.workflows.mysql.catalog import quoted
from commitlake.pipelines.workflows.mysql.visibility import optional_rows

_VARIABLES = (
    "'log_bin', 'binlog_format', 'binlog_row_image', 'binlog_row_value_options', 'lower_case_table_names'"
)
# Canal reads these as UTF-8, unless it is set to another character set for all columns. ENUM and SET travel as numbers.
_IS_LEGACY_TEXT = (
    "data_type NOT IN ('enum', 'set') "
    "AND character_set_name NOT IN ('utf8', 'utf8mb3', 'utf8mb4', 'ascii', 'binary')"
)
_IS_LARGE = "data_type LIKE '%blob' OR data_type LIKE '%text' OR data_type IN ('json', 'geometry')"
_CASCADE = re.compile(
    r"^ *CONSTRAINT `(.+?)` FOREIGN KEY .* ON (?:DELETE|UPDATE) (?:CASCADE|SET NULL)", re.MULTILINE
)


@dataclass
class TableRisks:
    """The parts of a table that Canal may not show.

    Attributes:
        charsets: By column, its character set if that is not UTF-8.
        packed: The columns of MariaDB's types UUID, INET4 and INET6, whose bytes Canal decodes as text.
        has_large_columns: Whether it has a column that `binlog_row_image=NOBLOB` leaves out.
        cascades: The foreign keys by which MySQL changes its rows without logging them.
    """

    charsets: dict[str, str] = field(default_factory=dict)
    packed: list[str] = field(default_factory=list)
    has_json: bool = False
    has_large_columns: bool = False
    cascades: list[str] = field(default_factory=list)
    has_primary_key: bool = False


@dataclass(frozen=True)
class ServerRisks:
    """A server's global settings, and the risks of each table of one database.

    Attributes:
        is_case_sensitive: Whether table names that differ only in case name different tables.
        folds_names: Whether it stores the names of tables and databases in lower case, however a statement spells them.
    """

    tables: Mapping[TableName, TableRisks]
    binlog_format: str = "ROW"
    row_image: str = "FULL"
    has_partial_json: bool = False
    is_case_sensitive: bool = False
    folds_names: bool = False


def read_risks(connection: JdbcConnection, database: str, names: Sequence[TableName]) -> ServerRisks:
    """Describe the server and these tables of a database."""
    tables = {name[1]: TableRisks() for name in names}
    # Grouped by the server, because each value that the driver fetches is a call to the JVM. No name contains a NUL.
    for row in connection.rows(
        f"""SELECT MIN(table_name) AS t, MAX(data_type = 'json') AS has_json, MAX({_IS_LARGE}) AS has_large,
            GROUP_CONCAT(IF({_IS_LEGACY_TEXT}, CONCAT(character_set_name, ' ', column_name), NULL) SEPARATOR 0x00) AS legacy,
            GROUP_CONCAT(IF(data_type IN ('uuid', 'inet4', 'inet6'), column_name, NULL) SEPARATOR 0x00) AS packed
        FROM information_schema.columns WHERE table_schema = ? GROUP BY CAST(table_name AS BINARY)""",
        database,
    ):
        if (table := tables.get(str(row["t"]))) is not None:
            table.charsets = {
                name: charset for charset, name in (each.split(" ", 1) for each in _items(row["legacy"]))
            }
            table.packed = _items(row["packed"])
            table.has_json, table.has_large_columns = row["has_json"] == "1", row["has_large"] == "1"
    for row in connection.rows(
        "SELECT table_name AS t FROM information_schema.statistics WHERE table_schema = ? AND index_name = 'PRIMARY' "
        "AND seq_in_index = 1",
        database,
    ):
        tables.get(str(row["t"]), TableRisks()).has_primary_key = True
    for child, constraint in sorted(_cascades(connection, database)):
        tables.get(child, TableRisks()).cascades.append(constraint)
    found = connection.rows(f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({_VARIABLES})")
    settings = {str(row["variable_name"]): row["value"] or "" for row in found}
    # A server without a binlog is a replica, whose settings are not those of the server that Canal reads.
    of_binlog = settings if settings["log_bin"] == "ON" else {}
    return ServerRisks(
        {name: tables[name[1]] for name in names},
        of_binlog.get("binlog_format", "ROW"),
        of_binlog.get("binlog_row_image", "FULL"),
        "PARTIAL_JSON" in of_binlog.get("binlog_row_value_options", ""),
        settings["lower_case_table_names"] == "0",
        settings["lower_case_table_names"] == "1",
    )


def _cascades(connection: JdbcConnection, database: str) -> Iterator[tuple[str, str]]:
    """Yield the table and name of each foreign key that changes rows."""
    rules = connection.rows(
        "SELECT table_name AS t, constraint_name AS n, CONCAT(delete_rule, update_rule) AS rules "
        "FROM information_schema.referential_constraints WHERE constraint_schema = ?",
        database,
    )
    yield from (
        (str(row["t"]), str(row["n"])) for row in rules if re.search("CASCADE|SET NULL", str(row["rules"]))
    )
    # MariaDB hides those rules from an account that has only SELECT.
    children = connection.rows(
        "SELECT DISTINCT table_name AS t FROM information_schema.key_column_usage WHERE table_schema = ? "
        "AND referenced_table_name IS NOT NULL",
        database,
    )
    for name in {str(row["t"]) for row in children} - {row["t"] for row in rules}:
        for row in optional_rows(connection.rows, f"SHOW CREATE TABLE {quoted(database, name)}") or ():
            yield from ((name, each) for each in _CASCADE.findall(str(row["create table"])))


def _items(joined: str | None) -> list[str]:
    return sorted(joined.split("\0")) if joined else []
