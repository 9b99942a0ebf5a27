"""Record the demo's change feed: Canal's messages about the shop's MySQL database.

    .venv/bin/python -m scripts.record_binlog

The orders of the recorded broker (record_shop.py) are applied to a real MySQL in the order in which they happened, while
Canal's parser and converter listen, as in tests/databases. The bodies are saved unedited, one per line. Their `es` and `ts`
are therefore the time of this run, and only the column `ordered_at` has the shop's time.
"""

import gzip
import json
import tempfile
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from typing import Any

from commitlake.pipelines.brokers.recorded_shop import shop_queues
from commitlake.pipelines.brokers.remoting.pulled_records import parse_records
from commitlake.pipelines.engine.runtime.resources import SAMPLE
from tests.databases.live import Run, Servers

PRODUCTS = ("green-tea", "oolong", "espresso-beans", "mug", "teapot", "grinder")


def order_events() -> list[tuple[datetime, dict[str, Any]]]:
    """Return the time and body of each message of OrderTopic, in the broker's order."""
    queues = (queue for (topic, _), queue in shop_queues().items() if topic == "OrderTopic")
    records = parse_records(b"".join(record for queue in queues for record in queue))
    return [
        (
            datetime.fromtimestamp(records.born_timestamp[index] // 1000, UTC),
            json.loads(bytes(records.piece[records.body_at[index] : records.body_end[index]])),
        )
        for index in records.physical_offset.argsort()
    ]


def statements() -> Iterator[str]:
    yield (
        "CREATE TABLE orders (id INT PRIMARY KEY, customer VARCHAR(20), status VARCHAR(9), amount DECIMAL(8,2), "
        "ordered_at DATETIME)"
    )
    yield "CREATE TABLE stock (sku VARCHAR(20) PRIMARY KEY, in_stock INT)"
    yield "INSERT INTO stock VALUES ('kettle', 0), " + ", ".join(f"('{sku}', 100)" for sku in PRODUCTS)
    for _, day in groupby(order_events(), lambda event: event[0].date()):
        shipped: Counter[str] = Counter()
        for time, order in day:
            if order["status"] == "created":
                yield (
                    f"INSERT INTO orders VALUES ({order['order_id']}, '{order['customer']}', 'created', "
                    f"{order['amount']}, '{time:%F %T}')"
                )
            else:
                yield f"UPDATE orders SET status = '{order['status']}' WHERE id = {order['order_id']}"
            if order["status"] == "shipped":
                shipped.update({item["sku"]: item["quantity"] for item in order["items"]})
        for sku, quantity in sorted(shipped.items()):
            yield f"UPDATE stock SET in_stock = in_stock - {quantity} WHERE sku = '{sku}'"
    yield "DELETE FROM stock WHERE sku = 'kettle'"


def scenario(run: Run) -> None:
    run.use_mysql()
    run.listen("canal")
    run.sql(*statements())


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, Servers(Path(directory)) as servers:
        (recording,) = servers.record("shop", scenario)
    bodies = "".join(f"{message.body}\n" for message in recording.routings["single"])
    (SAMPLE / "binlog.jsonl.gz").write_bytes(gzip.compress(bodies.encode(), mtime=0))
    print(f"wrote {len(bodies.splitlines())} messages. MySQL's final tables, for the tests:")
    print(json.dumps(recording.tables))


if __name__ == "__main__":
    main()
