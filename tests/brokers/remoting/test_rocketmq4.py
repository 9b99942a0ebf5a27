"""A real RocketMQ 4.9.7 broker with ACL 1.0."""

import pytest

from commitlake import Endpoint, Store
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.errors import StoreError
from tests.brokers.remoting.real_cluster import SUBSCRIBER
from tests.brokers.remoting.round_trip import archive_and_publish

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(start_cluster):
    return start_cluster(4, "broker-a")


def test_servers_listen_on_loopback_only(servers):
    assert servers.listening_hosts() == {"127.0.0.1"}


def test_round_trip_over_tls(servers, use_keys, spark, store):
    endpoint = Endpoint(servers.namesrv, tls_ca=servers.certificate)
    archive_and_publish(servers, Store(spark, store.uri), endpoint, "Orders")


@pytest.mark.parametrize(
    "keys", [{"ROCKETMQ_SECRET_KEY": "wrong"}, {"ROCKETMQ_ACCESS_KEY": "nobody"}, SUBSCRIBER]
)
def test_send_is_denied(servers, use_keys, keys):
    servers.do("create", topic="Guarded", queues=1)
    use_keys(keys)
    with Client(resolve_access(servers.namesrv)) as client, pytest.raises(StoreError) as raised:
        client.send(client.route("Guarded").write_queues[0], servers.address("broker-a"), b"m", "")
    assert raised.value.code == "ROCKETMQ_ACCESS_DENIED"
