"""The installed wheel, from a real broker and a MySQL that is being written to, to tables that real Trino reads by name.

The tests share one lake, and run in order.
"""

import json
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from benchmarks.wheel import use_installed_wheel
from commitlake.pipelines.lake.catalog import catalog_names
from tests.brokers.remoting.real_cluster import ADMIN, free_ports, real_cluster
from tests.databases.replay import TIME_ZONE
from tests.databases.shop import ACCOUNT, KINDS, LiveShop, live_servers
from tests.lake.feeds.recordings import recording
from tests.lake.marking import has_written_vectors
from tests.lake.metastore import metastore
from tests.trino.server import trino

# Enough text that the table is too large to be rewritten whole, so it gets deletion vectors.
NOTES = "CREATE TABLE notes (PRIMARY KEY (id)) SELECT id, HEX(RANDOM_BYTES(1000)) AS note FROM orders"


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    work, port = tmp_path_factory.mktemp("lake"), free_ports(["metastore"])["metastore"]
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in (ADMIN | ACCOUNT | {"PYTHONPATH": ""}).items():
            patch.setenv(name, value)
        for name in ("COMMITLAKE_SPARK_CONF", "COMMITLAKE_CLASS_ARCHIVE"):
            patch.delenv(name)
        use_installed_wheel()
        stack.enter_context(metastore(work / "metastore", port))
        broker = stack.enter_context(real_cluster(5, work, ["broker-a"]))

        def send(topic, bodies):
            broker.do("send", topic=topic, messages=[{"queue": 0} | each for each in bodies])

        def commitlake(name, *arguments, status=0):
            command = [sys.executable, "-m", "commitlake", name, "--store", "store", *map(str, arguments)]
            done = subprocess.run(command, cwd=work, capture_output=True, text=True)
            assert done.returncode == status, done.stdout + done.stderr
            return json.loads(done.stdout.splitlines()[-1])

        def sync(*more, status=0):
            options = [
                "--namesrv",
                broker.namesrv,
                "--to",
                "lake",
                "--snapshot",
                shop.url,
                "--time-zone",
                TIME_ZONE,
            ]
            options += ["--database", "lake", "--metastore", f"thrift://127.0.0.1:{port}"]
            return commitlake("sync", *options, *more, status=status)

        for topic in ("Binlog", "Events", "Logs", "Cdc"):
            broker.do("create", topic=topic, queues=1)
        servers = stack.enter_context(live_servers(work / "servers"))
        shop = LiveShop(servers, lambda messages: send("Binlog", [{"body": each.body} for each in messages]))
        shop.add_orders()
        shop.add_kinds()
        shop.run.sql(NOTES, "CREATE TABLE `订单-1` (id INT PRIMARY KEY) SELECT 1 AS id")
        shop.start_canal()
        send("Events", [{"body": json.dumps({"id": n, "buyer": {"name": f"b{n}"}})} for n in range(20)])
        send("Logs", [{"body": "hello"}])
        debezium = recording("debezium-mysql-a")
        send(
            "Cdc", [{"body": each["body"], "keys": each["key"]} for each in debezium.records if each["body"]]
        )
        with shop.busy():
            first = sync("--every", 2, "--for", 100)
        sync()
        sql = stack.enter_context(trino(work / "trino", port))
        yield SimpleNamespace(**locals())


def orders(lake):
    """Return the rows in Trino and in MySQL."""
    in_trino = (
        "SELECT CAST(id AS varchar), buyer, CAST(total AS varchar), format_datetime(paid, 'y-MM-dd HH:mm:ss')"
    )
    in_mysql = "SELECT id, buyer, total, CONVERT_TZ(paid, '+08:00', '+00:00')"
    return lake.sql(f"{in_trino} FROM shop_orders ORDER BY id"), lake.shop.run.database.run(
        f"{in_mysql} FROM orders ORDER BY id"
    )


def notes(lake):
    return (
        lake.sql("SELECT CAST(id AS varchar), note FROM shop_notes ORDER BY id"),
        lake.shop.run.database.run("SELECT id, note FROM notes ORDER BY id"),
    )


def change(lake, *statements, options=()):
    lake.shop.run.sql(*statements)
    lake.shop.settle()
    return lake.sync(*options)


def test_every_kind_of_table_is_found_by_name(lake):
    assert lake.first["loaded_tables"] == 4
    for found, expected in (orders(lake), notes(lake)):
        assert found == expected
    assert lake.sql("SELECT id, buyer.name FROM events WHERE id > 17 ORDER BY id") == [
        [18, "b18"],
        [19, "b19"],
    ]
    assert lake.sql("SELECT body_text, message.topic FROM logs") == [["hello", "Logs"]]
    assert lake.sql(f"SELECT id FROM {catalog_names(['shop', '订单-1'])[0]}") == [[1]]
    assert [len(row) for row in lake.sql("SELECT * FROM shop_kinds")] == [len(KINDS) + 2] * 3
    for name, table in lake.debezium.tables.items():
        assert len(lake.sql(f"SELECT * FROM {catalog_names(name.split('.'))[0]}")) == len(table["rows"]), name


def test_deletion_vectors_and_new_columns_are_read(lake):
    statements = ("UPDATE notes SET note = 'new' WHERE id IN (5, 50)", "DELETE FROM notes WHERE id = 6")
    change(lake, *statements, "ALTER TABLE orders ADD gift INT DEFAULT 7", options=["--deletion-vectors"])
    assert has_written_vectors(lake.work / "lake/canal/shop/notes")
    found, expected = notes(lake)
    assert found == expected
    assert lake.sql("SELECT DISTINCT gift FROM shop_orders") == [[7]]


def test_erased_rows_are_gone(lake):
    [[buyer]] = lake.sql("SELECT min(buyer) FROM shop_orders WHERE buyer LIKE 'buyer%'")
    [[note]] = lake.sql("SELECT note FROM shop_notes WHERE id = 9")
    where = (
        f"""contains(body_text, '{buyer}') OR contains(body_text, '{note}') OR contains(body_text, '"b3"')"""
    )
    lake.commitlake("erase", "--where", where, "--reason", "ticket 1", "--purge")
    lake.shop.run.sql(f"DELETE FROM orders WHERE buyer = '{buyer}'", "DELETE FROM notes WHERE id = 9")
    for found, expected in (orders(lake), notes(lake)):
        assert found == expected
    assert lake.sql("SELECT count(*), count_if(id = 3) FROM events") == [[19, 0]]


def test_refreshes_continue_after_optimize_vacuum_and_delete(lake):
    lake.sql("DELETE FROM events WHERE id = 4")
    lake.sql("DELETE FROM shop_notes WHERE id = 20")
    lake.shop.run.sql("UPDATE notes SET note = 'newer' WHERE id = 21")
    change(lake, "UPDATE orders SET total = 1 WHERE id < 100")
    lake.send("Events", [{"body": '{"id": 20}'}])
    lake.sync()
    for name in ("events", "shop_orders", "shop_notes"):
        lake.sql(f"ALTER TABLE {name} EXECUTE optimize")
        lake.sql(f"CALL system.vacuum('lake', '{name}', '0s')")
    lake.send("Events", [{"body": '{"id": 21}'}])
    change(
        lake, "UPDATE orders SET total = 2 WHERE id < 200", "UPDATE notes SET note = 'newest' WHERE id = 22"
    )
    found, expected = orders(lake)
    assert found == expected
    found, expected = notes(lake)
    assert found == [row for row in expected if row[0] != "20"]
    assert lake.sql("SELECT count(*), count_if(id = 4) FROM events") == [[20, 0]]

    for target in ("lake/Events", "lake/canal"):
        lake.commitlake("materialize", "--to", target, "--rebuild")
    assert lake.sql("SELECT count(*), count_if(id = 4) FROM events") == [[21, 1]]
    found, expected = notes(lake)
    assert found == expected


def test_update_stops_the_table(lake):
    lake.sql("UPDATE events SET id = 100 WHERE id = 1")
    lake.send("Events", [{"body": '{"id": 22}'}])
    assert lake.sync(status=1)["error_code"] == "TARGET_MODIFIED"
