"""Recognize the messages of change feeds."""

import json
import re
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
    except ValueError, RecursionError:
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


def unsupported_format(body: bytes) -> str | None:
    """If a body is a database's change in a format that feeds cannot read, name the format and what helps."""
    try:
        message = json.loads(body)
    except ValueError, RecursionError:
        # A packet of the type MESSAGES, after an optional magic number and version.
        is_canal = re.match(rb"(\x08\x11)?(\x10\x01)?\x18\x07(\x20.)?\x2a", body, re.DOTALL)
        return (
            "Canal's Protobuf format. For a table per source table, set canal.mq.flatMessage=true"
            if is_canal
            else None
        )
    match message:
        case {"op": str(), "source": {"connector": str()}} | {"ddl": str(), "source": {"connector": str()}}:
            return "Debezium's JSON without schemas. For a table per source table, set the converter's schemas.enable=true"
        case {"database": str(), "table": str(), "type": str(), "ts": int(), "data": dict()}:
            return (
                "Maxwell's format, which lacks the columns' types. For the current rows of a table, use `commitlake "
                "materialize` with --select, --upsert-key and --delete-where"
            )
    return None
