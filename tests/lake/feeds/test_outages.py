"""A broker stops with changes that have not been archived, and newer ones of their keys arrive through another."""

import json
from contextlib import suppress

import pytest

from commitlake import PartialFailureError, Store
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.late_changes import first_overtaking
from commitlake.pipelines.lake.feeds.model.source_table import Watermark
from commitlake.pipelines.lake.feeds.ordering.canal import event_order
from commitlake.pipelines.lake.feeds.writing.watermarks import AppliedRound
from tests.brokers.remoting.real_cluster import ADMIN, real_cluster
from tests.lake.feeds.messages import Feed, canal_ddl, person, postgres_row
from tests.lake.feeds.recordings import apart_from_start, log_row, read_rows
from tests.lake.feeds.test_loads import Reading, known_feed_id, refresh, update  # noqa: F401
from tests.lake.feeds.test_operations import differences

FIELDS = [{"type": "int32", "field": "id"}, {"type": "string", "field": "name", "optional": True}]
KEPT = "__debezium_unavailable_value"


def stamped(body, batch):
    return body | {"id": batch, "ts": 1_790_000_000_000 + 100 * batch}


def via(broker, batch, body):
    sent = stamped(body, batch)
    return log_row("Feed", sent) | {"append_id": f"archive M {sent['ts']} 0 0 broker-{broker}"}


def record(op, lsn, key, name=None, table="t"):
    side = "before" if op == "d" else "after"
    return postgres_row(op, lsn, FIELDS, table=table, **{side: {"id": key, "name": name}})


def statuses(result):
    return {each.table: each.code or each.status for each in apart_from_start(result)}


@pytest.mark.quick
@pytest.mark.parametrize(
    ("stamp", "is_whole", "start"),
    [(25, False, 2500), (20, False, 1000), (10, True, 300), (10, False, None)],
)
def test_search_starts_at_the_first_round_with_a_newer_change(stamp, is_whole, start):
    """The second round is of an earlier release, which did not record its first change."""
    rounds = [(2500, 3000, 30), (0, 2000, 20), (300, 1000, 10)]
    history = [AppliedRound(first, end, Watermark(stamp=last)) for first, end, last in rounds]
    assert first_overtaking(history + [None] * (not is_whole), event_order, stamp) == start


@pytest.mark.slow
def test_table_whose_move_to_another_database_overtook_it_is_reported(harness):
    feed = Feed(harness())
    feed.append(via("b", 3, canal_ddl("ALTER TABLE t RENAME TO backup.t") | {"database": "backup"}))
    feed.refresh()
    feed.append(
        via("a", 1, canal_ddl("CREATE TABLE t (id int PRIMARY KEY, name varchar(20))")),
        via("a", 2, person("INSERT", (1, "moved"))),
        via("a", 4, person("INSERT", (2, "later"), database="backup")),
    )
    assert statuses(feed.refresh()) == {"backup.t": "FEED_ROWS_MISSING", "shop.t": "FEED_OUT_OF_ORDER"}
    assert statuses(feed.refresh(rebuild=True)) == {"backup.t": "ok", "shop.t": "dropped"}
    assert feed.rows("backup/t") == [(1, "moved"), (2, "later")]


@pytest.mark.slow
def test_canal_changes_apply_in_their_order(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(
        via("a", 1, canal_ddl("CREATE TABLE t (id int PRIMARY KEY, name varchar(20))")),
        via("a", 2, person("INSERT", (1, "new"), (2, "new"), (3, "new"))),
    )
    feed.refresh()
    feed.append(via("b", 5, update(1, "shipped")), via("b", 5, person("DELETE", (2, "paid"))))
    feed.refresh()
    feed.append(via("b", 6, person("INSERT", (4, "new"))))
    retained = feed.refresh().next_offset
    feed.append(*(via("a", 3, update(key, "paid")) for key in (1, 2, 3)), via("a", 7, update(4, "paid")))
    expected = [(1, "shipped"), (3, "paid"), (4, "paid")]
    result = feed.refresh()
    assert (statuses(result), result.written, feed.rows()) == ({"shop.t": "ok"}, 2, expected)
    assert (statuses(feed.refresh(rebuild=True)), feed.rows()) == ({"shop.t": "ok"}, expected)

    # The newer changes expire before the older ones.
    monkeypatch.setattr(FeedLog, "complete_from", lambda *_: retained)
    assert (statuses(feed.refresh(rebuild=True)), feed.rows()) == ({"shop.t": "ok"}, expected)
    feed.append(via("a", 4, update(1, "packed")))
    assert statuses(feed.refresh()) == {"shop.t": "FEED_OUT_OF_ORDER"}


@pytest.mark.slow
def test_late_change_does_not_overwrite_a_load(harness):
    feed = Feed(harness())
    feed.append(via("a", 1, update(1, "new")), via("b", 3, update(1, "shipped")))
    reading = Reading(feed)
    feed.append(reading.part((1, "shipped"), (2, "paid")), reading.end())
    refresh(feed)
    feed.append(via("a", 2, update(1, "paid")), via("a", 2, update(2, "paid")))
    for rebuild in (False, True):
        assert (refresh(feed, rebuild=rebuild), feed.rows()) == (
            {"shop.t": "ok"},
            [(1, "shipped"), (2, "paid")],
        )
    assert differences(feed) == [0]


@pytest.mark.slow
def test_debezium_changes_apply_in_their_order(harness):
    feed = Feed(harness(), "debezium")
    feed.append(
        *(record("r", 1, key, "new") for key in (1, 2)),
        record("u", 20, 1, "shipped"),
        record("d", 21, 2),
        record("r", 1, 1, "new", "large"),
        record("u", 22, 1, KEPT, "large"),
        record("u", 23, 1, "shipped", "early"),
    )
    assert statuses(feed.refresh())["shop.public.early"] == "FEED_ROWS_MISSING"
    feed.append(
        *(record("u", 10 + key, key, "paid") for key in (1, 2)),
        record("u", 13, 1, "paid", "large"),
        record("c", 14, 1, "new", "early"),
    )
    assert {*statuses(feed.refresh()).values()} == {"ok"}
    rows = {table: feed.rows(f"shop/public/{table}") for table in ("t", "large", "early")}
    assert rows == {"t": [(1, "shipped")], "large": [(1, "paid")], "early": [(1, "shipped")]}


@pytest.mark.slow
@pytest.mark.nightly
def test_restart_of_a_real_broker(spark, tmp_path, monkeypatch):
    for name, value in ADMIN.items():
        monkeypatch.setenv(name, value)
    store, lake = Store(spark, str(tmp_path / "store")), tmp_path / "lake"

    def send(canal, debezium):
        """The producer takes the first of the queues that are available."""
        servers.do("send", topic="Canal", messages=[{"body": json.dumps(canal), "queue": 0}])
        messages = [{"body": debezium["body"].decode(), "queue": 0, "keys": '{"id":1}'}]
        servers.do("send", topic="Debezium", messages=messages)

    def synced():
        with suppress(PartialFailureError):  # a broker is down
            store.sync(servers.namesrv, to=str(lake))
        return [
            row["name"]
            for each in ("canal/shop/t", "debezium/shop/public/t")
            for row in read_rows(lake / each)
        ]

    with real_cluster(5, tmp_path, ["broker-a", "broker-b"]) as servers:
        for topic in ("Canal", "Debezium"):
            servers.do("create", topic=topic, queues=1)
        send(stamped(person("INSERT", (1, "new")), 1), record("r", 1, 1, "new"))
        assert synced() == ["new"] * 2
        send(stamped(update(1, "paid"), 2), record("u", 2, 1, "paid"))
        servers.do("stop", broker="broker-a")
        send(stamped(update(1, "shipped"), 3), record("u", 3, 1, "shipped"))
        assert synced() == ["shipped"] * 2
        servers.do("start", broker="broker-a")
        assert store.archive(servers.namesrv, all_topics=True).archived == 2
        assert synced() == ["shipped"] * 2
    for name in ("canal", "debezium"):
        assert {each.status for each in apart_from_start(store.materialize(to=str(lake / name)))} <= {"ok"}
