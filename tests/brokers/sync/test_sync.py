"""`sync` against a fake cluster."""

import json
import shutil
import time
import zlib

import pytest

from commitlake import PartialFailureError, Store, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.sync import backoff, upkeep
from commitlake.pipelines.brokers.sync.directories import directory_names
from commitlake.pipelines.brokers.sync.operation import SyncJob
from commitlake.pipelines.reading.materialize.status import backlogs, target_statuses
from commitlake.schemas import COMMITLOG
from tests.brokers.sync.lakes import HEARTBEAT, canal, query
from tests.test_quickstart import blocks_of

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


def send(cluster, topic, *bodies, **fields):
    cluster.create(topic, brokers="a")
    cluster.a.add(topic, 0, *bodies, **fields)


def test_every_topic_gets_a_table_despite_a_bad_one(cluster, spark, commitlake, tmp_path):
    store, lake = Store(spark, tmp_path / "store"), tmp_path / "lake"
    send(cluster, "Orders", '{"id": 1, "note": null}')
    send(cluster, "Orders", zlib.compress(b'{"id": 2, "note": 2.5}'), sys_flag=1)
    send(cluster, "orders", "hello", b"\xff\x00")
    send(cluster, "Taken", '{"id": 1}')
    cluster.create("Empty")
    (lake / "Taken").mkdir(parents=True)
    (lake / "Taken" / "notes.txt").touch()
    arguments = ("sync", "--store", store.uri, "--namesrv", cluster.address, "--to", lake)
    first = commitlake(*arguments)
    counts = [
        first.result.get(name) for name in ("topics", "archived", "written", "failed_steps", "error_code")
    ]
    assert (first.exit_status, counts) == (1, [4, 5, 4, 1, "TARGET_NOT_EMPTY"]), first.stderr
    assert f"Orders: JSON with an inferred schema, in {lake}/Orders" in first.stderr
    assert "Empty: no messages yet" in first.stderr
    assert query(lake / "Orders") == [(1, None), (2, 2.5)]
    assert query(lake / directory_names("orders")[1]) == [("hello", b"hello"), (None, b"\xff\x00")]

    # A restart leaves idle tables alone, and a missing topic stops no other.
    shutil.rmtree(lake / "Taken")
    send(cluster, "%DLQ%billing", canal("INSERT", {"id": "1", "item": "tea"}))
    commits = set((lake / "Orders" / "_delta_log").iterdir())
    with pytest.raises(PartialFailureError) as partial:
        store.sync(cluster.address, "Orders,Taken,Missing,%DLQ%billing", to=lake)
    assert (partial.value.code, partial.value.result.written) == ("ROCKETMQ_TOPIC_NOT_FOUND", 2)
    assert sorted(partial.value.result.decisions) == ["%DLQ%billing", "Orders", "Taken"]
    assert query(lake / "DLQ_billing", "type") == [("INSERT",)]
    is_maintained = partial.value.result.maintain is not None  # between 04:00 and 05:00
    assert is_maintained or set((lake / "Orders" / "_delta_log").iterdir()) == commits


def test_inferred_schema_follows_the_bodies_until_one_is_recorded(cluster, spark, store, tmp_path):
    api, table = Store(spark, store.uri), tmp_path / "lake" / "Orders"
    job = SyncJob(Run("sync", store.uri), cluster.address, str(table.parent))
    send(cluster, "Orders", "test")
    assert job.run_round().decisions["Orders"].startswith("text")
    send(cluster, "Orders", '{"id": 1, "buyer": {"name": "Li"}}')
    job.run_round()
    assert query(table) == [(None, None), (1, {"name": "Li"})]

    # As after a kill between archiving and refreshing, with another job refreshing first.
    send(cluster, "Orders", '{"id": 2, "paid": 5, "buyer": {"city": "Xi\'an"}}')
    api.archive(cluster.address, "Orders")
    api.materialize()
    assert query(table, "id, paid, buyer.city")[1:] == [(1, None, None), (2, 5, "Xi'an")]

    send(cluster, "Orders", '{"id": "A-3", "paid": 7.5, "buyer": {"name": "张三"}}'.encode("gbk"))
    job.run_round()
    assert query(table, "id, paid, buyer.name")[1:] == [
        ("1", None, "Li"),
        ("2", 5.0, None),
        ("A-3", 7.5, "张三"),
    ]

    api.set_body_schema("Orders", "id STRING, paid DECIMAL(6, 2)")
    send(cluster, "Orders", '{"id": "A-4", "paid": 1, "ignored": true}')
    assert "recorded" in job.run_round().decisions["Orders"]
    assert [tuple(map(str, row)) for row in query(table)[2:]] == [
        ("2", "5.00"),
        ("A-3", "7.50"),
        ("A-4", "1.00"),
    ]

    job.run_round()
    jobs = spark.sparkContext.statusTracker()
    before = max(jobs.getJobIdsForGroup())
    idle = job.run_round()
    assert idle.written == 0
    assert max(jobs.getJobIdsForGroup()) - before <= 5  # a dispatch may be due


def test_maintenance_and_types_of_expired_rows(cluster, spark, new_store, tmp_path, monkeypatch):
    settings = {"mappedFileSizeCommitLog": "4096", "fileReservedTime": "1", "clockAheadMaxSec": "0"}
    store, lake = Store(spark, new_store(**settings).uri), tmp_path / "lake"
    at_four = (time.time_ns() // 10**6 // (24 * HOUR_MS) - 1) * 24 * HOUR_MS + 4 * HOUR_MS
    send(cluster, "Orders", '{"id": 1, "more": {"unit price": 2}}')
    store.sync(cluster.address, to=lake, now_ms=at_four - 3 * HOUR_MS)
    send(cluster, "Filler", *["x" * 3000] * 2)
    monkeypatch.setattr(upkeep, "MAX_NEW_FILES", 2)
    assert store.sync(cluster.address, to=lake, now_ms=at_four - 2 * HOUR_MS).maintain is None
    assert store.snapshot().file_count(COMMITLOG) == 2  # one per segment
    # The idle table does not hold up retention, which runs once in its hour.
    assert store.sync(cluster.address, to=lake, now_ms=at_four).maintain.segments_expired == 1
    send(cluster, "Orders", '{"id": "A-2", "more": "none"}')
    assert store.sync(cluster.address, to=lake, now_ms=at_four + 60_000).maintain is None
    assert query(lake / "Orders") == [("1", '{"unit price":2}'), ("A-2", "none")]


def test_failover_and_erasure(cluster, spark, store, tmp_path):
    master, slave, lake = Store(spark, store.uri), Store(spark, tmp_path / "slave"), tmp_path / "lake"
    send(cluster, "Orders", '{"id": 1}', '{"id": 2}')
    master.sync(cluster.address, to=lake)
    slave.replicate(master=master.uri)
    send(cluster, "Orders", '{"id": 3, "paid": 5}')
    master.sync(cluster.address, to=lake)
    slave.promote(old_master=master.uri)
    with pytest.raises(StoreError) as rejected:
        slave.sync(cluster.address, to=lake)
    assert rejected.value.code == "TARGET_OF_ANOTHER_STORE"
    slave.sync(cluster.address, to=lake, take_over=True)
    assert query(lake / "Orders") == [(1, None), (2, None), (3, 5)]
    slave.maintain(forget_replica=master.uri)
    slave.erase("id = 2", "ticket 1", topic="Orders")
    send(cluster, "Orders", '{"id": "A-4"}')  # rebuilds the table
    slave.sync(cluster.address, to=lake)
    assert query(lake / "Orders") == [("1", None), ("3", 5), ("A-4", None)]


def test_rounds_outlast_outages_and_refused_topics(cluster, spark, store, tmp_path, monkeypatch):
    monkeypatch.setattr(backoff, "FIRST_PAUSE_SECONDS", 0)
    api = Store(spark, store.uri)
    job = SyncJob(Run("sync", store.uri), cluster.address, str(tmp_path / "lake"))
    api.create_topic("Closed", perm="R")
    send(cluster, "Closed", "a")
    send(cluster, "Open", "b")
    with pytest.raises(PartialFailureError) as rejected:
        job.run_round()
    assert (rejected.value.code, rejected.value.result.written) == ("TOPIC_NOT_WRITABLE", 1)
    api.update_topic("Closed", perm="RW")
    cluster.fault = lambda *_: None
    with pytest.raises(PartialFailureError) as outage:
        job.run_round()
    assert outage.value.code == "ROCKETMQ_UNREACHABLE"
    cluster.fault = None
    assert job.run_round().written == 1


def test_documented_query(cluster, spark, store, tmp_path, monkeypatch, capfd):
    send(cluster, "Orders", *['{"status": "paid", "amount": 10.25}'] * 2)
    Store(spark, store.uri).sync(cluster.address, to=tmp_path / "lake")
    monkeypatch.chdir(tmp_path)
    for page in ("README.md", "docs/sync.md"):
        exec(blocks_of(page, "python")[0], {})
        assert "│paid│2│20.5│" in capfd.readouterr().out.replace(" ", "")


def test_later_topics_join_the_feed(cluster, spark, store, tmp_path):
    api, lake = Store(spark, store.uri), tmp_path / "lake"
    send(cluster, "Binlog", *(canal("INSERT", {"id": n, "item": "tea"}) for n in "12"))
    assert "Canal" in api.sync(cluster.address, to=lake).decisions["Binlog"]
    send(cluster, "Binlog", canal("DELETE", {"id": "1", "item": "tea"}))
    send(cluster, "Later", canal("INSERT", {"id": "7", "item": "rice"}).replace("carts", "wishes"))
    api.sync(cluster.address, to=lake)
    assert query(lake / "canal/shop/carts", "id, item", "id") == [(2, "tea")]
    assert query(lake / "canal/shop/wishes", "id, item", "id") == [(7, "rice")]
    assert {path.name for path in lake.iterdir()} == {"canal"}


def test_first_messages_do_not_decide_for_good(cluster, spark, store, tmp_path):
    api, lake = Store(spark, store.uri), tmp_path / "lake"
    send(cluster, "Binlog", '{"test": 1}')
    send(cluster, "Stock", '{"sku-0": 0}')
    send(cluster, "Beats", HEARTBEAT)
    first = api.sync(cluster.address, to=lake).decisions
    assert [first[topic][:4] for topic in ("Binlog", "Stock", "Beats")] == ["JSON", "JSON", "a De"]

    send(cluster, "Binlog", canal("INSERT", {"id": "1", "item": "tea"}))
    send(cluster, "Stock", *(f'{{"sku-{n}": {n}}}' for n in range(1, 120)))
    api.archive(cluster.address, "Binlog,Stock")
    statuses = target_statuses(store.snapshot())
    lags = {
        each.topic: messages
        for each, (messages, _) in zip(statuses, backlogs(store.snapshot(), statuses), strict=True)
    }
    assert lags == {"Binlog": 1, "Stock": 119, "Beats": 0}

    second = api.sync(cluster.address, to=lake).decisions
    assert (second["Binlog"][:7], second["Stock"][:4]) == ("a Canal", "text")
    assert query(lake / "canal/shop/carts", "id, item") == [(1, "tea")]
    assert query(lake / "Stock", "body_text") == [(f'{{"sku-{n}": {n}}}',) for n in range(120)]
    registered = {each.uri.rpartition("/")[2] for each in target_statuses(store.snapshot())}
    assert registered == {"Stock", "canal", "debezium"}


def test_fields_with_the_names_of_other_columns(cluster, spark, store, tmp_path):
    body = {"message": "a", "Body_Error": "b", "message_offset": 2**64, "id": 1, "ID": "c", "a.b": {"x y": 1}}
    send(cluster, "Logs", json.dumps(body))
    Store(spark, store.uri).sync(cluster.address, to=tmp_path / "lake")
    columns = "body_message, body_Body_Error, message_offset_2, id, a_b.x_y, body_error"
    assert query(tmp_path / "lake/Logs", columns) == [("a", "b", 2**64, 1, 1, None)]
