"""The changes of the model's databases as messages of Canal and Debezium.

A change's number gives its time and position. Neighbours share a second or a batch, as they do in a real feed.
"""

import base64
import json

from tests.combined.rows import columns_of
from tests.model.feed import ACCOUNTS, DATABASE, DEFAULT_EXTRA, RowChange, Statement

TYPES = {"id": "int", "buyer": "varchar(20)", "secret": "varchar(20)", "amount": "decimal(4,0)"}
# 2020-01-01 00:00 UTC, which is before the first step.
FIRST_CHANGE_MS, CHANGE_INTERVAL_MS, SEND_DELAY_MS = 1_577_836_800_000, 400, 150
CANAL_BATCH, BINLOG_FILE_CHANGES, BINLOG_EVENT_BYTES = 2, 40, 500
CONNECTOR = "shop-server"
_DECIMAL = {
    "type": "bytes",
    "name": "org.apache.kafka.connect.data.Decimal",
    "parameters": {"scale": "0", "connect.decimal.precision": "4"},
}


def _time_ms(number: int) -> int:
    return FIRST_CHANGE_MS + number * CHANGE_INTERVAL_MS


def _binlog_time_ms(number: int) -> int:
    return _time_ms(number) // 1000 * 1000


def _sql(statement: Statement) -> str:
    if statement.extras:
        added = f"extra{statement.extras - 1} int NOT NULL DEFAULT {DEFAULT_EXTRA}"
        return f"ALTER TABLE {statement.table} ADD COLUMN {added}"
    columns = [*map(" ".join, TYPES.items()), *["PRIMARY KEY (id)"] * (statement.table == ACCOUNTS)]
    return f"CREATE TABLE {statement.table} ({', '.join(columns)})"


def canal_message(changes: tuple[RowChange | Statement, ...]) -> dict[str, object]:
    first, batch = changes[0], changes[0].number // CANAL_BATCH + 1
    message = {
        "database": DATABASE,
        "table": first.table,
        "es": _binlog_time_ms(first.number),
        "id": batch,
        "ts": _time_ms(batch * CANAL_BATCH - 1) + SEND_DELAY_MS,
        "isDdl": isinstance(first, Statement),
    }
    if isinstance(first, Statement):
        return message | {"type": "ALTER" if first.extras else "CREATE", "sql": _sql(first)}

    def image(row: RowChange) -> dict[str, str]:
        return {name: str(value) for name, value in columns_of(row, first.extras).items()}

    kind = "DELETE" if first.is_deletion else "UPDATE" if first.former else "INSERT"
    old = (
        {name: value for name, value in image(each.former).items() if value != image(each)[name]}
        for each in changes
    )
    return message | {
        "type": kind,
        "mysqlType": TYPES | {f"extra{index}": "int" for index in range(first.extras)},
        "pkNames": ["id"] if first.table == ACCOUNTS else None,
        "data": [image(each.former if each.is_deletion else each) for each in changes],
        "old": list(old) if kind == "UPDATE" else None,
    }


def debezium_message(change: RowChange | Statement) -> dict[str, object]:
    """Return a record of the MySQL connector. Its schema leaves out the fields of `source`, which would not fit."""
    number, row = change.position if isinstance(change, RowChange) else (change.number, 0)
    file, event = divmod(number, BINLOG_FILE_CHANGES)
    source = {
        "connector": "mysql",
        "name": CONNECTOR,
        "ts_ms": _binlog_time_ms(number),
        "snapshot": "false",
        "db": DATABASE,
        "table": change.table,
        "server_id": 1,
        "file": f"mysql-bin.{file + 1:06}",
        "pos": 4 + event * BINLOG_EVENT_BYTES,
        "row": row,
    }
    payload = {"source": source, "ts_ms": _time_ms(change.number) + SEND_DELAY_MS}
    if isinstance(change, Statement):
        payload |= {"databaseName": DATABASE, "ddl": _sql(change)}
        fields = [{"type": "string", "optional": True, "field": name} for name in ("databaseName", "ddl")]
        return {"schema": {"type": "struct", "fields": fields}, "payload": payload}

    def image(of: RowChange) -> dict[str, object]:
        return columns_of(of, change.extras) | {"amount": base64.b64encode(of.amount.to_bytes(2)).decode()}

    payload |= {
        "before": change.former and image(change.former),
        "after": None if change.is_deletion else image(change),
        "op": "d" if change.is_deletion else "u" if change.former else "c",
    }
    columns = _debezium_columns(change)
    fields = [{"type": "struct", "fields": columns, "field": name} for name in ("before", "after")]
    return {"schema": {"type": "struct", "fields": fields}, "payload": payload}


def _debezium_columns(change: RowChange) -> list[dict[str, object]]:
    added = {"type": "int32", "optional": False, "default": DEFAULT_EXTRA}
    return [
        {"type": "int32", "optional": change.table != ACCOUNTS, "field": "id"},
        *({"type": "string", "optional": True, "field": name} for name in ("buyer", "secret")),
        _DECIMAL | {"optional": True, "field": "amount"},
        *(added | {"field": f"extra{index}"} for index in range(change.extras)),
    ]


def debezium_key(change: RowChange | Statement) -> str:
    """Return the record key, which is empty for a table without a primary key."""
    if isinstance(change, Statement):
        key = {"databaseName": DATABASE}
    else:
        key = {"id": change.key} if change.table == ACCOUNTS else None
    return json.dumps(key, separators=(",", ":")) if key else ""
