"""In a topic with priorities, a message's priority chooses its queue, however the message is sent."""

import pytest

from commitlake import BadInput, Message, Producer, TransactionState
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules
from commitlake.pipelines.messaging.produce import put_input
from commitlake.pipelines.messaging.produce.notices import Notice
from commitlake.pipelines.messaging.produce.priorities import PriorityRules
from commitlake.pipelines.storage.log.message import read_properties
from commitlake.pipelines.storage.log.priority import PRIORITY
from tests.conftest import production_settings
from tests.harness import START_MS, raw
from tests.messaging.inbox.drains import DrainingStore, drop
from tests.messaging.produce.input_rows import accepted_rows
from tests.stored import log_records, table_rows


def outcomes(spark, rows, rules, **options):
    """Return each row's queue and stored priority, or the reason why it is invalid."""
    return [
        row.reason or (row.queue_id, read_properties(row.stored_properties).get(PRIORITY))
        for row in accepted_rows(spark, *rows, priorities=rules, **options)
    ]


def stored(store, topic="mail"):
    """Map the bodies of a topic to their queues and priorities."""
    return {
        bytes(row.body).decode(): (
            row.queue_id,
            Message("", b"", properties=read_properties(row.properties)).priority,
        )
        for row in log_records(store)
        if row.topic == topic
    }


@pytest.fixture
def mail(spark, harness):
    """A harness, and a `Store` on its tables, with the topic `mail` of four levels."""
    scenario = harness()
    store = DrainingStore(spark, scenario.store.uri)
    store.create_topic("mail", priorities=4, now_ms=START_MS)
    return scenario, store


def test_priority_chooses_the_queue(spark):
    cases = [
        ({}, (0, None)),
        ({"priority": "2"}, (2, "2")),
        ({"priority": "2.0"}, (2, "2")),
        ({"priority": "9"}, (3, "9")),
        ({"properties": {PRIORITY: "1"}}, (1, "1")),
        ({"properties": {PRIORITY: "1"}, "priority": "1"}, (1, "1")),
        ({"properties_raw": raw(**{PRIORITY: 3})}, (3, "3")),
        ({"properties_raw": "a\x01unclosed", "priority": "1"}, (1, "1")),
        ({"topic": "U", "queue_id": 2}, (2, None)),
        ({"topic": "U", "properties": {PRIORITY: "high"}}, (None, "high")),
    ]
    assert outcomes(spark, [row for row, _ in cases], PriorityRules({"T": 4})) == [each for _, each in cases]


def test_invalid_rows_have_a_reason(spark):
    cases = [
        ({"priority": "-1"}, 'priority is "-1"'),
        ({"priority": "1.5"}, 'priority is "1.5"'),
        ({"priority": "2147483648"}, 'priority is "2147483648"'),
        ({"properties": {PRIORITY: "high"}}, 'priority is "high"'),
        ({"properties": {PRIORITY: "1"}, "priority": "2"}, "differ"),
        ({"sharding_key": "a"}, "omit sharding_key"),
        ({"queue_id": 0}, "omit queue_id"),
        ({"queue_id": 0, "properties_raw": ""}, "omit queue_id"),
        ({"topic": "U", "priority": "1"}, "topic U has no priorities"),
    ]
    found = outcomes(spark, [row for row, _ in cases], PriorityRules({"T": 4}))
    assert [
        (row, reason) for (row, text), reason in zip(cases, found, strict=True) if text not in reason
    ] == []


def test_default_is_the_last_queue_if_zero_goes_first(spark):
    rows, settings = [{}, {"priority": "0"}], {"priorityOrderAsc": "false"}
    assert outcomes(spark, rows, PriorityRules({"T": 4}), settings=settings) == [(3, None), (0, "0")]


def test_property_in_another_topic_is_noticed(spark):
    rows = [{"topic": topic, "properties": {PRIORITY: "1"}} for topic in "TU"] + [{"topic": "U"}]
    found = accepted_rows(spark, *rows, priorities=PriorityRules({"T": 4}))
    assert [row.notices for row in found] == [0, Notice.UNUSED_PRIORITY, 0]


def test_rules_of_an_earlier_release_have_no_priorities():
    earlier = StoreRules().encode().replace(b'"lowest_priorities": {}, ', b"")
    assert earlier != StoreRules().encode()
    assert StoreRules.decode(earlier).lowest_priorities == {}


@pytest.mark.slow
def test_put_keeps_priorities_through_delays_and_transactions(spark, harness):
    store = harness()
    store.job("topics", START_MS, "create", "mail", "--priorities", "12")
    rows = [
        {"body": "none"},
        {"body": "now", "priority": 2},
        {"body": "level", "priority": 11, "delay_level": 1},
        {"body": "timed", "priority": 99, "delay_ms": 2_000},
        {"body": "late default", "delay_ms": 2_000},
        {"body": "batched", "priority": 3, "batch": "b"},
        {"body": "batched too", "priority": 3, "batch": "b"},
        {"body": "half", "priority": 10, "transaction": True, "producer_group": "g"},
    ]
    path = store.input(*({"topic": "mail", **row} for row in rows), {"topic": "T", "body": "plain"})
    api = DrainingStore(spark, store.store.uri)
    with production_settings(spark):
        assert api.put_messages(path, batch_id="b", now_ms=START_MS).appended == 9
    assert api.put_messages(path, batch_id="b", now_ms=START_MS).appended == 0
    api.dispatch(now_ms=START_MS)
    store.deliver(START_MS + 10_000)
    api.check_transactions(
        checker=lambda _: TransactionState.COMMIT, producer_group="g", now_ms=START_MS + 100_000
    )
    assert stored(api) == {
        "none": (0, None), "now": (2, 2), "level": (11, 11), "timed": (11, 99), "late default": (0, None),
        "batched": (3, 3), "batched too": (3, 3), "half": (10, 10),
    }  # fmt: skip
    store.assert_log_invariants()


@pytest.mark.slow
def test_extra_column_counts_only_in_a_topic_with_priorities(spark, mail):
    scenario, store = mail
    rows = [("mail", "urgent", "3"), ("T", "word", "high"), ("T", "number", "3")]
    frame = spark.createDataFrame(rows, "topic string, body string, priority string")
    store.put_messages(frame, ignore_extra_columns=True, now_ms=START_MS)
    scenario.put_text(
        "a.csv", "body,priority,Priority\ntwice,1,2\n", "--topic", "T", "--ignore-extra-columns", format="csv"
    )
    tickets = spark.createDataFrame([(2.0,)], "level double")
    store.put_messages(
        tickets, topic="mail", row_as_body=True, columns={"priority": "level"}, now_ms=START_MS
    )
    assert stored(store) == {"urgent": (3, 3), '{"level":2.0}': (2, 2)}
    assert {body: priority for body, (_, priority) in stored(store, "T").items()} == dict.fromkeys(
        ["word", "number", "twice"]
    )


@pytest.mark.slow
def test_send_has_a_priority(mail):
    scenario, store = mail
    assert scenario.job("send", START_MS, "--topic", "mail", "--priority", "2", "now").result["queue_id"] == 2
    assert store.send("mail", "later", priority=3, delay="1m", now_ms=START_MS).queue_id == 3
    for topic, arguments, cause in [
        ("T", {"priority": 1}, "has no priorities"),
        ("mail", {"sharding_key": "a"}, "has priorities"),
    ]:
        with pytest.raises(BadInput, match=cause):
            store.send(topic, "refused", **arguments, now_ms=START_MS)
    with pytest.raises(BadInput, match="omit `selector`"):
        store.put_messages(scenario.input({"topic": "mail", "body": "b"}), selector="random", now_ms=START_MS)
    assert stored(store) == {"now": (2, 2)}


@pytest.mark.slow
def test_inbox_has_priorities(mail, tmp_path, caplog):
    (_, store), inbox = mail, tmp_path / "inbox"
    store.update_topic("mail", unique_for="1h", now_ms=START_MS)
    producer, seen = Producer(inbox), []

    def commit(message):
        seen.append(message.priority)
        return TransactionState.COMMIT

    producer.send("mail", "one", priority=1, unique_key="k", now_ms=START_MS)
    producer.send("mail", "one", priority=3, unique_key="k", now_ms=START_MS)
    producer.send("T", "elsewhere", priority=1, now_ms=START_MS)
    producer.send_batch(
        [{"topic": "mail", "body": "two", "priority": 2}, {"topic": "mail", "body": "none"}], now_ms=START_MS
    )
    producer.send_in_transaction(
        "mail", "committed", priority=3, local_transaction=commit, producer_group="g", now_ms=START_MS
    )
    assert store.drain(inbox, now_ms=START_MS).duplicates == 1
    assert "whose topic has no priorities" in caplog.text
    assert StoreRules.decode((inbox / RULES_FILE).read_bytes()).lowest_priorities == {"mail": 0}

    producer.send("mail", "sharded", sharding_key="a", now_ms=START_MS)
    from_gateway = {"topic": "mail", "queue_id": 1, "properties_raw": raw(**{PRIORITY: 2})}
    drop(inbox, "a.jsonl", {**from_gateway, "body": "gateway"}, START_MS)
    drop(inbox, "b.jsonl", {"topic": "mail", "body": "by hand", "priority": 3}, START_MS)
    assert store.drain(inbox, now_ms=START_MS).rejected == 1
    assert stored(store) == {
        "one": (1, 1), "two": (2, 2), "none": (0, None), "committed": (3, 3), "gateway": (2, 2), "by hand": (3, 3),
    }  # fmt: skip
    assert (seen, list(stored(store, "T"))) == ([3], ["elsewhere"])
    assert ["sharded" in row.raw for row in table_rows(store, "rejected_messages")] == [True]


@pytest.mark.slow
def test_put_follows_a_change_of_levels(mail, monkeypatch):
    scenario, store = mail
    append = put_input._append_remaining

    def shrink_first(*arguments):
        monkeypatch.setattr(put_input, "_append_remaining", append)
        store.update_topic("mail", priorities=2, now_ms=START_MS)
        append(*arguments)

    monkeypatch.setattr(put_input, "_append_remaining", shrink_first)
    scenario.put(START_MS, {"topic": "mail", "body": "urgent", "priority": 3})
    assert stored(store) == {"urgent": (1, 3)}
