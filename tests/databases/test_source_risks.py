"""With a real MySQL and a real Canal, a table that MySQL's settings or Canal can damage is equal or reported."""

import pytest

from commitlake import Store
from tests.databases.test_snapshots import cluster, problems, servers, shop, sync_arguments

__all__ = ["cluster", "servers", "shop"]
pytestmark = pytest.mark.slow

TABLES = {
    "people": ("id INT PRIMARY KEY, name VARCHAR(9) CHARSET gbk, n INT", "(1, '王芳', 0), (2, '李娜', 0)"),
    "stock": ("id INT PRIMARY KEY, code CHAR(3) CHARSET latin1, note TEXT, n INT", "(1, 'a', '\ufffd', 0), (2, 'b', '', 0)"),
    "orders": ("id INT PRIMARY KEY, buyer VARCHAR(9)", "(1, 'a'), (2, 'b')"),
    "items": ("id INT PRIMARY KEY, o INT, FOREIGN KEY (o) REFERENCES orders (id) ON DELETE CASCADE", "(10, 1), (20, 2)"),
    "codes": ("code VARCHAR(9) NOT NULL, n INT, UNIQUE KEY (code)", "('a', 1), ('b', 2)"),
}  # fmt: skip
UNSUPPORTED = "FEED_SOURCE_UNSUPPORTED"


def test_tables_at_risk_are_equal_or_reported(shop, cluster, spark, commitlake, tmp_path):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"

    def sync(*statements):
        shop.run.sql(*statements)
        shop.settle()
        run = commitlake(*sync_arguments(store, cluster, lake, shop))
        assert run.exit_status == 0, run
        return run

    def differing():
        return [name for name in TABLES if shop.difference(lake, name)]

    for name, (columns, rows) in TABLES.items():
        shop.run.sql(f"CREATE TABLE {name} ({columns})", f"INSERT INTO {name} VALUES {rows}")
    shop.start_canal()
    first = sync("UPDATE codes SET n = 3 WHERE code = 'a'")
    assert (first.result["loaded_tables"], problems(store, lake)) == (5, {"shop.items": UNSUPPORTED})
    assert ("items_ibfk_1" in first.stderr, "shop.people (name)" in first.stderr) == (True, True), first

    damaged = sync(
        "UPDATE people SET n = 1 WHERE id = 1",
        "UPDATE stock SET n = 1",
        "UPDATE codes SET code = 'c' WHERE code = 'b'",
        "DROP TABLE IF EXISTS CODES",
        "SET binlog_row_image = MINIMAL",
        "DELETE FROM orders WHERE id = 1",
        "SET binlog_row_image = FULL, sql_log_bin = 0",
        "UPDATE stock SET n = 7 WHERE id = 2",
        "SET sql_log_bin = 1",
    )
    assert (damaged.result["loaded_tables"], "no problems remain" in damaged.stderr) == (0, False), damaged
    assert differing() == ["people", "stock", "items"]
    request = commitlake(
        "materialize", "--store", store.uri, "--to", lake / "canal", "--reload", "*.stock,*.items"
    )
    assert {each["table"]: each.get("code") for each in request.result["tables"]} == {
        "shop.codes": None,
        "shop.items": UNSUPPORTED,
        "shop.orders": "FEED_SCHEMA_CHANGED",
        "shop.people": UNSUPPORTED,
        "shop.stock": "FEED_RELOAD_PENDING",
    }

    repaired = sync(
        "ALTER TABLE people CONVERT TO CHARACTER SET utf8mb4",
        "UPDATE orders SET buyer = 'c'",
        "ALTER TABLE codes DROP INDEX code",
        "DO SLEEP(1)",  # so that no statement shares its second with a load
    )
    assert (repaired.result["loaded_tables"], differing()) == (4, []), repaired
    assert problems(store, lake) == {"shop.items": UNSUPPORTED, "shop.codes": "FEED_SCHEMA_CHANGED"}
