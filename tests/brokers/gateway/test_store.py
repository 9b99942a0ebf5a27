"""The gateway together with a store: what a drain publishes for it, and what the drain makes of its files."""

import json
import os
import shlex

import pytest

from commitlake import Producer, TransactionState
from commitlake.pipelines.brokers.gateway.protocol import (
    DENIED,
    ILLEGAL,
    NO_TOPIC,
    OK,
    SEND_BATCH,
    parse_properties,
)
from commitlake.pipelines.messaging.inbox import operation
from commitlake.pipelines.messaging.inbox.publishing import store_rules
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.metadata.topics import first_topics
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, ROLLED_BACK
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from commitlake.pipelines.storage.rocketmq.settings import Settings
from tests.brokers.gateway.serving import BORN_MS, batch_of, send_fields, serving
from tests.messaging.inbox.drains import drop, left_in
from tests.stored import log_records, table_rows


def test_assumed_rules_are_those_of_a_new_store():
    topics = PutTopics({config.topic: config for config in first_topics(Settings())}, Settings())
    assert store_rules(topics).encode() == StoreRules().encode()


@pytest.mark.story
def test_each_kind_of_send_reaches_its_topic(clock, opened, inbox):
    store, start_ms = opened(), clock.now_ms
    with serving(inbox) as served:
        client = served.connect()
        client.send(b"plain", queue=3, h=-7, properties={"UNIQ_KEY": "K", "TAGS": "paid", "note": "订单"})
        host = "{}:{}".format(*client.socket.getsockname())
        client.request(SEND_BATCH, send_fields(queue=3), batch_of((b"first", {}), (b"second", {})))
        client.end(client.begin(b"committed", queue=3), COMMITTED)
        client.send(b"delayed", properties={"DELAY": "3"})
        client.send(b"timed", properties={"TIMER_DELAY_SEC": "20"})
        handle = client.send(b"recalled", properties={"TIMER_DELAY_SEC": "20"}).fields["recallHandle"]
        client.recall(handle)
    assert store.drain(inbox, now_ms=start_ms + 1_000).rejected == 0
    delivered = [store.deliver(now_ms=start_ms + after_ms).delivered for after_ms in (9_999, 30_000)]
    rows = [row for row in log_records(store) if row.topic == "T"]
    assert delivered == [0, 2]
    assert [bytes(row.body) for row in rows] == [
        b"plain",
        b"first",
        b"second",
        b"committed",
        b"delayed",
        b"timed",
    ]
    assert (rows[0].queue_id, rows[0].flag, rows[0].born_timestamp, rows[0].born_host) == (
        3,
        -7,
        BORN_MS,
        host,
    )
    assert parse_properties(rows[0].properties) == {"UNIQ_KEY": "K", "TAGS": "paid", "note": "订单"}


@pytest.mark.slow
def test_recall_cancels_only_the_message_of_its_handle(clock, opened, inbox):
    store = opened()
    with serving(inbox) as served:
        client = served.connect()

        def send(key, body, seconds=20):
            properties = {"UNIQ_KEY": key, "TIMER_DELAY_SEC": str(seconds)}
            return client.send(body, properties=properties).fields["recallHandle"]

        stored = [send("stored", f"stored for {seconds} s".encode(), seconds) for seconds in (10, 15, 20)]
        store.drain(inbox, now_ms=clock.now_ms)
        client.recall(stored[1])
        client.recall(send("A", b"recalled"))
        send("A", b"replacement in the same second")
        client.recall(first := send("B", b"recalled"))
        clock.now_ms += 2_000
        send("B", b"replacement before a repeated recall")
        client.recall(first)
        for seconds in (10, 20):
            send("C", b"cancelled by key", seconds)
        Producer(f"rocketmq://{served.address}").cancel("T", "C")
    assert store.drain(inbox, now_ms=clock.now_ms).rejected == 0
    store.deliver(now_ms=clock.now_ms + 30_000)
    assert [bytes(row.body) for row in log_records(store) if row.topic == "T"] == [
        b"stored for 10 s",
        b"stored for 20 s",
        b"replacement in the same second",
        b"replacement before a repeated recall",
    ]


@pytest.mark.slow
def test_gateway_follows_the_store_while_its_inbox_is_empty(opened, inbox):
    store = opened(autoCreateTopicEnable="false")
    store.drain(inbox)
    with serving(inbox) as served:
        client = served.connect()

        def after_drain():
            store.drain(inbox)
            served.await_tick()
            return client.send(queue=2).code

        assert (client.send().code, served.warnings[1:]) == (NO_TOPIC, [])
        store.create_topic("T", queues=2)
        assert after_drain() == ILLEGAL
        assert json.loads(client.route("T").body)["queueDatas"][0]["writeQueueNums"] == 2
        store.update_topic("T", queues=3, perm="R")
        assert after_drain() == DENIED
        store.update_topic("T", perm="RW")
        assert after_drain() == OK
        store.update_topic("T", perm="R")  # overtakes the send
        assert store.drain(inbox).rejected == 1


def edge_cases(now_ms):
    numbers = [
        "0",
        "-1",
        "1",
        "19",
        " 1",
        "+1",
        "1.0",
        "1_0",
        "١",
        str(2**31),
        str(2**63),
        "-" + "9" * 14,
        "9" * 14,
    ]
    times = [10**9, 10**9 - 1, now_ms + 3_600_000, now_ms + 3_600_001, 253_402_300_800_000]
    for name in ("DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"):
        for value in (*numbers, *times):
            yield {"properties": {name: str(value)}}
    for value in (*numbers, *times):
        yield from ({field: value} for field in "efgh")
        yield {"properties": {"TRAN_MSG": "true", "CHECK_IMMUNITY_TIME_IN_SECONDS": str(value)}}
    yield from ({"f": 1 << bit} for bit in range(32))
    for kind in ({}, {"DELAY": "18"}, {"TIMER_DELAY_SEC": "60"}, {"TRAN_MSG": "true"}):
        for size in range(32_200, 32_780, 40):
            yield {"topic": "T" * 127, "properties": {"own": "." * size, **kind}}
        for size in range(38_900, 40_100, 40):
            yield {"topic": "T" * 127, "properties": kind, "body": b"." * size}
    yield from ({"topic": topic} for topic in ("", "a.b", "T" * 128, "__HIVE_DEFAULT_PARTITION__", "a%b|c"))
    yield from ({"properties": {"a": text}} for text in ("\0", "\u2028\x85\r", " ", "\\ud800", "\ud800"))


@pytest.mark.slow
def test_store_rejects_nothing_that_the_gateway_has_accepted(clock, opened, inbox):
    store = opened(mappedFileSizeCommitLog="40000", timerMaxDelaySec="3600")
    store.drain(inbox)
    with serving(inbox) as served:
        client = served.connect()
        codes = [client.send(**case).code for case in edge_cases(clock.now_ms)]
        sent_ms = clock.now_ms
        clock.now_ms += 73 * 3_600_000
        while served.await_tick() or served.readings.open_transactions:
            pass
    drained = store.drain(inbox, now_ms=sent_ms)
    assert [row.reason for row in table_rows(store, "rejected_messages")] == []
    assert (drained.appended, drained.quarantined) == (codes.count(OK), 0)
    assert set(codes) == {OK, ILLEGAL}


@pytest.mark.slow
def test_discarded_transaction_reaches_no_checker_and_can_be_redriven(clock, opened, inbox):
    store = opened(transactionCheckMax="0", clockAheadMaxSec="0")
    store.drain(inbox)
    with serving(inbox) as served:
        transaction = (client := served.connect()).begin(b"lost", {"UNIQ_KEY": "K"}, queue=2)
        clock.now_ms += 6_000
        served.await_tick()
        client.answer(transaction, PLAIN)
    store.drain(inbox, now_ms=clock.now_ms)
    later = {"now_ms": clock.now_ms + 60_000}
    store.check_transactions(checker={"g": lambda _: TransactionState.COMMIT}, **later)
    assert [(row.topic, row.due_ms) for row in log_records(store)] == [(DISCARD_TOPIC, None)]
    store.dispatch(**later)
    *_, where = shlex.split(served.warnings[-1].split("`")[1])
    store.redrive(where=where, **later)
    last = log_records(store)[-1]
    assert (last.topic, last.queue_id, bytes(last.body)) == ("T", 2, b"lost")
    store.dispatch(**later)
    store.validate(**later)


@pytest.mark.slow
def test_late_end_waits_only_for_its_own_half_message(clock, opened, inbox, monkeypatch):
    store = opened(clockAheadMaxSec="0")
    store.drain(inbox)
    with serving(inbox) as served:
        client = served.connect()
        numbers = [client.begin(body, {}, group="shop.orders") for body in (b"a", b"b")]
        clock.now_ms += 73 * 3_600_000
        while served.await_tick() or served.readings.open_transactions:
            pass
        for number in numbers:
            client.end(number, COMMITTED, "shop.orders")
    for request in inbox.glob("*.commit"):
        os.utime(request, (0, 0))
    drop(inbox, "shop-1.jsonl", {"body": "backlog"}, modified_ms=clock.now_ms + 10**12)
    monkeypatch.setattr(operation, "MAX_FILES", 1)
    for waiting in (1, 0):
        assert store.drain(inbox, now_ms=clock.now_ms).has_more
        assert len(list(inbox.glob("*.commit"))) == waiting
    assert sorted(bytes(row.body) for row in log_records(store) if row.topic == "T") == [b"a", b"b"]


@pytest.mark.slow
def test_moved_transaction_is_ended_by_its_producer_an_operator_or_a_checker(clock, opened, inbox):
    store, keys = opened(clockAheadMaxSec="0"), ("committed", "rolled back", "operator", "checker")
    store.drain(inbox)
    with serving(inbox) as served:
        client, immune = served.connect(), {"CHECK_IMMUNITY_TIME_IN_SECONDS": "60", "UNIQ_KEY": "one key"}
        numbers = {key: client.begin(key.encode(), immune, group="shop.orders") for key in keys}
        clock.now_ms += 73 * 3_600_000
        while served.await_tick() or served.readings.open_transactions:
            pass
        now = {"now_ms": clock.now_ms}
        client.end(numbers["committed"], COMMITTED, "shop.orders")
        client.end(numbers["rolled back"], ROLLED_BACK, "shop.orders")
        assert store.drain(inbox, **now).appended == 4
        operator = """
            SELECT producer_group, physical_offset, 'COMMIT' AS state FROM half_messages WHERE body_text = 'operator'"""
        assert store.end_transactions(store.sql(operator).rows.localCheckpoint(), **now).committed == 1
        now["now_ms"] += 60_000
        checked = store.check_transactions(checker={"shop.orders": lambda _: TransactionState.COMMIT}, **now)
        assert (checked.checked, checked.committed) == (1, 1)
        client.end(numbers["checker"], ROLLED_BACK, "shop.orders")
    (too_late,) = left_in(inbox)
    os.utime(inbox / too_late, (0, 0))
    store.drain(inbox, **now)
    assert [bytes(row.body) for row in log_records(store) if row.topic == "T"] == [
        b"committed",
        b"operator",
        b"checker",
    ]
    assert left_in(inbox) == []
