"""Upsert targets of archived topics: changes in several queues, and copies that passed through a broker."""

import json

import pytest

from commitlake import Store
from tests.brokers.remoting.fake_cluster import STORED_MS
from tests.harness import START_MS, raw
from tests.lake.scenario import DAY_MS, read_with_delta_rs
from tests.replication.replicate.failures import fail_over_store
from tests.replication.replicate.test_replicate import replicate

pytestmark = pytest.mark.slow
UPSERT = {"upsert_key": "id", "delete_where": "status = 'cancelled'"}


class Orders:
    """A topic T on two brokers, its dead-letter topic, and an upsert target of their archive."""

    def __init__(self, cluster, store, to):
        self.cluster, self.store, self.to, self.time_ms = cluster, store, to, STORED_MS
        cluster.create("T")
        cluster.create("%DLQ%g", brokers="a")
        store.archive(cluster.address, all_topics=True, now_ms=START_MS)
        store.set_body_schema("T", "id INT, status STRING")

    def send(self, broker, key, status, topic="T", **more):
        self.time_ms += 1_000
        body, properties = json.dumps({"id": key, "status": status}), raw(UNIQ_KEY=f"{key}-{status}", **more)
        getattr(self.cluster, broker).add(topic, 0, body, properties=properties, stored_ms=self.time_ms)

    def dead_letter(self, key, status):
        # The id names an offset of the broker's log, which means nothing in the store.
        self.send(
            "a", key, status, "%DLQ%g", RETRY_TOPIC="T", ORIGIN_MESSAGE_ID=f"0A00000100002A9F{2**40:016X}"
        )

    def state(self, now_ms=START_MS, **options):
        self.store.archive(self.cluster.address, all_topics=True, now_ms=now_ms)
        self.skipped = self.store.materialize("T", to=self.to, **UPSERT, **options).skipped
        return {row["id"]: row["status"] for row in read_with_delta_rs(self.to)}


@pytest.fixture
def orders(cluster, spark, new_store, tmp_path):
    return Orders(
        cluster, Store(spark, new_store(mappedFileSizeCommitLog="8192").uri), str(tmp_path / "target")
    )


def test_copies_keep_the_place_of_their_original(orders):
    store, address = orders.store, orders.cluster.address
    for change in ("a 1 created", "b 1 paid", "b 2 created", "a 1 shipped", "a 2 cancelled", "b 3 shipped"):
        broker, key, status = change.split()
        orders.send(broker, int(key), status)
    expected = {1: "shipped", 3: "shipped"}
    assert orders.state() == expected
    for key, status in ((1, "paid"), (2, "created"), (3, "from before the archive")):
        orders.dead_letter(key, status)
    store.archive(address, "%DLQ%g", now_ms=START_MS)
    assert store.redrive(where="topic = '%DLQ%g'", all_groups=True, now_ms=START_MS).redriven == 3
    assert (orders.state(), orders.skipped) == (expected, 1)

    # A message of another topic is new to this one.
    store.send("Staging", '{"id": 3, "status": "returned"}', now_ms=START_MS)
    assert store.publish(address, where="topic <> 'T'", to_topic="T").published == 4
    expected[3] = "returned"
    assert orders.state() == orders.state(rebuild=True) == expected
    assert store.validate(suite=["targets"]).broken == 0


def test_copy_of_an_expired_message_is_skipped(orders):
    store, later = orders.store, START_MS + 9 * DAY_MS
    orders.send("a", 1, "paid")
    orders.send("a", 1, "shipped")
    assert orders.state() == {1: "shipped"}
    assert store.publish(orders.cluster.address, where="body_text LIKE '%paid%'").published == 1
    store.send("Other", "x" * 8_000, force_clock=True, now_ms=later)
    store.materialize()
    store.dispatch()
    store.maintain(retention_hours=72, force=True, now_ms=later)
    assert (orders.state(later), orders.skipped) == ({1: "shipped"}, 1)


def test_copy_that_the_former_master_published_is_skipped(orders, spark, tmp_path):
    old, slave = orders.store, str(tmp_path / "slave")
    replicate(slave, old.uri)
    old.send("T", '{"id": 1, "status": "paid"}', now_ms=START_MS)
    orders.send("a", 1, "shipped")
    assert old.publish(orders.cluster.address, where="topic = 'T'").published == 1
    orders.store = Store(spark, slave)
    fail_over_store(orders.store, now_ms=START_MS)
    assert (orders.state(), orders.skipped) == ({1: "shipped"}, 1)


def test_remainder_of_a_copy_keeps_its_place(orders):
    store, address = orders.store, orders.cluster.address
    store.set_body_schema("T", "id INT, status STRING, data ARRAY<STRUCT<id: INT>>")
    select = "SELECT item.id, status FROM topic_t LATERAL VIEW explode(data) AS item"
    for status, keys in (("paid", (1, 2, 3)), ("shipped", (3,))):
        store.send(
            "T", json.dumps({"status": status, "data": [{"id": key} for key in keys]}), now_ms=START_MS
        )
    assert store.publish(address, where="body_text LIKE '%paid%'").published == 1
    assert orders.state(select=select) == {1: "paid", 2: "paid", 3: "shipped"}
    for key in (1, 2):  # the second erasure starts from the remainders of the first
        erased = store.erase(f"exists(data, item -> item.id = {key})", "ticket 1", topic="T", now_ms=START_MS)
        assert len(erased.shared) == 2
    assert orders.state(rebuild=True) == {3: "shipped"}
