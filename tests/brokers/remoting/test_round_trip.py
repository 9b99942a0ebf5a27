"""Archive from a real RocketMQ 5.3.3 broker, and publish back to it."""

import pytest

from commitlake import Store
from tests.brokers.remoting.round_trip import archive_and_publish


@pytest.mark.slow
def test_round_trip(start_cluster, use_keys, spark, store):
    servers = start_cluster(5, "broker-a")
    archive_and_publish(servers, Store(spark, store.uri), servers.namesrv, "Orders")
