"""`sync` against a fake cluster."""

import json
import shutil
import time
import zlib

import pytest

from commitlake import PartialFailureError, Store, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.feeds import rounds
from commitlake.pipelines.lake.names import directory_names
from commitlake.pipelines.lake.status import backlogs, target_statuses
from commitlake.pipelines.maintenance.maintain import tiers
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.workflows import backoff, daily_maintenance
from commitlake.pipelines.workflows.sync.operation import SyncJob
from commitlake.schemas import COMMITLOG, JOB_RUNS
from tests.monitoring.metrics.test_metrics import samples
from tests.replication.replicate.failures import unreadable_rest
from tests.workflows.sync.lakes import HEARTBEAT, canal, query

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


def send(cluster, topic, *bodies, **fields):
    cluster.create(topic, brokers="a")
    cluster.a.add(topic, 0, *bodies, **fields)


def registered(store):
    return {each.uri.rpartition("/")[2] for each in target_statuses(store.snapshot())}


def failed_round(job):
    with pytest.raises(PartialFailureError) as failure:
        job.run_round()
    return failure.value


def spark_jobs(spark):
    return spark.sparkContext._jsc.sc().dagScheduler().numTotalJobs()


def test_typo_creates_no_store(cluster, closed_port, commitlake, tmp_path, caplog):
    cluster.create("Orders")
    arguments = ("sync", "--store", tmp_path / "store", "--to", tmp_path / "lake", "--namesrv")
    for more, expected in (
        ((closed_port,), (1, "ROCKETMQ_UNREACHABLE")),
        ((cluster.address, "--topic", "Order"), (2, "ROCKETMQ_TOPIC_NOT_FOUND")),
    ):
        run = commitlake(*arguments, *more)
        assert (run.exit_status, run.result["error_code"]) == expected
    assert list(tmp_path.iterdir()) == []
    assert "job_runs" not in caplog.text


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
    assert "caught up" not in first.stderr
    assert query(lake / "Orders") == [(1, None), (2, 2.5)]
    assert query(lake / directory_names("orders")[1]) == [("hello", b"hello"), (None, b"\xff\x00")]

    # A restart leaves idle tables alone, and a missing topic stops no other.
    shutil.rmtree(lake / "Taken")
    send(cluster, "%DLQ%billing", canal("INSERT", {"id": "1", "item": "tea"}))
    commits = set((lake / "Orders" / "_delta_log").iterdir())
    with pytest.raises(PartialFailureError) as partial:
        store.sync(cluster.address, "Orders,Taken,Missing,%DLQ%billing", to=lake)
    assert (partial.value.code, partial.value.result.written) == ("ROCKETMQ_TOPIC_NOT_FOUND", 2)
    assert str(partial.value).startswith(f"The cluster at {cluster.address} has no topic 'Missing'.")
    assert sorted(partial.value.result.decisions) == ["%DLQ%billing", "Orders", "Taken"]
    assert query(lake / "DLQ_billing", "type") == [("INSERT",)]
    is_maintained = partial.value.result.maintain is not None  # if the test spans 04:00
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
    before = spark_jobs(spark)
    idle = job.run_round()
    assert idle.written == 0
    assert spark_jobs(spark) - before <= 5  # a dispatch may be due


def test_maintenance_and_types_of_expired_rows(cluster, spark, new_store, tmp_path, monkeypatch, caplog):
    tables = new_store(mappedFileSizeCommitLog="4096", fileReservedTime="1", clockAheadMaxSec="0")
    store, lake = Store(spark, tables.uri), tmp_path / "lake"
    at_four = (time.time_ns() // 10**6 // (24 * HOUR_MS) - 1) * 24 * HOUR_MS + 4 * HOUR_MS

    def sync_at(hours, topics="Orders,Filler"):
        return store.sync(cluster.address, topics, to=lake, now_ms=at_four + hours * HOUR_MS).maintain

    send(cluster, "Orders", '{"id": 1, "more": {"unit price": 2}}')
    send(cluster, "Dropped", "kept")
    send(cluster, "Deleted", "unwanted")
    assert sync_at(-3, topics=()) is None  # a new store has missed nothing
    shutil.rmtree(lake / "Deleted")
    send(cluster, "Filler", *["x" * 2500] * 2)
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    with caplog.at_level("INFO", "commitlake"):
        assert sync_at(-2) is None
    assert "Deleted, Dropped: not in `topic`" in caplog.text
    assert store.snapshot().file_count(COMMITLOG) == 2  # one per segment

    # No round ran at 04:00, and a `maintain` at 05:00 skipped retention. No idle or left-out table holds it up.
    manual = ("maintain", "manual", at_four + HOUR_MS, 1.0, "ok", "{}")
    commit(tables, lambda snapshot: Plan((snapshot.append_unnumbered(JOB_RUNS, [manual]),)))
    assert sync_at(2).segments_expired == 1
    assert (registered(store), query(lake / "Dropped", "body_text")) == (
        {"Orders", "Filler", "Dropped"},
        [("kept",)],
    )
    send(cluster, "Orders", '{"id": "A-2", "more": "none"}')
    assert sync_at(3) is None
    assert query(lake / "Orders") == [("1", '{"unit price":2}'), ("A-2", "none")]
    assert [
        daily_maintenance.is_maintenance_due(store.snapshot(), at_four + hours * HOUR_MS)
        for hours in (23, 24)
    ] == [
        False,
        True,
    ]


def test_failover_and_erasure(cluster, spark, store, tmp_path):
    master, slave, lake = Store(spark, store.uri), Store(spark, tmp_path / "slave"), tmp_path / "lake"
    send(cluster, "Orders", '{"id": 1}', '{"id": 2}')
    master.sync(cluster.address, to=lake)
    slave.replicate(master=master.uri)
    send(cluster, "Orders", '{"id": 3, "paid": 5}')
    master.sync(cluster.address, to=lake)
    with unreadable_rest():
        slave.promote(accept_loss=True)
    with pytest.raises(StoreError) as rejected:
        slave.sync(cluster.address, to=lake)
    assert rejected.value.code == "TARGET_OF_ANOTHER_STORE"
    slave.sync(cluster.address, to=lake, take_over=True)
    assert query(lake / "Orders") == [(1, None), (2, None), (3, 5)]
    slave.maintain(forget_replica=master.uri, scheduled=True)
    slave.erase("id = 2", "ticket 1", topic="Orders")
    send(cluster, "Orders", '{"id": "A-4"}')  # rebuilds the table
    slave.sync(cluster.address, to=lake)
    assert query(lake / "Orders") == [("1", None), ("3", 5), ("A-4", None)]


def test_rounds_outlast_outages_and_refused_topics(cluster, spark, store, commitlake, tmp_path, monkeypatch):
    monkeypatch.setattr(backoff, "FIRST_PAUSE_SECONDS", 0)
    api = Store(spark, store.uri)
    job = SyncJob(Run("sync", store.uri), cluster.address, str(tmp_path / "lake"))
    api.create_topic("Closed", perm="R")
    send(cluster, "Closed", "a")
    send(cluster, "Open", "b")
    rejected = failed_round(job)
    assert (rejected.code, rejected.result.written) == ("TOPIC_NOT_WRITABLE", 1)
    api.update_topic("Closed", perm="RW")
    cluster.fault = lambda *_: None
    outage = failed_round(job)
    assert (outage.code, str(outage)[:11]) == ("ROCKETMQ_UNREACHABLE", "Name server")
    cluster.fault = None
    assert job.run_round().written == 1

    # The command that the error names gets past a recreated topic, while the job keeps running.
    cluster.a.queues["Open", 0].clear()
    changed = failed_round(job)
    assert changed.code == "ROCKETMQ_QUEUE_CHANGED"
    assert commitlake(*changed.remedy.arguments).exit_status == 0
    assert job.run_round().failed_queues == 0


def test_columns_as_other_engines_read_them(cluster, spark, store, tmp_path):
    body = {"message": "a", "Body_Error": "b", "message_offset": 2**64, "id": 1, "ID": "c", "a.b": {"x y": 1}}
    send(cluster, "Orders", *[json.dumps(body)] * 2)
    Store(spark, store.uri).sync(cluster.address, to=tmp_path / "lake")
    columns = "body_message, body_Body_Error, message_offset_2, id, a_b.x_y, body_error"
    assert query(tmp_path / "lake/Orders", columns) == [("a", "b", 2**64, 1, 1, None)] * 2


def test_feed_gains_topics_while_a_failing_table_pauses(cluster, spark, store, tmp_path, monkeypatch):
    monkeypatch.setattr(backoff, "FIRST_PAUSE_SECONDS", 3600)
    monkeypatch.setattr("commitlake.pipelines.workflows.sync.operation.DISPATCH_SECONDS", 3600)
    lake, write_table, attempts = tmp_path / "lake", rounds.write_table, []
    job = SyncJob(Run("sync", store.uri), cluster.address, str(lake))

    def fail_for_carts(change, *arguments):
        if change.target.uri.endswith("carts"):
            attempts.append(change)
            raise OSError("Permission denied")
        return write_table(change, *arguments)

    monkeypatch.setattr(rounds, "write_table", fail_for_carts)
    send(cluster, "Binlog", *(canal("INSERT", {"id": n, "item": "tea"}) for n in "12"))
    first = failed_round(job)
    assert (first.code, first.result.decisions["Binlog"][:7]) == ("TARGET_REFRESH_FAILED", "a Canal")

    send(cluster, "Binlog", "expired", canal("DELETE", {"id": "1", "item": "tea"}))
    cluster.a.min_offsets["Binlog", 0] = 3
    send(cluster, "Later", canal("INSERT", {"id": "7", "item": "rice"}).replace("carts", "wishes"))
    assert (failed_round(job).result.lost, len(attempts)) == (1, 1)
    assert query(lake / "canal/shop/wishes", "id, item", "id") == [(7, "rice")]
    failed_round(job)
    before = spark_jobs(spark)
    assert (failed_round(job).code, spark_jobs(spark)) == ("TARGET_REFRESH_FAILED", before)

    found = samples(Store(spark, store.uri).metrics().text)
    assert found["feed_table_problems", "broker-a", "stopped", "shop.carts", f"{lake}/canal"] == 1
    assert [found["archive_lost_messages", "broker-a", topic] for topic in ("Binlog", "Later")] == [1, 0]
    assert 0 < time.time() - found["archive_last_loss_timestamp_seconds", "broker-a", "Binlog"] < 3600

    monkeypatch.setattr(rounds, "write_table", write_table)
    monkeypatch.setattr(backoff.Pause, "is_over", True)
    job.run_round()
    assert query(lake / "canal/shop/carts", "id, item", "id") == [(2, "tea")]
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

    # A table with a user's options is not sync's to delete.
    api.create_topic("Own")
    api.materialize("Own", to=lake / "Own", select="length(body_text) > 0 AS has_text")
    send(cluster, "Own", canal("INSERT", {"id": "2", "item": "rice"}))
    second = api.sync(cluster.address, to=lake).decisions
    assert (second["Binlog"][:7], second["Stock"][:4]) == ("a Canal", "text")
    assert query(lake / "canal/shop/carts", "id, item", "id") == [(1, "tea"), (2, "rice")]
    assert query(lake / "Own", "has_text") == [(True,)]
    assert query(lake / "Stock", "body_text") == [(f'{{"sku-{n}": {n}}}',) for n in range(120)]
    # Erasures reach only registered tables.
    assert (
        registered(store) == {path.name for path in lake.iterdir()} == {"Stock", "Own", "canal", "debezium"}
    )
