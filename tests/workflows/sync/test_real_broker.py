"""`sync` as a process: from a real broker to tables that DuckDB and delta-rs read, through a kill."""

import json

import pytest

from tests.brokers.remoting.real_cluster import ADMIN, real_cluster
from tests.lake.feeds.recordings import assert_equals_source, recording
from tests.scenarios.processes import end, kill_when, start
from tests.workflows.sync.lakes import query


@pytest.mark.slow
def test_tables_equal_the_database_after_a_kill(tmp_path, monkeypatch):
    for name, value in ADMIN.items():
        monkeypatch.setenv(name, value)
    recorded, lake = recording("canal-a"), tmp_path / "lake"
    feed = [{"body": each["body"], "queue": 0} for each in recorded.records]
    orders = [{"id": n, "amount": n + 0.5, **({"coupon": f"c{n}"} if n >= 30 else {})} for n in range(40)]
    with real_cluster(5, tmp_path, ["broker-a"]) as servers:
        for topic in ("Orders", "Binlog"):
            servers.do("create", topic=topic, queues=2)
        arguments = ["sync", "--store", tmp_path / "store", "--namesrv", servers.namesrv, "--to", lake]
        arguments += ["--time-zone", recorded.time_zone]
        servers.send("Orders", map(json.dumps, orders[:20]))
        servers.do("send", topic="Binlog", messages=feed[:50])
        # In the middle of the feed's round.
        kill_when(start(*arguments, "--every", 1), lake / "canal/shop/*/*.parquet", 2, with_jvm=True)
        servers.send("Orders", map(json.dumps, orders[20:]))
        servers.do("send", topic="Binlog", messages=feed[50:])
        status, output = end(start(*arguments))
    assert status == 0, output
    expected = [(each["id"], each["amount"], each.get("coupon")) for each in orders]
    assert query(lake / "Orders", order="id") == expected
    for name, table in recorded.tables.items():
        assert_equals_source(f"{lake}/canal/{name.replace('.', '/')}", table)
        assert query(lake.joinpath("canal", *name.split(".")), "count(*)", "1") == [(len(table["rows"]),)]
