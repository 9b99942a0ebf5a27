"""Recognize the messages of change feeds."""

import json
from typing import Literal

_DEBEZIUM_MARKERS = (
    "io.debezium.connector.common.Heartbeat",
    "io.debezium.connector.common.TransactionMetadataValue",
)


def recognize(body: bytes | str) -> Literal["canal", "debezium"] | None:
    """Return the format of a message that a change feed can apply or ignore, such as a heartbeat. None for any other.

    >>> recognize('{"database": "shop", "table": "t", "type": "ERASE", "isDdl": true, "sql": "DROP TABLE t"}')
    'canal'
    >>> recognize('{"op": "c", "after": {"id": 1}, "source": {"db": "shop", "table": "t"}}'), recognize(b"\\xff")
    (None, None)
    """
    try:
        message = json.loads(body)
    except (ValueError, RecursionError):
        return None
    match message:
        case {"database": str(), "type": str(), "isDdl": True, "sql": str()}:
            return "canal"
        case {"database": str(), "table": str(), "isDdl": False, "data": list(), "mysqlType": dict()}:
            return "canal"
        case {"isDdl": False, "type": "QUERY" | "GTID" | "XACOMMIT" | "XAROLLBACK" | "MHEARTBEAT"}:
            return "canal"
        case {"schema": {"name": str(name)}, "payload": dict()} if name in _DEBEZIUM_MARKERS:
            return "debezium"
        case {"schema": {"fields": list()}, "payload": {"source": {"table": str()}, "op": str()}}:
            return "debezium"
        case {"schema": {"fields": list()}, "payload": {"source": dict(), "ddl": str()}}:
            return "debezium"
    return None
