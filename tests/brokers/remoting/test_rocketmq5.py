"""A real RocketMQ 5.3.3 cluster: a name server, two brokers with ACL 2.0, and the remoting proxy."""

from contextlib import contextmanager

import pytest

from commitlake import Endpoint, PartialFailureError, RocketmqSource, Store
from commitlake.pipelines.brokers.archive import operation
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.errors import StoreError
from tests.brokers.remoting.real_cluster import ADMIN, SUBSCRIBER
from tests.brokers.remoting.round_trip import archive_and_publish, archived

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(start_cluster):
    started = start_cluster(5, "broker-a", "broker-b")
    for topic in ("Small", "DefaultHeartBeatSyncerTopic"):  # the proxy needs the second
        started.do("create", topic=topic, queues=1)
    started.do("start_proxy")
    started.send("Small", "abcd")
    return started


@pytest.fixture
def store(spark, store):
    return Store(spark, store.uri)


def test_servers_listen_on_loopback_only(servers):
    assert servers.listening_hosts() == {"127.0.0.1"}


def test_round_trip_through_proxy_over_tls(servers, use_keys, store):
    archive_and_publish(
        servers, store, Endpoint(servers.address("proxy"), tls_ca=servers.certificate), "Orders"
    )


def test_subscriber_reads_by_time(servers, use_keys):
    use_keys(SUBSCRIBER | {"ROCKETMQ_SECURITY_TOKEN": "token"})
    sent = servers.read("Small")
    start_ms = sent[1]["store_timestamp"]
    options = {
        "namesrv": servers.namesrv,
        "topic": "Small",
        "startingTime": str(start_ms),
        "namespaceV2": "n",
    }
    reader = RocketmqSource(options).reader(None)
    rows = [row for each in reader.partitions() for batch in reader.read(each) for row in batch.to_pylist()]
    assert [row["message_id"] for row in rows] == [
        m["message_id"] for m in sent if m["store_timestamp"] >= start_ms
    ]


@pytest.mark.parametrize(
    ("server", "topic", "keys", "code"),
    [
        ("namesrv", "Small", {"ROCKETMQ_SECRET_KEY": "wrong"}, "ROCKETMQ_ACCESS_DENIED"),
        ("proxy", "Small", {"ROCKETMQ_SECRET_KEY": "wrong"}, "ROCKETMQ_ACCESS_DENIED"),
        ("namesrv", "Small", dict.fromkeys(ADMIN, ""), "ROCKETMQ_ACCESS_DENIED"),
        ("namesrv", "Missing", {}, "ROCKETMQ_TOPIC_NOT_FOUND"),
        ("proxy", "Missing", {}, "ROCKETMQ_TOPIC_NOT_FOUND"),
        ("grpc", "Small", {}, "ROCKETMQ_GRPC_PORT"),
    ],
)
def test_access_error(servers, use_keys, server, topic, keys, code):
    use_keys(keys)
    with pytest.raises(StoreError) as raised:
        RocketmqSource({"namesrv": servers.address(server), "topic": topic}).reader(None).partitions()
    assert raised.value.code == code, raised.value
    assert "administrator" not in str(raised.value)


def test_proxy_cannot_list_topics(servers, use_keys):
    with Client(resolve_access(servers.address("proxy"))) as client, pytest.raises(StoreError) as raised:
        client.topics()
    assert raised.value.code == "ROCKETMQ_UNSUPPORTED"


def test_oversized_message_is_rejected(servers, use_keys):
    with Client(resolve_access(servers.namesrv)) as client, pytest.raises(StoreError) as raised:
        client.send(
            client.route("Small").write_queues[0], servers.address("broker-a"), bytes(5 * 1024**2), ""
        )
    assert raised.value.code == "ROCKETMQ_MESSAGE_REJECTED"


def test_namespace_with_dead_letters(servers, use_keys, store):
    servers.do("create", topic="shop%Carts", queues=1)
    servers.send("shop%Carts", ["failing"])
    servers.do("dead_letter", topic="shop%Carts", group="shop%billing")
    servers.read("%DLQ%shop%billing", at_least=1)
    endpoint = Endpoint(servers.namesrv, namespace="shop")
    assert store.archive(endpoint, all_topics=True).archived == 2
    assert [(row.group, row.body_text) for row in store.dead_letters.collect()] == [("billing", "failing")]
    assert store.publish(endpoint, where="topic = '%DLQ%billing'").published == 1
    first, replayed = servers.read("shop%Carts", at_least=2)
    assert replayed["properties"]["UNIQ_KEY"] == first["properties"]["UNIQ_KEY"]


def test_restart_outage_and_recreation(servers, use_keys, store, monkeypatch):
    servers.do("create", topic="Events", queues=1)
    servers.send("Events", [str(number) for number in range(100)])
    staged_ranges = operation.staged_ranges

    @contextmanager
    def with_broker_down(*given):
        monkeypatch.setattr(operation, "staged_ranges", staged_ranges)
        servers.do("stop", broker="broker-b")
        with staged_ranges(*given) as staged:
            servers.do("start", broker="broker-b")
            assert sorted(each.failure is None for each in staged.ranges) == [False, True]
            yield staged

    monkeypatch.setattr(operation, "staged_ranges", with_broker_down)
    assert store.archive(servers.namesrv, "Events").archived == 100
    assert archived(store, "Events") == servers.read("Events")

    servers.do("delete", topic="Events")
    servers.do("create", topic="Events", queues=1)
    servers.send("Events", ["new"] * 120)
    with pytest.raises(PartialFailureError) as raised:
        store.archive(servers.namesrv, "Events")
    assert (raised.value.code, raised.value.result.archived) == ("ROCKETMQ_QUEUE_CHANGED", 0)
    assert store.archive(servers.namesrv, "Events", recover=True).archived == 120
    assert servers.listening_hosts() == {"127.0.0.1"}
