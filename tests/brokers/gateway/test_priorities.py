"""The gateway puts a message of a topic with priorities in the queue of its priority, and replies with that queue."""

import pytest

from commitlake.pipelines.brokers.gateway.protocol import ILLEGAL, OK, SEND_BATCH, parse_properties
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE, replace_durably
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules, TopicRule
from commitlake.pipelines.storage.log.priority import PRIORITY, QUEUE_CHOSEN_BY
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from tests.brokers.gateway.serving import batch_of, send_fields, serving
from tests.messaging.inbox.drains import waiting_rows
from tests.stored import log_records


@pytest.fixture
def client(served, inbox):
    """A client of a gateway whose topics T and reversed have four levels."""
    lowest = {"T": 0, "reversed": 3}
    rules = StoreRules(topics=dict.fromkeys(lowest, TopicRule(4, 4)), lowest_priorities=lowest)
    replace_durably(inbox / RULES_FILE, rules.encode())
    served.await_tick()
    return served.connect()


@pytest.mark.parametrize(
    ("topic", "named_queue", "properties", "queue_id"),
    [
        ("T", 1, {PRIORITY: "2"}, 2),
        ("T", 9, {PRIORITY: "2"}, 2),
        ("T", -1, {PRIORITY: "70"}, 3),
        ("T", 1, {}, 0),
        ("T", 1, {PRIORITY: "2", "DELAY": "1"}, 2),
        ("reversed", 1, {}, 3),
        ("ordinary", 1, {PRIORITY: "2"}, 1),
    ],
)
def test_priority_overrides_the_clients_queue(client, inbox, topic, named_queue, properties, queue_id):
    reply = client.send(topic=topic, queue=named_queue, properties=properties)
    (row,) = waiting_rows(inbox)
    assert (reply.code, int(reply.fields["queueId"]), row["queue_id"]) == (OK, queue_id, queue_id)
    assert parse_properties(row["properties_raw"]).get(PRIORITY) == properties.get(PRIORITY)


def test_transaction_keeps_its_priority(client, inbox):
    client.end(client.begin(properties={PRIORITY: "2"}), COMMITTED)
    (row,) = waiting_rows(inbox)
    assert (row["queue_id"], parse_properties(row["properties_raw"])[PRIORITY]) == (2, "2")


@pytest.mark.parametrize(("levels", "replied"), [([2, 2], "2"), ([3, 1], "-1")])
def test_batch_has_a_queue_per_message(client, inbox, levels, replied):
    reply = client.request(SEND_BATCH, send_fields(), batch_of(*((b"x", {PRIORITY: n}) for n in levels)))
    assert (reply.fields["queueId"], [row["queue_id"] for row in waiting_rows(inbox)]) == (replied, levels)


@pytest.mark.parametrize(
    "fields",
    [
        {"properties": {PRIORITY: "-1"}},
        {"properties": {PRIORITY: "high"}},
        {"properties": {"__SHARDINGKEY": "order-7"}},
        {QUEUE_CHOSEN_BY: "sharding_key"},
    ],
)
def test_send_that_would_lose_order_or_priority_is_refused(client, inbox, fields):
    assert (client.send(**fields).code, client.send(topic="ordinary", **fields).code) == (ILLEGAL, OK)
    assert [row["topic"] for row in waiting_rows(inbox)] == ["ordinary"]


@pytest.mark.slow
def test_store_has_each_kind_of_send_in_the_replied_queue(clock, opened, inbox):
    store = opened()
    store.create_topic("T", priorities=4)
    inbox.mkdir(exist_ok=True)
    store.drain(inbox, now_ms=clock.now_ms)
    with serving(inbox) as served:
        client = served.connect()
        replies = [
            client.send(b"default", queue=2),
            client.send(b"clamped", properties={PRIORITY: "9"}),
            client.send(b"timed", properties={PRIORITY: "2", "TIMER_DELAY_SEC": "20"}),
        ]
        client.request(SEND_BATCH, send_fields(), batch_of((b"high", {PRIORITY: 3}), (b"low", {PRIORITY: 1})))
        client.end(client.begin(b"committed", properties={PRIORITY: "1"}), COMMITTED)
    assert store.drain(inbox, now_ms=clock.now_ms).rejected == 0
    store.deliver(now_ms=clock.now_ms + 30_000)
    stored = {bytes(row.body).decode(): row.queue_id for row in log_records(store) if row.topic == "T"}
    assert stored == {"default": 0, "clamped": 3, "timed": 2, "high": 3, "low": 1, "committed": 1}
    assert [reply.fields["queueId"] for reply in replies] == ["0", "3", "2"]
