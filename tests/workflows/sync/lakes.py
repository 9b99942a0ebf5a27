"""Messages for `sync`, and its tables as another engine reads them."""

import json

import duckdb
from deltalake import DeltaTable

HEARTBEAT = json.dumps(
    {
        "schema": {
            "type": "struct",
            "fields": [{"type": "int64", "optional": False, "field": "ts_ms"}],
            "name": "io.debezium.connector.common.Heartbeat",
        },
        "payload": {"ts_ms": 1_700_000_000_000},
    }
)


def query(
    path, select="* EXCLUDE (message, body_error, message_offset, message_date)", order="message_offset"
):
    table = DeltaTable(str(path)).to_pyarrow_dataset()
    return duckdb.from_arrow(table).query("t", f"SELECT {select} FROM t ORDER BY {order}").fetchall()


def canal(kind, row, table="carts"):
    """Return a flat message that changes one row of a table in the database shop."""
    source = {"database": "shop", "table": table, "es": 1_700_000_000_000, "ts": 1_700_000_000_000, "id": 1}
    types = {"mysqlType": {"id": "int", "item": "varchar(40)"}, "sqlType": {"id": 4, "item": 12}}
    change = {"type": kind, "data": [row], "old": None, "pkNames": ["id"], "isDdl": False, "sql": ""}
    return json.dumps(source | types | change)


def creation(table="carts"):
    """Return the fields that make a message of `canal` the statement that creates its table."""
    sql = f"CREATE TABLE {table} (id int PRIMARY KEY, item varchar(40))"
    return {"type": "CREATE", "isDdl": True, "sql": sql, "data": None, "mysqlType": None, "pkNames": None}


def canal_create(table="carts"):
    return json.dumps(json.loads(canal("CREATE", None, table)) | creation(table))
