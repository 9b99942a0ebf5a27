"""`sync --snapshot` with a real MySQL and a real Canal."""

import json
import re
import time
from contextlib import ExitStack, suppress
from operator import itemgetter

import pytest

from commitlake import PartialFailureError, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.workflows.mysql import ranges
from commitlake.pipelines.workflows.snapshots import choice, loading
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.brokers.conftest import cluster
from tests.databases.replay import TIME_ZONE
from tests.databases.shop import ACCOUNT, LiveShop, live_servers
from tests.lake.marking import scan
from tests.scenarios.processes import kill_once, start

__all__ = ["cluster"]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with live_servers(tmp_path_factory.mktemp("servers")) as started:
        yield started


@pytest.fixture
def shop(servers, cluster, monkeypatch):
    def send(messages):
        for each in messages:
            cluster.a.add("Binlog", 0, each.body, stored_ms=each.sent_ms - 2_000)

    for name, value in ACCOUNT.items():
        monkeypatch.setenv(name, value)
    cluster.create("Binlog", 1, brokers="a")
    live = LiveShop(servers, send)
    yield live
    for connector in live.run.listening:
        connector.command("stop")


def sync_arguments(store, cluster, lake, shop):
    return ["sync", "--store", store.uri, "--namesrv", cluster.address, "--to", lake, "--snapshot", shop.url]


def problems(store, lake):
    return {each.table: each.code for each in store.materialize(to=str(lake / "canal")).tables if each.code}


def test_loaded_values_equal_those_of_canal(shop, cluster, spark, commitlake, tmp_path, monkeypatch):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    monkeypatch.setattr(ranges, "RANGE_ROWS", 2)
    shop.add_kinds()
    shop.run.sql(
        "CREATE TABLE lines_ (buyer VARCHAR(9), token VARBINARY(4), day DATE, PRIMARY KEY (buyer, token, day))",
        "INSERT INTO lines_ VALUES ('a', x'ff', '2026-01-01'), ('A', x'00', '2026-01-01'), ('a', x'ff', '2026-01-02'), "
        "('b''', '', '2026-01-01'), ('中', x'80', '2026-01-01'), ('B', '', '2026-01-01'), ('', '', '2026-01-01')",
        "CREATE TABLE nothing (`i``d` INT PRIMARY KEY)",
        "CREATE TABLE unwanted (id INT PRIMARY KEY)",
        "CREATE TABLE visits (page INT)",
        "CREATE TABLE moods (id INT PRIMARY KEY, mood ENUM('🙂', 'sad'))",
        "INSERT INTO moods VALUES (1, '🙂')",
    )
    shop.start_canal()
    arguments = sync_arguments(store, cluster, lake, shop)
    arguments += ["--time-zone", TIME_ZONE, "--tables", "!*.unwanted", "--snapshot-connections", 2]
    with monkeypatch.context() as patch:
        patch.setenv("MYSQL_PASSWORD", "wr0ng-pa55")
        assert (commitlake(*arguments).exit_status, (tmp_path / "store").exists()) == (1, False)
    early = commitlake(*arguments)
    assert (early.exit_status, early.result["loaded_tables"], "first message" in early.stderr) == (
        0,
        0,
        True,
    ), early

    shop.run.sql(
        "CREATE TABLE twins LIKE kinds",
        "INSERT INTO twins SELECT * FROM kinds",
        "INSERT INTO visits VALUES (1)",
    )
    shop.settle()
    run = commitlake(*arguments)
    assert (run.exit_status, run.result["loaded_tables"]) == (0, 3), run
    assert "no problems remain" not in run.stderr, "it has shown none"
    assert "shop.visits: incomplete until a snapshot is loaded" in run.stderr
    assert "shop.kinds, shop.lines_, shop.nothing: loaded and complete" in run.stderr
    refused = [line.split()[1] for line in run.stderr.splitlines() if "is not loaded" in line]
    assert (refused, problems(store, lake)) == (
        ["shop.moods", "shop.visits"],
        {"shop.twins": "FEED_SOURCE_UNSUPPORTED", "shop.visits": "FEED_ROWS_MISSING"},
    )
    assert sorted(each.name for each in (lake / "canal/shop").iterdir()) == [
        "kinds",
        "lines_",
        "nothing",
        "twins",
        "visits",
    ]
    assert shop.difference(lake, "lines_") == ""
    assert scan(lake / "canal/shop/nothing").to_pydict() == {"i`d": [], "message_offset": []}
    loaded, sent = (scan(lake / "canal/shop" / name).drop(["message_offset"]) for name in ("kinds", "twins"))
    assert loaded.schema == sent.schema
    for one, other in zip(
        *(sorted(each.to_pylist(), key=itemgetter("id")) for each in (loaded, sent)), strict=True
    ):
        for row in (one, other):
            row["doc"] = row["doc"] and [json.loads(row["doc"])]  # Canal has other spaces
        # Canal decodes latin1 as UTF-8, which is why `twins` is reported.
        assert (one.pop("western"), other.pop("western")) == [("café", "caf\ufffd"), ("", ""), (None, None)][
            one["id"] - 1
        ]
        assert one == other
    assert commitlake(*arguments).result["loaded_tables"] == 0

    shop.run.sql("ALTER TABLE visits ADD id INT AUTO_INCREMENT PRIMARY KEY")
    shop.settle()
    assert (commitlake(*arguments).result["loaded_tables"], shop.difference(lake, "visits")) == (1, "")

    assert store.validate(fail_on="critical").failure is None
    cluster.create("Copy", 1, brokers="a")
    assert store.publish(cluster.address, where=f"topic = '{LOADS_TOPIC}'", to_topic="Copy").published == 0

    monkeypatch.setenv("MYSQL_PASSWORD", "wr0ng-pa55")
    refusal = commitlake(*arguments)
    assert (refusal.exit_status, refusal.result["error_code"]) == (1, "DATABASE_UNREACHABLE")
    stored = b"".join(each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())
    for secret in ("wr0ng-pa55", ACCOUNT["MYSQL_PASSWORD"]):
        assert (
            secret.encode()
            not in stored + repr((run, refusal, store.sql("SELECT * FROM job_runs").rows.collect())).encode()
        )


def test_small_tables_are_loaded_together_without_one_that_fails(shop, cluster, spark, commitlake, tmp_path):
    store, lake = (
        Store.create(spark, tmp_path / "store", settings={"maxMessageSize": 20_000}),
        tmp_path / "lake",
    )
    names = [f"t{n}" for n in range(7)]
    for n, name in enumerate(names):
        shop.run.sql(f"CREATE TABLE {name} (id INT PRIMARY KEY, c{n} TEXT)")
        shop.run.sql(*(f"INSERT INTO {name} VALUES ({key}, REPEAT('{n}', 4000))" for key in range(n)))
    shop.run.sql("UPDATE t6 SET c6 = REPEAT('x', 20000) WHERE id = 1")
    shop.start_canal()
    shop.run.sql("INSERT INTO t1 VALUES (9, 'new')")
    shop.settle()
    arguments = [*sync_arguments(store, cluster, lake, shop), "--snapshot-connections", 1]

    run = commitlake(*arguments)
    assert (run.exit_status, run.result["loaded_tables"]) == (1, 6), run
    assert "shop.t0, shop.t1, shop.t2: reading a snapshot" in run.stderr
    assert re.search("snapshot of shop.t6: A row needs .* set maxMessageSize=32768`", run.stderr)
    assert run.result["error_code"] == "RECORD_TOO_LARGE"
    assert {shop.difference(lake, name) for name in names[:6]} == {""}

    shop.run.sql("SET sql_log_bin = 0", "DELETE FROM t6 WHERE id = 1", "SET sql_log_bin = 1")
    assert commitlake(*arguments).result["loaded_tables"] == 1
    assert (problems(store, lake), shop.difference(lake, "t6")) == ({}, "")
    assert not list(tmp_path.glob("store/_staging/*"))


def test_canal_is_not_blamed_for_a_broker_that_cannot_be_read(shop, cluster, spark, commitlake, tmp_path):
    cluster.a.stop()
    run = commitlake(*sync_arguments(Store(spark, tmp_path / "store"), cluster, tmp_path / "lake", shop))
    assert (run.result["error_code"], run.result["loaded_tables"]) == ("ROCKETMQ_UNREACHABLE", 0), run
    assert "first message" not in run.stderr


def test_table_converges_through_writes_a_kill_and_schema_changes(
    shop, cluster, spark, tmp_path, monkeypatch, capfd
):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    shop.add_orders()
    shop.start_canal()
    shop.run.sql("UPDATE orders SET total = 0 WHERE id = 1")
    shop.settle()
    with shop.busy(), ExitStack() as stack:
        arguments = sync_arguments(store, cluster, lake, shop)
        stopping = f"""
import os, pathlib, time
from commitlake.pipelines.workflows.mysql import ranges
from commitlake.pipelines.workflows.snapshots import loading
ranges.RANGE_ROWS, put = 500, loading.Loader._put
loading.Loader._put = lambda *arguments: (put(*arguments), pathlib.Path({str(tmp_path / "put")!r}).touch(), time.sleep(600))
"""
        process = start(*arguments, "--time-zone", TIME_ZONE, "--every", 1, before=stopping)
        kill_once(process, (tmp_path / "put").exists, with_jvm=True)
        assert "warning:" not in process.stderr.read()
        assert problems(store, lake) == {"shop.orders": "FEED_ROWS_MISSING"}

        # The first read sees a new column. The second misses a statement that keeps the columns.
        statements = [
            "ALTER TABLE orders ADD note VARCHAR(9) DEFAULT 'old'",
            "ALTER TABLE orders MODIFY buyer VARCHAR(40)",
        ]
        read = loading.Loader._read

        def read_during_a_statement(*arguments):
            parts = read(*arguments)
            if statements:
                shop.run.sql(statements.pop(0))
                shop.run.catch_up()
            return parts

        monkeypatch.setattr(loading.Loader, "_read", read_during_a_statement)
        monkeypatch.setattr(ranges, "RANGE_ROWS", 1_000)
        monkeypatch.setattr(choice, "_MINUTE_MS", 0)
        job = SyncJob(Run("sync", store.uri, at_end=stack), cluster.address, str(lake), snapshot=shop.url)
        requests = ["shop.orders"]  # made while the job runs
        with job.repeating(1):
            for _ in range(100):
                with suppress(PartialFailureError):
                    job.run_round()
                if job.is_idle() and not statements and not problems(store, lake):
                    if not requests:
                        break
                    tables = store.materialize(to=str(lake / "canal"), reload=requests.pop()).tables
                    assert [each.code for each in tables if each.code] == ["FEED_RELOAD_PENDING"]
                time.sleep(0.2)
            else:
                pytest.fail(capfd.readouterr().err)
    for options in ({}, {"rebuild": True}):
        store.sync(cluster.address, to=str(lake), snapshot=shop.url)
        store.materialize(to=str(lake / "canal"), **options)
        assert (problems(store, lake), shop.difference(lake, "orders")) == ({}, "")

    assert not list(tmp_path.glob("store/_staging/*"))

    # A load could bring back an erased person, so it waits for a request.
    shop.run.sql("UPDATE orders SET buyer = 'erased@example.com' ORDER BY id LIMIT 1")
    shop.settle()
    store.sync(cluster.address, to=str(lake), snapshot=shop.url)
    store.erase("contains(body_text, 'erased@example.com')", "ticket 1")
    shop.run.sql("ALTER TABLE orders ADD seen DATETIME DEFAULT CURRENT_TIMESTAMP")
    shop.settle()
    assert store.sync(cluster.address, to=str(lake), snapshot=shop.url).loaded_tables == 0
    assert problems(store, lake) == {"shop.orders": "FEED_SCHEMA_CHANGED"}
    store.materialize(to=str(lake / "canal"), reload="shop.orders")
    with ExitStack() as stack:
        SyncJob(
            Run("sync", store.uri, at_end=stack), cluster.address, str(lake), snapshot=shop.url
        ).run_round()
    assert "`erase` again" in capfd.readouterr().err
    assert (problems(store, lake), shop.difference(lake, "orders")) == ({}, "")
