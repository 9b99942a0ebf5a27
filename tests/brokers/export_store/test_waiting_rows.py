"""A row export of a topic has the messages that wait for it, and a put holds them back again."""

import pytest

from tests.harness import START_MS

HOUR_MS = 3_600_000


@pytest.mark.slow
@pytest.mark.parametrize("format", ["jsonl", "parquet"])
def test_waiting_messages_survive_an_export_and_a_put(harness, tmp_path, format):
    old, new = harness(), harness()
    old.put(
        START_MS,
        {"topic": "T", "body": "delivered", "delay_level": 1},
        {"topic": "T", "body": "level", "delay_level": 17, "queue_id": 2},
        {"topic": "T", "body": "timer", "deliver_at_ms": START_MS + 2 * HOUR_MS, "queue_id": 1},
        {"topic": "T", "body": "half", "transaction": True, "producer_group": "p"},
        {"topic": "Other", "body": "other", "delay_level": 17},
    )
    old.deliver(START_MS + 10_000)

    def export(name, *more):
        arguments = ("--to", tmp_path / name, "--format", format, "--topic", "T", *more)
        return old.job("export_store", START_MS, *arguments).result["messages"]

    assert (export("range", "--from-offset", 0), export("all")) == (1, 4)
    new.job("put_messages", START_MS + 10_000, "--input", tmp_path / "all", "--format", format)
    scheduled = new.store.scheduled_messages.selectExpr("body_text", "real_queue_id", "unix_millis(due_time)")
    assert sorted(map(tuple, scheduled.collect())) == [
        ("level", 2, START_MS + HOUR_MS),
        ("timer", 1, START_MS + 2 * HOUR_MS),
    ]
    halves = new.store.half_messages.select("body_text", "real_topic", "producer_group")
    assert list(map(tuple, halves.collect())) == [("half", "T", "p")]
