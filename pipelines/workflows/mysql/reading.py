"""Read ranges of a MySQL table, with each value as the text that Canal would send."""

from collections.abc import Sequence
from functools import reduce

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.workflows.mysql.catalog import quoted
from commitlake.pipelines.workflows.mysql.source import DRIVER, OVERSIZED_JSON, SESSION, MysqlSource

# Without this, the driver would hold a whole range in memory.
_FETCH_ROWS = 1000
_AS_TEXT = {
    **dict.fromkeys(("enum", "bits", "boolean"), "CAST(CAST({} + 0 AS UNSIGNED) AS CHAR)"),
    "set": "CAST({} | 0 AS CHAR)",  # a sum would be a double, which has only 53 bits
    "decimal": "CAST({} + 0 AS CHAR)",  # without ZEROFILL's padding
    # MySQL prints only six digits of a FLOAT. A cast would round to 22 characters, and a sum would lose the sign of -0.
    "float": "{} * 1e0",
    "instant": "CONCAT({}, 'Z')",
    **dict.fromkeys(("date", "datetime", "time", "json"), "CAST({} AS CHAR)"),
    "other": "CONCAT(CAST({} AS CHAR))",  # such as MariaDB's UUID and INET6
}


def read_texts(
    spark: SparkSession, source: MysqlSource, table: LoadedTable, ranges: Sequence[str]
) -> DataFrame:
    """Return a string column for each of the table's columns, with one partition and connection per range.

    The query fails at a value that MySQL has not sent in full. Evaluate it inside `query_errors`.

    Args:
        source: The source that `connected` yielded.
        ranges: Conditions in MySQL's SQL, such as those of `key_ranges`.
    """
    kinds = [parse_type(each) for each in table.columns.values()]
    texts = (
        f"{_as_text(kind).format(quoted(name))} AS c{n}"
        for n, (name, kind) in enumerate(zip(table.columns, kinds, strict=True))
    )
    schema = ", ".join(
        f"c{n} {'binary' if kind.family == 'binary' else 'string'}" for n, kind in enumerate(kinds)
    )
    options = {"driver": DRIVER, "sessionInitStatement": SESSION, "fetchsize": str(_FETCH_ROWS)}
    options |= {"url": source.url, "customSchema": schema, "pushDownPredicate": "false"}
    select = f"SELECT {', '.join(texts)} FROM {quoted(table.database, table.table)} WHERE "
    parts = [
        spark.read.format("jdbc").options(**source.properties, **options, query=select + each).load()
        for each in ranges
    ]
    rows = reduce(DataFrame.union, parts)
    values = (
        _received(F.col(f"c{n}"), kind, f"{table.table}.{name}").alias(name)
        for n, (name, kind) in enumerate(zip(table.columns, kinds, strict=True))
    )
    return rows.select(*values)


def _received(value: Column, kind: ColumnType, label: str) -> Column:
    if kind.family == "binary":  # Canal writes one character per byte
        return F.decode(value, "ISO-8859-1")
    if kind.family == "json":  # no document is empty, and Spark does not see the warning that comes with it
        return F.when(value == "", F.raise_error(F.lit(OVERSIZED_JSON.format(label)))).otherwise(value)
    return value


def _as_text(kind: ColumnType) -> str:
    """Return a template of MySQL's SQL for a value. Spark would pad a CHAR with spaces."""
    return "CONCAT({})" if (kind.family, kind.scale) == ("text", 0) else _AS_TEXT.get(kind.family, "{}")
