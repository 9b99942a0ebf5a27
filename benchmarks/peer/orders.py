"""The rows that both sides receive, their Canal messages, and the checksum of a table of them."""

import hashlib
import json
import zlib
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

COLUMNS = {
    "id": "bigint",
    "buyer": "varchar(32)",
    "status": "varchar(16)",
    "amount": "decimal(18,2)",
    "placed_at": "datetime",
    "note": "varchar(100)",
}
_SQL_TYPES = dict(zip(COLUMNS, (-5, 12, 12, 3, 93, 12), strict=True))
_FIRST_TIME = datetime(2026, 3, 2)


class Checksum(NamedTuple):
    """The number of rows, and the sum of their CRCs, which does not depend on their order."""

    rows: int
    total: int


def order(key: int, status: str) -> tuple[Any, ...]:
    """Return the values of COLUMNS. All but the status depend only on the key."""
    noise = hashlib.blake2b(str(key).encode(), digest_size=48).digest()
    buyer, amount = int.from_bytes(noise[40:44]) % 10**6, int.from_bytes(noise[44:]) % 10**5 / 100
    return key, f"buyer-{buyer}", status, amount, str(_FIRST_TIME + timedelta(seconds=key)), noise[:40].hex()


def canal_message(number: int, kind: str, table: str, keys: Iterable[int], status: str, old: str = "") -> str:
    """Return a flat message with all of Canal's fields. A batch has 100 messages."""
    time_ms = 1_772_400_000_000 + number // 10
    message = {
        "data": [dict(zip(COLUMNS, map(str, order(key, status)), strict=True)) for key in keys],
        "database": "shop",
        "es": time_ms,
        "gtid": "",
        "id": 1 + number // 100,
        "isDdl": False,
        "mysqlType": COLUMNS,
        "old": [{"status": old}] if old else None,
        "pkNames": ["id"],
        "sql": "",
        "sqlType": _SQL_TYPES,
        "table": table,
        "ts": time_ms,
        "type": kind,
    }
    return json.dumps(message, separators=(",", ":"))


def checksum(rows: Iterable[Sequence[Any]]) -> Checksum:
    """Sum up rows that consist of their table's name and the values of COLUMNS."""
    number = total = 0
    for table, key, buyer, status, amount, placed_at, note in rows:
        time = datetime.fromisoformat(str(placed_at))
        text = f"{table} {key} {buyer} {status} {float(amount):.2f} {time} {note}"
        number, total = number + 1, total + zlib.crc32(text.encode())
    return Checksum(number, total)
