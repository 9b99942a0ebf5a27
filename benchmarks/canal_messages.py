"""Build the Canal messages that several benchmarks send."""

import json
import time
from typing import Any

from pyspark.sql import DataFrame, SparkSession

# The MySQL and the Spark type of each column.
COLUMNS = {
    "id": ("bigint", "bigint"),
    "status": ("varchar(16)", "string"),
    "amount": ("decimal(18,2)", "decimal(18,2)"),
    "placed_at": ("datetime", "timestamp_ntz"),
    "note": ("varchar(64)", "string"),
}
MYSQL_TYPES = {name: mysql for name, (mysql, _) in COLUMNS.items()}
MYSQL_TYPES_SQL = "map({})".format(", ".join(f"'{name}', '{mysql}'" for name, mysql in MYSQL_TYPES.items()))
_ROWS_PER_MESSAGE = 100


def row_change(kind: str, table: str, key: int, status: str) -> dict[str, Any]:
    """Return a flat message that changes one row, without Canal's times and batch id."""
    row = {
        "id": str(key),
        "status": status,
        "amount": "1.50",
        "placed_at": "2026-03-02 10:00:00",
        "note": "x",
    }
    source = {"database": "shop", "table": table, "isDdl": False, "mysqlType": MYSQL_TYPES, "pkNames": ["id"]}
    return source | {"type": kind, "data": [row], "old": [{"status": "new"}] if kind == "UPDATE" else None}


def canal_change(kind: str, table: str, key: int, status: str) -> str:
    """Return the body of a `row_change` that happens now."""
    now_ms = time.time_ns() // 1_000_000
    return json.dumps(row_change(kind, table, key, status) | {"es": now_ms, "ts": now_ms, "id": 1})


def bulk_inserts(spark: SparkSession, topic: str, table: str, rows: int) -> DataFrame:
    """Return messages to put, which insert the keys below `rows`."""
    key = f"string(id * {_ROWS_PER_MESSAGE} + n)"
    row = f"""map('id', {key}, 'status', 'new', 'amount', concat(id % 1000, '.50'),
        'placed_at', '2026-03-02 10:00:00', 'note', md5({key}))"""
    body = f"""to_json(named_struct(
        'data', transform(sequence(0, {_ROWS_PER_MESSAGE - 1}), n -> {row}), 'database', 'shop', 'isDdl', false,
        'mysqlType', {MYSQL_TYPES_SQL}, 'pkNames', array('id'), 'table', '{table}', 'type', 'INSERT'))"""
    messages = spark.range(0, rows // _ROWS_PER_MESSAGE, 1, 2)
    return messages.selectExpr(f"'{topic}' AS topic", f"binary({body}) AS body")
