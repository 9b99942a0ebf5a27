"""What `sync` does and says when messages change, also after retention."""

import json
import logging
import time
from decimal import Decimal

import pytest
from deltalake import DeltaTable

from commitlake import BadInput, PartialFailureError, Store
from tests.workflows.sync.lakes import canal, canal_create, query

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000
ODD = 2**53 + 1


def send(cluster, topic, *bodies):
    cluster.create(topic, brokers="a")
    cluster.a.add(topic, 0, *(each if isinstance(each, str) else json.dumps(each) for each in bodies))


def test_table_continues_after_its_messages_expire(cluster, spark, new_store, tmp_path, caplog):
    caplog.set_level(logging.INFO, "commitlake")
    settings = {"mappedFileSizeCommitLog": "4096", "clockAheadMaxSec": "0"}
    store, table = Store(spark, new_store(**settings).uri), tmp_path / "lake" / "Orders"
    noon = (time.time_ns() // 10**6 // (24 * HOUR_MS) - 1) * 24 * HOUR_MS + 12 * HOUR_MS

    def sync(hours=3):
        caplog.clear()
        store.sync(cluster.address, to=table.parent, now_ms=noon + hours * HOUR_MS)
        return caplog.text

    padding = {"n": 1, "pad": "x" * 2500}
    send(cluster, "Orders", padding | {"n": ODD, "amount": 2.5, "old code": "A-1"}, padding, "hello")
    said = sync(hours=0)
    assert ("'old code' is old_code" in said, "1 new row with NULL fields" in said) == (True, True)
    assert "the tables have caught up" in said
    columns = {each.name: each.metadata for each in DeltaTable(table).schema().fields}
    assert columns["old_code"]["comment"] == "The field 'old code'"
    assert store.maintain(retention_hours=1, now_ms=noon + 2 * HOUR_MS).segments_expired == 1

    send(cluster, "Orders", {"n": 0.5, "amount": "12.50"})
    said = sync()
    assert "changed n from BIGINT to DECIMAL(38,1) to fit" in said
    assert ("old_code" in said, "NULL fields" in said) == (False, False)
    rows = [(ODD, 2.5, "A-1"), (1, None, None), (None, None, None), (Decimal("0.5"), 12.5, None)]
    assert query(table, "n, amount, old_code") == rows

    # A recorded schema that does not hold the expired row stops the table, until the advice is followed.
    store.set_body_schema("Orders", "n INT")
    with pytest.raises(PartialFailureError, match="delete-body-schema") as stopped:
        sync()
    assert stopped.value.code == "TARGET_HAS_EXPIRED_ROWS"
    store.delete_body_schema("Orders")
    sync()
    assert query(table, "n, amount, old_code") == rows


def test_stray_message_in_a_feed_can_be_ignored(cluster, spark, store, commitlake, tmp_path):
    api, feed = Store(spark, store.uri), tmp_path / "lake" / "canal"
    inserts = (canal("INSERT", {"id": n, "item": "tea"}) for n in "12")
    send(cluster, "Binlog", canal_create(), *inserts, "hello", "test")
    api.sync(cluster.address, to=feed.parent)
    with pytest.raises(BadInput, match="in topic Binlog"):
        api.materialize(to=str(feed), ignore_unreadable=0)
    (table,) = api.materialize(to=str(feed)).tables
    assert (table.status, "like 1 earlier one" in table.problem) == ("inexact", True)
    advice = table.problem.partition("`commitlake ")[2].partition("`")[0].split()
    ran = commitlake(*advice)
    assert (ran.exit_status, [each["status"] for each in ran.result["tables"]]) == (0, ["ok"]), ran.stderr
    assert "no problems remain in shop." in ran.stderr
    assert [each.status for each in api.materialize(to=str(feed), rebuild=True).tables] == ["ok"]


def test_feed_keeps_the_tables_that_materialize_selected(cluster, spark, store, tmp_path, caplog):
    api, feed = Store(spark, store.uri), tmp_path / "lake" / "canal"

    def insert(key, *tables):
        send(cluster, "Binlog", *(canal("INSERT", {"id": key, "item": "tea"}, table) for table in tables))
        api.sync(cluster.address, to=feed.parent)

    def keys():
        return {each.name: [key for (key,) in query(each, "id", "id")] for each in (feed / "shop").iterdir()}

    insert("1", "carts", "audit")
    api.materialize(to=str(feed), tables="shop.carts", rebuild=True)
    insert("2", "carts", "audit", "logs")
    assert keys() == {"carts": [1, 2], "audit": [1]}
    (warning,) = (each for each in caplog.messages if "`tables`" in each)
    assert ("shop.audit" in warning, "shop.carts" in warning) == (True, False)
    caplog.clear()
    api.materialize(to=str(feed), tables="*", rebuild=True)
    insert("3", "carts", "audit", "logs")
    assert keys() == {"carts": [1, 2, 3], "audit": [1, 2, 3], "logs": [2, 3]}
    assert "`tables`" not in caplog.text
