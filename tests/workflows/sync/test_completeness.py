"""The time through which `sync` has made each table complete, and the tables that it reports as changed."""

import json
import os
import re
import shlex
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from commitlake import BadInput, PartialFailureError, Store, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake import tables as operation
from commitlake.pipelines.storage.log import time_marks
from commitlake.pipelines.storage.log.time_marks import ARCHIVED, TimeMark, read_marks, record_marks
from commitlake.pipelines.workflows.sync.operation import SyncJob
from tests.harness import START_MS
from tests.monitoring.metrics.test_metrics import samples
from tests.workflows.sync.lakes import canal, creation

pytestmark = pytest.mark.slow
MINUTE_MS = 60_000


class Lake:
    """A `sync` whose rounds run at given minutes after START_MS."""

    def __init__(self, cluster, spark, store, tmp_path):
        self.api, self.run = Store(spark, store.uri), Run("sync", store.uri, START_MS)
        self.job = SyncJob(self.run, cluster.address, str(tmp_path / "lake"))

    def round_at(self, minute):
        self.run.fixed_now_ms = START_MS + minute * MINUTE_MS
        try:
            return self.job.run_round()
        except PartialFailureError as failure:
            return failure.result

    def minutes(self):
        return {
            each.name.removeprefix("lake."): each.complete_ms and (each.complete_ms - START_MS) / MINUTE_MS
            for each in self.api.tables().tables
        }


def change(minute, table="carts", database="shop", **more):
    body = json.loads(canal("INSERT", {"id": str(minute), "item": "tea"}, table))
    time_ms = START_MS + minute * MINUTE_MS
    return json.dumps(body | {"database": database, "es": time_ms, "ts": time_ms, "id": minute} | more)


def created(table="carts", database="shop"):
    return change(0, table, database, **creation(table))


def test_topics_are_complete_through_their_last_whole_archiving(
    cluster, spark, store, commitlake, tmp_path, monkeypatch
):
    cluster.create("Busy")
    cluster.create("Idle", brokers="a")
    cluster.b.add("Busy", 0, '{"id": 1}')
    cluster.a.add("Idle", 0, "text")
    lake = Lake(cluster, spark, store, tmp_path)
    api = lake.api
    assert lake.round_at(1).changed_tables == ("lake.busy", "lake.idle")

    commits = set(Path(store.uri).rglob("_delta_log/*.json"))
    api.archive(cluster.address, all_topics=True, now_ms=START_MS + 2 * MINUTE_MS)
    assert lake.minutes() == {"busy": 2, "idle": 2}
    assert commits == set(Path(store.uri).rglob("_delta_log/*.json"))

    # Only Busy has a message that its table lacks.
    cluster.a.add("Busy", 0, '{"id": 2}')
    api.archive(cluster.address, all_topics=True, now_ms=START_MS + 3 * MINUTE_MS)
    assert lake.minutes() == {"busy": 2, "idle": 3}

    # A slave that may lag answers for one broker, and then that broker is gone.
    cluster.slaves, cluster.b.slave_read_enable = {"broker-b"}, True
    assert lake.round_at(4).failed_queues == 0
    cluster.slaves, cluster.advertised["broker-b"] = set(), None
    assert lake.round_at(5).failed_queues == 1
    assert lake.minutes() == {"busy": 3, "idle": 5}
    gauges = samples(api.metrics().text).items()
    assert {key[2:]: value - START_MS / 1000 for key, value in gauges if "complete_time" in key[0]} == {
        ("ok", "lake.busy"): 180,
        ("ok", "lake.idle"): 300,
    }

    until = START_MS + 5 * MINUTE_MS
    waiting = ("tables", "--store", store.uri, "--wait-until", until, "--timeout", 0, "--output", "json")
    (printed,) = commitlake(*waiting, "--table", "Idle").lines
    assert json.loads(printed)["complete_ms"] == until
    late = commitlake(*waiting)
    assert (late.exit_status, late.result["error_code"]) == (1, "TABLES_NOT_COMPLETE")
    assert "lake.busy: Topic Busy has not been archived" in late.stderr
    for names, options, error, code in (
        ("lake.idle,lake.later", {"wait_until": until, "timeout": 0}, StoreError, "TABLES_NOT_COMPLETE"),
        ("!*", {"wait_until": until, "timeout": 0}, StoreError, "TABLES_NOT_COMPLETE"),
        ("lake.later", {}, BadInput, "TARGET_NOT_FOUND"),
        ((), {"timeout": 5}, BadInput, "MISSING_OPTION"),
        ((), {"wait_until": until, "timeout": float("nan")}, BadInput, "INVALID_OPTION"),
    ):
        with pytest.raises(error) as refused:
            api.tables(names, **options)
        assert refused.value.code == code

    # The broker returns while `tables` waits.
    cluster.advertised.clear()
    pause = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: lake.round_at(6))
    monkeypatch.setattr(operation, "time", pause)
    found = api.tables("lake.b*", wait_until=until).tables
    assert [(each.name, each.rows, each.complete_ms) for each in found] == [
        ("lake.busy", 2, until + MINUTE_MS)
    ]

    # A queue is removed with a message that no run has seen, and a new topic gets no table.
    cluster.b.add("Busy", 0, '{"id": 3}')
    del cluster.b.topics["Busy"]
    cluster.create("New")
    cluster.a.add("New", 0, "text")
    monkeypatch.setattr(lake.job._lake, "refresh", lambda *_, **__: None)
    lake.round_at(7)
    lossy = commitlake(*waiting, "--table", "lake.busy")
    assert (lossy.exit_status, "A queue of Busy was removed" in lossy.stderr) == (1, True)
    assert commitlake(*shlex.split(re.findall("`commitlake (.*?)`", lossy.stderr)[-1])).exit_status == 0
    assert lake.minutes() == {"busy": 6, "idle": 7}
    lake.round_at(8)
    waiting = ("tables", "--store", store.uri, "--wait-until", START_MS + 8 * MINUTE_MS, "--timeout", 0)
    for more in ((), ("--table", "lake.*")):
        late = commitlake(*waiting, *more)
        assert (late.exit_status, "Topic New may have tables" in late.stderr) == (1, True)
    for names in ("!lake.new", "lake.busy"):
        assert commitlake(*waiting, "--table", names).exit_status == 0


def test_feed_tables_are_complete_through_their_databases_time(cluster, spark, store, tmp_path, monkeypatch):
    cluster.create("Binlog")
    cluster.a.add("Binlog", 0, created(), created("heartbeat"), created("leads", "crm"))
    cluster.a.add("Binlog", 0, change(1), change(2, "heartbeat"), change(9, "leads", "crm"))
    lake = Lake(cluster, spark, store, tmp_path)
    lake.round_at(10)
    assert lake.minutes() == {"crm_leads": 9, "shop_carts": 2, "shop_heartbeat": 2}

    # Neither a snapshot's row nor a time in the future shows how far Canal has come. A truncation is a change.
    future = change(3, "leads", "crm", es=time.time_ns() // 10**6 + 60 * MINUTE_MS)
    truncation = change(4, type="TRUNCATE", isDdl=True, sql="TRUNCATE TABLE shop.carts", data=None)
    cluster.a.add("Binlog", 0, change(5, "heartbeat", type="INIT"), future, truncation)
    result = lake.api.sync(cluster.address, to=tmp_path / "lake", now_ms=START_MS + 20 * MINUTE_MS)
    assert result.changed_tables == ("lake.crm_leads", "lake.shop_carts", "lake.shop_heartbeat")
    assert lake.minutes() == {"crm_leads": 9, "shop_carts": 2, "shop_heartbeat": None}

    # With a second queue, a change counts once a later one has arrived and one more round has read the queues.
    cluster.b.add("Binlog", 0, change(21, "heartbeat"))
    result = lake.api.sync(cluster.address, to=tmp_path / "lake", now_ms=START_MS + 30 * MINUTE_MS)
    assert result.changed_tables == ("lake.shop_heartbeat",)
    cluster.b.add("Binlog", 0, change(31, "heartbeat"))
    lake.round_at(40)
    assert lake.minutes()["shop_carts"] == 2
    lake.round_at(50)
    assert lake.minutes()["shop_carts"] == lake.minutes()["shop_heartbeat"] == 21

    # The feed has yet to read the first message of a table, whose name may match the pattern.
    cluster.create("Clicks")
    cluster.a.add("Clicks", 0, "text")
    lake.round_at(60)
    waiting = {"wait_until": START_MS + 60 * MINUTE_MS, "timeout": 0}
    assert lake.api.tables("lake.cl*", **waiting).listed == 1
    cluster.a.add("Binlog", 0, change(41, "later"))
    monkeypatch.setattr(lake.job._lake, "refresh", lambda *_, **__: None)
    lake.round_at(70)
    with pytest.raises(StoreError, match="Topic Binlog may have tables"):
        lake.api.tables("lake.cl*", wait_until=START_MS + 70 * MINUTE_MS, timeout=0)


def test_table_with_its_own_topic_needs_a_heartbeat_there(cluster, spark, store, tmp_path):
    for topic, *bodies in (("shop_carts", created(), change(1)), ("shop_heartbeat", change(5, "heartbeat"))):
        cluster.create(topic, brokers="a")
        cluster.a.add(topic, 0, *bodies)
    api, waiting = Store(spark, store.uri), {"wait_until": START_MS + 4 * MINUTE_MS, "timeout": 0}
    options = {"to": tmp_path / "lake", "tables": "!shop.heartbeat*"}
    api.sync(cluster.address, **options)
    with pytest.raises(StoreError, match=r"in the topic shop_heartbeat.*dynamicTopic"):
        api.tables(**waiting)
    cluster.a.add("shop_carts", 0, change(6, "heartbeat_carts"))
    api.sync(cluster.address, **options)
    assert [(each.name, each.status) for each in api.tables(**waiting).tables] == [("lake.shop_carts", "ok")]


@pytest.mark.parametrize("is_local", [True, False])
def test_marks_outlast_killed_and_concurrent_writers(store, monkeypatch, is_local):
    if not is_local:
        monkeypatch.setattr(time_marks, "path_on_disk", lambda *_: None)
    run, directory = Run("archive", store.uri), Path(store.uri, ARCHIVED)
    first, second, ahead = TimeMark(1, 10, 0), TimeMark(2, 20, 0), TimeMark(2**60, 15, 0)
    record_marks(run, ARCHIVED, {("A",): first, ("B",): first})
    (file,) = directory.glob("*.json")
    for name in ("killed.json", "unfinished.json"):
        (directory / name).write_bytes(file.read_bytes()[:20])
    os.utime(directory / "killed.json", (0, 0))
    (directory / "concurrent.json").write_text(
        json.dumps([{"keys": [["A"], ["C"]], "marks": [first, ahead]}])
    )
    record_marks(run, ARCHIVED, {("A",): second})
    assert read_marks(store, ARCHIVED) == {("A",): (first, second), ("B",): (first,), ("C",): (first,)}
    (
        directory / "unfinished.json"
    ).unlink()  # its writer may have been about to delete the files that it merges
    assert len(list(directory.glob("*.json"))) == 1
