"""Each command that `sync` prints is run as printed, and resolves its cause."""

import re
import shlex

import pytest
from deltalake import DeltaTable

from commitlake import PartialFailureError, Store
from commitlake.pipelines.brokers.remoting.access import Endpoint, resolve_access
from tests.workflows.sync.lakes import canal, query

STORED_MS = 1_700_000_000_000


def run_remedies(commitlake, sync):
    """Run the commands in the error of a sync, and return that error."""
    with pytest.raises(PartialFailureError) as raised:
        sync()
    printed = [shlex.split(each) for each in re.findall("`commitlake (.*?)`", str(raised.value))]
    assert list(raised.value.remedy.arguments) == printed[0]
    for arguments in printed:
        if "--unregister" not in arguments:  # the alternative to taking over
            assert (run := commitlake(*arguments)).exit_status == 0, run.stderr
    return raised.value


@pytest.mark.quick
def test_remedies_have_every_connection_option():
    endpoint = Endpoint("a:1,b:2", "shop", "v2", tls=True, tls_server_name="mq")
    assert shlex.join(resolve_access(endpoint).options) == (
        "--namesrv 'a:1;b:2' --namespace shop --namespace-v2 v2 --tls-server-name mq --tls"
    )


@pytest.mark.slow
def test_recovery_neither_repeats_nor_skips(cluster, spark, store, commitlake, tmp_path):
    api, lake = Store(spark, store.uri), tmp_path / "the lake"

    def send(topic, queue, *numbers, **fields):
        for number in numbers:
            cluster.a.add(topic, queue, str(number), stored_ms=STORED_MS + number, **fields)

    for topic in ("Failover", "Recreated", "Damaged"):
        cluster.create(topic, queues=2, brokers="a")
    send("Failover", 0, 1, 2, 3)
    send("Failover", 1, 4, 5)
    send("Recreated", 0, 1, 90)
    api.sync(cluster.address, to=lake)

    del cluster.a.queues["Failover", 0][1:], cluster.a.queues["Failover", 1][1:]
    send("Failover", 0, 10, 11, 12)
    cluster.a.queues["Recreated", 0].clear()
    send("Recreated", 0, 91)
    send("Damaged", 0, 1, is_corrupt=True)
    send("Damaged", 0, 2)
    run_remedies(commitlake, lambda: api.sync(cluster.address, to=lake))
    api.sync(cluster.address, to=lake)
    assert {each.name: query(each, "body_text::int", "1") for each in lake.iterdir()} == {
        "Failover": [(1,), (2,), (3,), (4,), (5,), (10,), (11,), (12,)],
        "Recreated": [(1,), (90,), (91,)],
        "Damaged": [(2,)],
    }


@pytest.mark.slow
def test_rebuild_and_take_over(cluster, harness, commitlake, tmp_path):
    first, lake = harness(), tmp_path / "the lake"
    for topic, body in (("Orders", '{"id": 1}'), ("Binlog", canal("INSERT", {"id": "1", "item": "tea"}))):
        cluster.create(topic, brokers="a")
        cluster.a.add(topic, 0, body)
    api = Store(first.store.spark, first.store.uri)
    api.sync(cluster.address, to=lake)
    for table in ("Orders", "canal/shop/carts"):
        DeltaTable(lake / table).update(new_values={"id": 7})
    cluster.a.add("Orders", 0, '{"id": 2}')
    cluster.a.add("Binlog", 0, canal("INSERT", {"id": "2", "item": "rice"}))
    assert run_remedies(commitlake, lambda: api.sync(cluster.address, to=lake)).code == "TARGET_MODIFIED"

    moved = Store(first.store.spark, first.copied("moved").store.uri)
    error = run_remedies(commitlake, lambda: moved.sync(cluster.address, to=lake))
    assert error.code == "TARGET_OF_ANOTHER_STORE"
    assert moved.sync(cluster.address, to=lake).failed_steps == 0
    assert query(lake / "Orders", "id") == query(lake / "canal/shop/carts", "id") == [(1,), (2,)]
