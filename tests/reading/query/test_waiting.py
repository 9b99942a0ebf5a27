"""A lookup in a topic finds the messages that still wait for it, and each message once."""

import pytest

from commitlake import Store
from tests.harness import HALF, SCHEDULE, START_MS, WHEEL


@pytest.mark.slow
def test_topic_includes_its_waiting_messages(harness, tmp_path):
    store = harness()
    api = Store(store.store.spark, store.store.uri)
    order = {"topic": "orders", "keys": "k"}
    store.put(
        START_MS,
        {**order, "body": "plain"},
        {**order, "body": "level", "delay_level": 1, "unique_key": "U1"},
        {**order, "body": "timer", "deliver_at_ms": START_MS + 3_600_000},
        {**order, "body": "half", "transaction": True, "producer_group": "p"},
        {"topic": "other", "keys": "k", "body": "other", "delay_level": 18},
    )

    def found(*arguments, **options):
        rows = api.query(*arguments, topic="orders", **options).rows
        return [(row.body_text, row.topic) for row in rows.collect()]

    waiting = [("half", HALF), ("timer", WHEEL), ("level", SCHEDULE), ("plain", "orders")]
    assert found("by-key", "k") == waiting  # not indexed yet
    store.job("dispatch", START_MS)
    assert found("by-key", "k") == waiting
    assert found("by-key", "k", as_broker=True) == [("plain", "orders")]
    assert found("trace", "k") == waiting[::-1]
    (tmp_path / "keys").write_text("k\n")
    assert found("by-key", keys_from=tmp_path / "keys") == waiting
    (level,) = api.query("by-unique-key", "U1", topic="orders").rows.collect()

    store.deliver(START_MS + 10_000)
    assert found("by-key", "k") == [("level", "orders"), *waiting[:2], ("plain", "orders")]
    assert found("by-id", level.message_id) == [("level", SCHEDULE)]
