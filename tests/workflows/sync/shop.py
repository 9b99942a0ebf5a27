"""A steady workload for `sync` on a fake cluster: a JSON topic and a Canal feed, and their tables' expected rows."""

import json
import random
import time

import pyarrow as pa
from deltalake import DeltaTable

EVENTS, ORDERS = "Events", "canal/shop/orders"
_ROWS_PER_MESSAGE = 100


class Shop:
    """The database table keeps its number of rows. By default, it is large enough to get deletion vectors."""

    def __init__(self, cluster, rows=2_000, note_bytes=1_000, seed=1):
        self._broker, self._random, self._note_bytes = cluster.a, random.Random(seed), note_bytes
        self.events, self.orders, self._next_key = [], {}, 0
        for topic in (EVENTS, "Binlog"):
            cluster.create(topic, brokers="a")
        self._send(
            None, type="CREATE", isDdl=True, sql="CREATE TABLE orders (id bigint PRIMARY KEY, note text)"
        )
        for _ in range(rows // _ROWS_PER_MESSAGE):
            self._insert(_ROWS_PER_MESSAGE, None)
        self._emit(1, None)

    def work(self, count=3, now_ms=None):
        """Send `count` events, update as many random rows, and replace one row with a new one."""
        self._emit(count, now_ms)
        deleted, *updated = self._random.sample(sorted(self.orders), count + 1)
        for key in updated:
            old, self.orders[key] = self.orders[key], self._note()
            self._change("UPDATE", [key], now_ms, old=[{"note": old}])
        self._change("DELETE", [deleted], now_ms)
        del self.orders[deleted]
        self._insert(1, now_ms)

    def differences(self, lake):
        """Read the tables in a local directory with delta-rs, and describe each that is wrong."""
        found = []
        for name, expected in ((EVENTS, self.events), (ORDERS, sorted(self.orders.items()))):
            table = pa.RecordBatchReader.from_stream(DeltaTable(str(lake / name)).scan()).read_all()
            rows = sorted(zip(table["id"].to_pylist(), table["note"].to_pylist(), strict=True))
            if rows != expected:
                keys = sorted({key for key, _ in {*rows} ^ {*expected}})
                found.append(f"{name} has {len(rows)} rows of {len(expected)}, and differs in {keys[:10]}")
        return found

    def _note(self):
        return self._random.randbytes(self._note_bytes).hex()

    def _emit(self, count, now_ms):
        for _ in range(count):
            self.events.append((key := len(self.events), note := f"event {key}"))
            self._broker.add(EVENTS, 0, json.dumps({"id": key, "note": note}), stored_ms=_stored_ms(now_ms))

    def _insert(self, count, now_ms):
        keys = range(self._next_key, self._next_key + count)
        self._next_key += count
        self.orders |= {key: self._note() for key in keys}
        self._change("INSERT", keys, now_ms)

    def _change(self, kind, keys, now_ms, old=None):
        types = {"mysqlType": {"id": "bigint", "note": "text"}, "pkNames": ["id"]}
        data = [{"id": str(key), "note": self.orders[key]} for key in keys]
        self._send(now_ms, **types, type=kind, data=data, old=old)

    def _send(self, now_ms, **fields):
        at = _stored_ms(now_ms)
        source = {
            "database": "shop",
            "table": "orders",
            "es": at,
            "ts": at,
            "isDdl": False,
            "sql": "",
            "data": None,
        }
        self._broker.add("Binlog", 0, json.dumps(source | fields), stored_ms=at)


def _stored_ms(now_ms):
    """The messages are a little old, or `sync` would wait for other queues to catch up with them."""
    return (now_ms or time.time_ns() // 1_000_000) - 2_000
