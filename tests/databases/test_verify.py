"""`verify` and `sync --verify-every` with a real MySQL, Canal and Debezium. The tests share the servers."""

import json
import time
from contextlib import ExitStack

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.maintenance.erase.source_tables import has_erased_messages
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.workflows.mysql import ranges
from commitlake.pipelines.workflows.snapshots import choice
from commitlake.pipelines.workflows.sync.operation import SyncJob
from commitlake.pipelines.workflows.verify import comparison, sides
from tests.brokers.conftest import cluster
from tests.databases.replay import TIME_ZONE
from tests.databases.test_snapshots import problems, servers, shop

__all__ = ["cluster", "servers", "shop"]
pytestmark = pytest.mark.slow

DOCUMENT = r"""'{"n": [1.0, 1e20, 0.00001, 12345678.9, 12345678.0, 9007199254740993], "s": "a \\"b\\" / é\\n", "": {}}'"""


def unlogged(shop, *statements):
    shop.run.sql("SET sql_log_bin = 0", *statements, "SET sql_log_bin = 1")


def findings(verdict):
    return verdict.status, {(each.kind, *each.key.values()) for each in verdict.examples}


def test_verify_finds_exactly_the_rows_that_differ(shop, cluster, spark, commitlake, tmp_path, monkeypatch):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    monkeypatch.setattr(ranges, "RANGE_ROWS", 2)
    shop.start_canal()
    shop.run.listen("debezium")
    shop.add_kinds()
    shop.run.sql(
        "ALTER TABLE kinds DROP western",
        f"UPDATE kinds SET doc = {DOCUMENT} WHERE id = 1",
        "CREATE TABLE buyers (name VARCHAR(9) COLLATE utf8mb4_general_ci, day DATE, token BINARY(2), city VARCHAR(9), "
        "nick VARCHAR(9) CHARACTER SET latin1, PRIMARY KEY (name, day, token))",
        "INSERT INTO buyers VALUES ('ann', '2026-01-01', x'ff', 'Rome', ''), ('中', '2026-01-01', '', 'Oslo', ''), "
        "('c''', '2026-01-02', '', NULL, 'café'), ('dee', '2026-01-02', '', NULL, NULL)",
        "CREATE TABLE carts (id INT PRIMARY KEY)",
        "CREATE TABLE items (id INT PRIMARY KEY, cart INT, FOREIGN KEY (cart) REFERENCES carts (id) ON DELETE CASCADE)",
        "INSERT INTO carts VALUES (1), (2)",
        "INSERT INTO items VALUES (1, 1), (2, 1), (3, 2)",
        "DELETE FROM carts WHERE id = 1",
        "CREATE TABLE visits (page INT)",
        "INSERT INTO visits VALUES (1), (1), (NULL)",
    )
    unlogged(
        shop,
        "UPDATE buyers SET name = 'ANN' WHERE name = 'ann'",
        "UPDATE buyers SET city = 'Oslo ' WHERE name = '中'",
        "INSERT INTO visits VALUES (1)",
        "CREATE TABLE hidden (id INT PRIMARY KEY)",
    )
    time.sleep(1.1)
    shop.run.sql("INSERT INTO carts VALUES (3)")
    shop.settle()
    for each in shop.run.servers.debezium.messages["topics"]:
        if each.table == "shop.kinds":
            cluster.create(each.topic, 1, brokers="a")
            cluster.a.add(each.topic, 0, each.body, stored_ms=each.sent_ms - 2_000)
            cluster.a.queues[each.topic, 0][-1].properties += f"KEYS\x01{each.key}\x02"
    store.sync(cluster.address, to=str(lake), time_zone=TIME_ZONE)
    arguments = ["verify", "--store", store.uri, "--against", shop.url, "--wait", 0, "--to"]

    result = store.verify(lake / "canal", shop.url, wait_seconds=0, values=True)
    found = {each.table.removeprefix("shop."): each for each in result.tables}
    assert {name: findings(each) for name, each in found.items()} == {
        "buyers": (
            "differs",
            {
                ("missing", "ANN", "2026-01-01", "FF00"),
                ("extra", "ann", "2026-01-01", "FF00"),
                ("different", "中", "2026-01-01", "0000"),
                ("different", "c'", "2026-01-02", "0000"),
            },
        ),
        "carts": ("proved", set()),
        "hidden": ("unproved", set()),
        "items": ("differs", {("extra", "1"), ("extra", "2")}),
        "kinds": ("proved", set()),
        "visits": ("differs", {("missing",)}),
    }, result.tables
    assert (found["buyers"].equal, found["buyers"].different_columns) == (1, ("city", "nick"))
    assert [(each.source, each.lake) for each in found["buyers"].examples[:2]] == [
        ({"nick": "café"}, {"nick": "caf\ufffd"}),
        ({"city": "Oslo "}, {"city": "Oslo"}),
    ]
    assert (found["visits"].equal, found["visits"].missing) == (3, 1)
    state = FeedState.of(open_feed(spark, str(lake / "canal")))
    assert (sorted(state.proved_ms), state.periods_ms) == ([("shop", "carts"), ("shop", "kinds")], {})
    assert problems(store, lake)["shop.items"] == "FEED_SOURCE_UNSUPPORTED", "its statement has a cascade"

    run = commitlake(
        *arguments, lake / "debezium", "--tables", "*.kinds", "--output", "json", "--require-proof"
    )
    kinds = json.loads(run.lines[0])
    assert (run.exit_status, run.result["error_code"]) == (1, "FEED_TABLE_UNPROVED"), run
    assert (kinds["equal"], kinds["status"]) == (3, "unproved")
    assert commitlake(*arguments, lake / "canal", "--tables", "*.hidden").exit_status == 0
    assert list(kinds["skipped_columns"]) == ["place"], "Debezium's geometries are JSON"

    with monkeypatch.context() as patch:
        patch.setattr(sides, "MAX_LOOKUPS", 1)  # the whole table is read again
        run = commitlake(*arguments, lake / "canal", "--tables", "*.items", "--output", "json")
    items = json.loads(run.lines[0])
    assert (run.exit_status, run.result["differing"], items["equal"], items["extra"]) == (3, 1, 1, 2), run
    assert (run.stderr.count("warning:"), "error:" in run.stderr, "2 rows" in items["reported"]) == (
        1,
        False,
        True,
    ), run

    # Canal's messages no longer reach the broker.
    time.sleep(1.1)
    shop.run.sql("INSERT INTO carts VALUES (4)")
    run = commitlake(*arguments, lake / "canal", "--tables", "*.carts")
    assert (run.exit_status, run.result["error_code"]) == (1, "FEED_STALLED"), run
    assert "unsettled: id='4'" in run.stderr

    monkeypatch.setattr(
        comparison, "await_visibility", lambda _: shop.run.sql("ALTER TABLE carts ADD note INT")
    )
    monkeypatch.setattr(comparison.FeedWatch, "wait", lambda *_: None)
    (carts,) = store.verify(lake / "canal", shop.url, tables="*.carts").tables
    assert (carts.status, carts.code) == ("unproved", "FEED_SCHEMA_CHANGED")
    assert "shop.carts" not in problems(store, lake)
    assert b"Oslo" not in b"".join(each.read_bytes() for each in lake.glob("canal/_feed/_delta_log/*.json"))


def test_each_table_is_healed_or_stays_reported(shop, cluster, spark, tmp_path):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"

    def sync(*statements, **options):
        """The last change is from the future, so that the feed is past every read, as that of a busy database is."""
        shop.run.sql(
            *statements,
            "SET timestamp = 2100000000",
            "INSERT INTO beats VALUES ()",
            "SET timestamp = DEFAULT",
        )
        shop.settle()
        return store.sync(cluster.address, to=str(lake), snapshot=shop.url, **options).loaded_tables

    shop.run.sql("CREATE TABLE keyless (page INT)")
    shop.start_canal()
    shop.run.sql(
        "CREATE TABLE beats (id INT AUTO_INCREMENT PRIMARY KEY)",
        *(
            f"CREATE TABLE {name} (id INT PRIMARY KEY, v VARCHAR(40))"
            for name in ("broken", "gone", "people")
        ),
        *(f"INSERT INTO {name} VALUES (1, 'a')" for name in ("broken", "gone")),
        "INSERT INTO people VALUES (3, 'ann@example.com')",
        "CREATE TABLE dues (id INT PRIMARY KEY, due DATE)",
        "INSERT INTO dues VALUES (1, '2026-01-01')",
        "CREATE TABLE names (name VARCHAR(9) CHARSET gbk PRIMARY KEY)",
        "CREATE TABLE payments (id INT PRIMARY KEY, paid TIMESTAMP NULL)",
        "INSERT INTO payments VALUES (1, '2026-03-01 20:15:00')",
    )
    unlogged(
        shop,
        "ALTER TABLE dues MODIFY due DATETIME",
        "UPDATE dues SET due = '2026-03-04 12:00:00'",
        "INSERT INTO names VALUES (_gbk x'CDF5FE9F')",
    )
    time.sleep(1.1)
    shop.run.sql("INSERT INTO beats VALUES ()")
    shop.settle()
    # Canal's zone is not UTC. No table has the erased row, so only the erasure can record its table.
    store.sync(cluster.address, to=str(lake), time_zone="UTC", tables="!*.people")
    store.erase("contains(body_text, 'ann@example.com')", "ticket 1")
    snapshot = StoreTables(spark, store.uri).snapshot()
    assert has_erased_messages(snapshot, ("shop", "people"), ["Binlog"], 0)
    assert has_erased_messages(snapshot, ("shop", "customers"), ["Binlog"], 0, renamed_at=2**40)
    for each in lake.glob("canal/shop/broken/*.parquet"):
        each.unlink()

    result = store.verify(lake, shop.url, tables="!*.beats,!*.gone,!*.keyless", wait_seconds=0)
    assert {
        each.table: (each.status, each.code, each.missing, each.may_be_erased) for each in result.tables
    } == {
        "shop.broken": ("unproved", "FEED_TABLE_UNREADABLE", 0, False),
        "shop.dues": ("differs", None, 0, False),
        "shop.names": ("differs", None, 1, False),
        "shop.payments": ("differs", None, 0, False),
    }, result.tables

    unlogged(shop, "DROP TABLE gone")
    assert sync(verify_every=24) == 3
    state = FeedState.of(open_feed(spark, str(lake / "canal")))
    assert sorted(name for _, name in state.proved_ms) == ["beats", "dues", "payments"]
    assert {("shop", "keyless"), ("shop", "names")} <= state.periods_ms.keys(), "they get an alert"
    assert shop.difference(lake, "dues") == ""

    assert sync("INSERT INTO payments VALUES (2, '2026-03-02 20:15:00')") == 0
    (payments,) = store.verify(lake, shop.url, tables="*.payments").tables
    assert (payments.status, "--time-zone" in payments.reported, sync()) == ("differs", True, 0), payments
    assert problems(store, lake) == {
        "shop.gone": "FEED_TABLE_DIFFERS",
        "shop.names": "FEED_VALUE_UNKNOWN",
        "shop.payments": "FEED_TABLE_DIFFERS",
    }


def test_sync_heals_a_table_under_writes(shop, cluster, spark, tmp_path, monkeypatch, capfd):
    store, lake, name = Store(spark, tmp_path / "store"), tmp_path / "lake", ("shop", "orders")
    monkeypatch.setattr(choice, "_MINUTE_MS", 0)
    shop.add_orders()
    shop.run.sql("INSERT INTO orders (id, buyer) VALUES (-1, 'still'), (-2, 'erased@example.com')")
    shop.start_canal()
    shop.run.sql("UPDATE orders SET total = 0 WHERE id = 1")
    shop.settle()
    options = {"time_zone": TIME_ZONE, "snapshot": shop.url}
    store.sync(cluster.address, to=str(lake), **options)
    unlogged(shop, "UPDATE orders SET buyer = 'bypassed' WHERE id = -1")
    verdicts, compare = [], comparison.Comparer.compare
    monkeypatch.setattr(
        comparison.Comparer, "compare", lambda *given: verdicts.append(compare(*given)) or verdicts[-1]
    )

    def state():
        return FeedState.of(open_feed(spark, str(lake / "canal")))

    with shop.busy(0.3), ExitStack() as stack:
        job = SyncJob(
            Run("sync", store.uri, at_end=stack), cluster.address, str(lake), **options, verify_every=24
        )
        with job.repeating(1):
            for _ in range(300):
                job.run_round()
                if name in state().proved_ms or len(verdicts) > 2:
                    break
                time.sleep(0.2)
    assert list(map(findings, verdicts)) == [("differs", {("different", "-1")}), ("proved", set())], (
        verdicts,
        capfd.readouterr().err,
    )
    assert state().periods_ms == {name: 86_400_000}
    # Another process finds nothing due.
    store.sync(cluster.address, to=str(lake), **options, verify_every=24)
    assert (len(verdicts), problems(store, lake), shop.difference(lake, "orders")) == (2, {}, "")

    # A single run advances the feed itself.
    store.erase("contains(body_text, 'erased@example.com')", "ticket 1")
    with shop.busy(2):
        result = store.sync(cluster.address, to=str(lake), **options, verify_every=1e-6)
    assert (findings(verdicts[-1]), verdicts[-1].may_be_erased) == (("differs", {("missing", "-2")}), True)
    assert (result.loaded_tables, problems(store, lake)) == (0, {"shop.orders": "FEED_TABLE_DIFFERS"})
