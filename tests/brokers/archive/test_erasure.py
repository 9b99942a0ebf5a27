"""Erased messages are neither archived again nor published."""

import pytest

from commitlake import Store
from tests.harness import raw
from tests.maintenance.erase.scan import files_with

MARKER = "zqalice"


@pytest.mark.slow
def test_archive_does_not_restore_erased_messages(cluster, spark, new_store):
    store = Store(spark, new_store().uri)
    cluster.create("T", brokers="a")
    cluster.create("U", brokers="a")
    alice = raw(UNIQ_KEY="A", KEYS=MARKER)
    cluster.a.add("T", 0, MARKER, properties=alice)
    # A committed transaction, whose prepared offset of 0 must not link it to the first row.
    cluster.a.add("T", 0, "bob", properties=raw(UNIQ_KEY="B", REAL_TOPIC="T"), sys_flag=8)
    store.archive(cluster.address, "T")
    store.dispatch()
    result = store.erase(f"body_text = '{MARKER}'", "ticket 1", purge=True)
    assert (result.erased, result.state) == (1, "complete")
    assert "the cluster that they were archived from" in result.out_of_reach

    cluster.a.add("T", 0, MARKER, properties=alice)
    cluster.a.add("T", 0, "eve")
    assert store.archive(cluster.address, "T").archived == 2
    store.dispatch()
    assert files_with(MARKER, store.uri) == []
    assert store.validate(suite=["index", "erasures"]).broken == 0
    store.publish(cluster.address, where="true", to_topic="U")
    assert cluster.a.bodies("U", 0) == ["bob", "eve"]
