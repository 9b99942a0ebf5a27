"""A redrive keeps the order of each key, or warns that it cannot."""

from collections import defaultdict
from functools import partial

import pytest

from commitlake import ConsumeStatus
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.messaging.retry import redrive_operation
from commitlake.pipelines.messaging.retry.redrive import plan_redrive
from commitlake.pipelines.messaging.retry.redrive_order import Originals, order_warnings
from commitlake.pipelines.storage.metadata.topics import TopicConfig
from tests.harness import START_MS, raw
from tests.messaging.produce.puts import context_of

DEAD = ("--where", "topic = '%DLQ%g'")
TO_ALL = (*DEAD, "--all-groups")
OUT_OF_ORDER = "out of order"
TOPICS = {
    each.topic: each
    for each in (
        TopicConfig("T", 4, 4),
        TopicConfig("resized", 4, 4).with_queue_changes([100]),
        TopicConfig("growing", 2, 4),
        TopicConfig("levels", 3, 3, attributes={"message.type": "PRIORITY"}).with_queue_changes([100]),
        TopicConfig("one", 1, 1),
        TopicConfig("two", 2, 2),
        TopicConfig("three", 3, 3),
        TopicConfig("empty", 3, 3),
        TopicConfig("%RETRY%g", 1, 1),
        TopicConfig("%RETRY%ordered", 1, 1),
    )
}


@pytest.mark.parametrize(
    ("topic", "target", "values", "one_queue", "warnings"),
    [
        ("T", "T", {"highest_queue": 3}, False, 0),
        ("T", "T", {"highest_queue": 4}, False, 1),
        ("T", "T", {"unknown": 1}, True, 1),
        ("one", "one", {"unknown": 1}, True, 0),
        ("resized", "resized", {"first_offset": 0, "last_offset": 99}, False, 1),
        ("resized", "resized", {"first_offset": 99, "last_offset": 100}, True, 1),
        ("resized", "resized", {"first_offset": 100, "last_offset": 200}, False, 0),
        ("resized", "empty", {"first_offset": 0, "last_offset": 99}, True, 0),
        ("growing", "growing", {"highest_queue": 1}, False, 0),
        ("growing", "growing", {"highest_queue": 2}, False, 1),
        ("T", "two", {}, False, 0),
        ("T", "three", {}, False, 1),
        ("T", "empty", {}, False, 0),
        ("levels", "levels", {"unknown": 1}, True, 0),
        ("deleted", "two", {}, False, 1),
        ("T", "%RETRY%g", {}, False, 0),
        ("T", "%RETRY%ordered", {}, False, 1),
    ],
)
def test_doubtful_order_is_reported(topic, target, values, one_queue, warnings):
    originals = Originals(topic, target, 6, **values)
    found = list(order_warnings([originals], TOPICS, TOPICS.keys() - {"empty"}, {"ordered"}))
    assert (originals.need_one_queue(TOPICS.get(topic)), len(found)) == (one_queue, warnings)


def queues(rows, topic, purpose="redrive"):
    """Return the bodies in each queue of a topic."""
    found = defaultdict(list)
    for row in rows:
        if (row.topic, row.purpose) == (topic, purpose):
            found[row.queue_id].append(bytes(row.body).decode())
    return dict(found)


def dead_letter(store, rows):
    requests = [{"physical_offset": row.physical_offset, "delay_level": -1} for row in rows]
    store.job("send_back", START_MS, "--group", "g", "--input", store.input(*requests))


@pytest.mark.slow
def test_orderly_group_gets_redriven_steps_in_order(harness, tmp_path):
    store, steps = harness(), [f"step-{number}" for number in range(1, 7)]
    store.put(START_MS, *({"topic": "steps", "body": body, "sharding_key": "order-7"} for body in steps))
    store.job("dispatch", START_MS)
    reject = ("--listener", "tests.monitoring.report.accepting:reject", "--max-reconsume-times", 0)
    store.job("consume", START_MS, "--group", "g", "--topic", "steps", "--orderly", *reject)
    store.job("redrive", START_MS, *DEAD)
    store.job("dispatch", START_MS)
    calls = tmp_path / "calls"

    def listen(message):
        with calls.open("a") as lines:
            lines.write(f"{message.topic} {message.body.decode()}\n")
        return ConsumeStatus.CONSUME_SUCCESS

    consume(context_of(store), group="g", topic="steps", listener=listen, orderly=True)
    assert calls.read_text().splitlines() == [f"steps {step}" for step in steps]


@pytest.mark.slow
def test_messages_keep_the_queues_and_order_of_their_originals(harness, monkeypatch):
    store = harness()
    store.job("topics", START_MS, "create-group", "g", "--retry-queues", 2)
    keys = {"a": {"sharding_key": 1}, "b": {"queue_id": 2}, "c": {"sharding_key": 3, "delay_level": 1}}
    store.put(
        START_MS, *({"topic": "T", "body": f"{key}{n}", **how} for n in (1, 2) for key, how in keys.items())
    )
    store.deliver(START_MS + 1_000)
    dead_letter(store, [row for row in reversed(store.rows()) if row.topic == "T"])
    monkeypatch.setattr(redrive_operation, "plan_redrive", partial(plan_redrive, limit=4))
    for options in (("--limit", 1), (), ("--to-topic", "U"), ("--all-groups", "--redrive-id", "again")):
        assert OUT_OF_ORDER not in store.job("redrive", START_MS, *DEAD, *options).stderr
    rows = store.rows()
    assert queues(rows, "T") == queues(rows, "U") == {1: ["a1", "a2"], 2: ["b1", "b2"], 3: ["c1", "c2"]}
    assert queues(rows, "%RETRY%g") == {0: ["b1", "b2"], 1: ["a1", "a2", "c1", "c2"]}
    store.assert_log_invariants()


@pytest.mark.slow
def test_key_that_moved_is_redriven_to_one_queue(harness):
    store = harness()
    store.put(START_MS, {"topic": "T", "body": "1", "sharding_key": 5})
    store.job("topics", START_MS, "update", "T", "--queues", 8)
    store.put(START_MS, {"topic": "T", "body": "2", "sharding_key": 5})
    assert queues(store.rows(), "T", None) == {1: ["1"], 5: ["2"]}
    dead_letter(store, reversed(store.rows()))
    assert OUT_OF_ORDER in store.job("redrive", START_MS, *TO_ALL).stderr
    assert queues(store.rows(), "T") == {5: ["1", "2"]}


@pytest.mark.slow
def test_brokers_dead_letters_find_their_originals_by_id(harness):
    """Imported and archived rows have no lineage, and an archive may store a dead letter before its original."""
    store = harness()
    for topic in ("T", "partial", "resent"):
        store.job("topics", START_MS, "create", topic, "--queues", 4)

    def dead(topic, key, **properties):
        properties = raw(UNIQ_KEY=key, RETRY_TOPIC=topic, **properties)
        return {"topic": "%DLQ%g", "body": key.encode(), "properties": properties}

    def original(topic, key, queue_id):
        return {"topic": topic, "queue_id": queue_id, "body": key.encode(), "properties": raw(UNIQ_KEY=key)}

    store.append(
        dead("T", "a2"),
        *(original("T", key, queue_id) for key, queue_id in (("a1", 3), ("b1", 1), ("a2", 3))),
        *(dead("T", key) for key in ("b1", "a1")),
        dead("T", "delayed", REAL_TOPIC="T", REAL_QID=2),
        dead("partial", "expired"),
        original("partial", "kept", 2),
        dead("partial", "kept"),
        *(original("resent", "twice", queue_id) for queue_id in (1, 2)),
        dead("resent", "twice"),
    )
    warnings = [
        line for line in store.job("redrive", START_MS, *TO_ALL).stderr.splitlines() if OUT_OF_ORDER in line
    ]
    assert [("partial" in line, "resent" in line) for line in warnings] == [(True, False), (False, True)]
    rows = store.rows()
    assert queues(rows, "T") == {3: ["a1", "a2"], 1: ["b1"], 2: ["delayed"]}
    assert queues(rows, "partial") == {2: ["expired", "kept"]}
