"""Erased messages are neither archived again nor published."""

import pytest

from commitlake import Store
from commitlake.pipelines.brokers.archive import operation
from commitlake.pipelines.maintenance.erase import incoming
from commitlake.pipelines.storage.rocketmq.published import PUBLISHED_BY
from tests.harness import START_MS, raw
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


def bodies(store):
    return sorted(row.body_text for row in store.messages.collect())


@pytest.mark.slow
def test_published_copies_are_erased_with_their_message(cluster, harness, spark):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("U", brokers="a")
    # A key that the user chose is not kept in `erasures`, and need not be unique.
    scenario.put(
        START_MS, *({"topic": "T", "body": body, "unique_key": "shared"} for body in (MARKER, "bob"))
    )
    scenario.put(START_MS, {"topic": "T", "body": "carol"})
    store.publish(cluster.address, group="relay", topic="T", to_topic="U")
    (sent,) = (each for each in cluster.a.queues["U", 0] if each.body.decode() == MARKER)
    forwarded = raw(UNIQ_KEY="N", **{PUBLISHED_BY: sent.property_map[PUBLISHED_BY]})
    cluster.a.add("U", 0, "a reply with the same headers", properties=forwarded)
    store.erase(f"body_text = '{MARKER}'", "ticket 1", purge=True)
    assert store.archive(cluster.address, "U").archived == 4
    assert files_with(MARKER, store.uri) == []
    assert store.erase("topic = 'U' AND body_text = 'carol'", "ticket 2").erased == 2
    assert bodies(store) == ["a reply with the same headers", "bob", "bob"]


@pytest.mark.slow
@pytest.mark.parametrize("key", [{}, {"unique_key": "shared"}], ids=["generated_key", "own_key"])
def test_copy_of_a_lost_delivery_is_erased(cluster, harness, spark, key, caplog):
    caplog.set_level("INFO", "commitlake")
    scenario = harness()
    cluster.create("U", brokers="a")
    delayed = {"topic": "T", "delay_level": 1, **key}
    scenario.put(START_MS, *({**delayed, "body": body} for body in (MARKER, "bob", "carol")))
    restored = Store(spark, scenario.copied("restored").store.uri)
    scenario.deliver(START_MS + 5_000)
    Store(spark, scenario.store.uri).publish(cluster.address, group="relay", topic="T", to_topic="U")

    restored.erase(f"body_text = '{MARKER}'", "ticket 1", purge=True)
    assert restored.archive(cluster.address, "U").archived == 3
    assert "1 record of erased messages" in caplog.text
    assert files_with(MARKER, restored.uri) == []
    assert restored.erase("topic = 'U' AND body_text = 'carol'", "ticket 2").erased == 2
    assert bodies(restored) == ["bob", "bob"]


@pytest.mark.slow
def test_ids_from_tiered_storage_link_no_other_message(cluster, spark, store, monkeypatch):
    opened = Store(spark, store.uri)
    cluster.create("T", 4, brokers="a")
    cluster.create("%DLQ%g", brokers="a")
    for queue_id, (body, properties) in enumerate(
        ((MARKER, raw(UNIQ_KEY="A")), ("bob", raw(UNIQ_KEY="B")), ("x", ""), ("y", ""))
    ):
        cluster.a.add("T", queue_id, body, properties=properties)
        cluster.a.uploaded["T", queue_id] = 1
    opened.archive(cluster.address, "T")
    (shared_id,) = {row.upstream.message_id for row in opened.archived_messages.collect()}
    assert opened.erase(f"body_text IN ('{MARKER}', 'x')", "ticket 1").erased == 2

    # Only the id links these dead letters to their originals. The run is killed before it lists the first.
    for body, key in (("alice again", "A"), ("bob again", "B")):
        cluster.a.add(
            "%DLQ%g", 0, body, properties=raw(UNIQ_KEY=key, ORIGIN_MESSAGE_ID=shared_id), stored_ms=START_MS
        )
    with monkeypatch.context() as patch:
        patch.setattr(operation, "record_archived", lambda *_: None)
        opened.archive(cluster.address, "%DLQ%g")
    assert bodies(opened) == ["bob", "bob again", "y"]
    searched, described = [], incoming.described
    monkeypatch.setattr(incoming, "described", lambda rows: searched.append(rows.count()) or described(rows))
    for body in ("later", "latest"):
        cluster.a.add("T", 0, body)
        opened.archive(cluster.address, "T")
    assert (searched, opened.erasures.count()) == ([1], 3)
    assert opened.erase("body_text = 'bob again'", "ticket 2").erased == 2
