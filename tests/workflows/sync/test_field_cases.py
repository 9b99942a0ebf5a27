"""Messages that routine database work produces, through `sync`. The expected results are model-labelled."""

import base64
import json
import re
from decimal import Decimal

import pytest

from commitlake import PartialFailureError, Store
from tests.lake.feeds.recordings import apart_from_start
from tests.paths import DATA
from tests.workflows.sync.lakes import query

pytestmark = pytest.mark.slow


def send(cluster, case, database="shop", table="orders", lines=slice(None)):
    """Send a case's messages under names of their own, so that several cases share one round."""
    for line in (DATA / "sync" / f"{case}.jsonl").read_text().splitlines()[lines]:
        message = json.loads(line.replace("shop", database).replace("orders", table))
        topic, queue = f"{database}_{message['topic']}", message.get("queue_id", 0)
        cluster.create(topic, queues=4, brokers="a")
        body = message.get("body") or base64.b64decode(message["body_base64"])
        cluster.a.add(topic, queue, body, stored_ms=1_790_000_000_000 + cluster.a.log_end)
        if "keys" in message:
            cluster.a.queues[topic, queue][-1].properties += f"KEYS\x01{message['keys']}\x02"


def rows(table):
    return query(table, "* EXCLUDE (message_offset)", "id")


def test_tables_equal_their_sources(cluster, spark, store, tmp_path):
    api, lake = Store(spark, store.uri), tmp_path / "lake"
    expected = {
        "create-on-queue-zero": ("canal", [(1, "open"), (2, "open")]),
        "decimal-without-scale": ("canal", [(1, "19.99"), (2, "0.40")]),
        "initial-load": ("canal", [(1, "open"), (2, "open")]),
        "rename-to-other-database": ("canal", [(3, "open")]),
        "swap-topic-per-table": ("canal", [(1, "open"), (2, "paid"), (3, "open")]),
        "connect-decimal": ("debezium", [(1, Decimal("19.99"))]),
        "decimal-as-number": ("debezium", [(1, 1500)]),
        "event-body-debezium": ("debezium", [(1, "open"), (2, "open")]),
    }
    for number, case in enumerate(expected):
        send(cluster, case, f"db{number}", f"t{number}")
    api.sync(cluster.address, to=lake)
    for number, (case, (changes, wanted)) in enumerate(expected.items()):
        assert rows(lake / changes / f"db{number}" / f"t{number}") == wanted, case
    assert [each.table for each in apart_from_start(api.materialize()) if each.problem] == []
    assert [each.name for each in (lake / "canal" / "backup").iterdir()] == ["t3_2025"]


def test_unsupported_messages_name_the_setting(cluster, spark, store, commitlake, tmp_path, caplog):
    api, lake = Store(spark, store.uri), tmp_path / "lake"
    for number, case in enumerate(("canal-protobuf", "debezium-without-schemas", "statement-binlog")):
        send(cluster, case, f"db{number}")
    cluster.create("Maxwell", brokers="a")
    cluster.a.add(
        "Maxwell", 0, '{"database": "shop", "table": "t", "type": "insert", "ts": 1, "data": {"id": 1}}'
    )
    api.sync(cluster.address, to=lake)
    for word in ("flatMessage=true", "schemas.enable=true", "binlog_format=ROW", "Maxwell's format"):
        assert caplog.text.count(word) == 1, word
    (table,) = api.materialize().tables
    assert (table.table, table.status) == ("db2.orders", "inexact")
    assert commitlake(*table.problem.split("`")[1].split()[1:]).exit_status == 0
    assert [each.status for each in apart_from_start(api.materialize())] == ["ok"]


@pytest.mark.parametrize("is_one_server", [False, True])
def test_second_server_stops_a_table_until_the_user_decides(
    cluster, spark, store, commitlake, tmp_path, is_one_server
):
    api, feed = Store(spark, store.uri), tmp_path / "lake" / "debezium"
    send(cluster, "two-servers-debezium", lines=slice(2))
    api.sync(cluster.address, to=feed.parent)
    send(cluster, "two-servers-debezium", lines=slice(2, 3))
    with pytest.raises(PartialFailureError) as raised:
        api.sync(cluster.address, to=feed.parent)
    assert (raised.value.code, rows(feed / "shop/orders")) == (
        "FEED_SOURCES_MIXED",
        [(1, "east"), (2, "east")],
    )
    arguments = raised.value.remedy.arguments
    arguments = [each.replace("west=", "default=") for each in arguments] if is_one_server else arguments
    run = commitlake(*arguments, "--source", "north=nowhere")
    assert run.exit_status == 0
    assert re.findall("--source (.*) matches no connector", run.stderr) == ["'north=nowhere'"]
    assert api.sync(cluster.address, to=feed.parent).failed_steps == 0
    separate = {"shop": [(1, "east"), (2, "east")], "west_shop": [(3, "west")]}
    found = {each.parent.name: rows(each) for each in feed.glob("*/orders")}
    assert found == ({"shop": [(3, "west")]} if is_one_server else separate)


@pytest.mark.parametrize("options", [(), ("--every", 1, "--for", 0)])
def test_each_command_reports_a_stopped_table_once(cluster, store, commitlake, tmp_path, options):
    send(cluster, "two-servers-debezium", lines=slice(3))
    sync = ("sync", "--namesrv", cluster.address, "--to", tmp_path / "lake")
    for command in (sync, ("materialize",), ("run_cycle", "--materialize")):
        run = commitlake(*command, "--store", store.uri, *options)
        assert (run.exit_status, run.stderr.count("shop.orders is not being updated")) == (1, 1), run.stderr
