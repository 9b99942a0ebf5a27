"""An erasure does not pass over bodies that its predicate cannot read."""

import base64
import logging
import zlib

import pytest
from pyspark.logger import PySparkLogger

from commitlake import BadInput, Store, StoreError
from commitlake.pipelines.engine.runtime.query_logs import QUERY_LOGGERS
from commitlake.pipelines.maintenance.erase.predicate import Predicate
from commitlake.pipelines.storage.views.read import ViewReader
from tests.harness import START_MS
from tests.lake.scenario import TOPIC, Scenario

pytestmark = pytest.mark.slow


def binary(topic: str, body: bytes, **fields) -> dict:
    return {"topic": topic, "body": None, "body_base64": base64.b64encode(body).decode(), **fields}


def test_undecodable_bodies_need_a_decision(harness) -> None:
    one = harness()
    store = Store(one.store.spark, one.store.uri)
    one.put(
        START_MS,
        {"topic": "T", "body": '{"name": "alice", "amount": 1}', "tags": "a"},
        {"topic": "T", "body": '{"name": "alice", "amount": "many"}'},
        {"topic": "T", "body": '{"name": "bob", "amount": "many"}'},
        {"topic": "T", "body": '{"amount": 2}'},
        {"topic": "T", "cancel_unique_key": "other", "deliver_at_ms": START_MS + 60_000},
        binary("Gbk", "alice 你好".encode("gbk")),
        binary("Gbk", zlib.compress("alice 你好".encode("gbk") * 9), sys_flag=1),
    )
    store.set_body_schema("T", "name STRING, amount INT")

    snapshot = one.store.snapshot()
    messages = ViewReader(snapshot).with_payload("messages").localCheckpoint()

    def matched(where: str, topic: str | None = None) -> int:
        records = Predicate.parse(snapshot, where, topic).matching_records(messages, "physical_offset")
        return len({*records.collect()})

    for where, topic in (("amount = 1", "T"), ("body_text LIKE '%alice%'", None)):
        with pytest.raises(StoreError, match="at least 2 messages") as raised:
            store.erase(where, "ticket 1", topic=topic)
        assert raised.value.code == "BODIES_NOT_SEARCHED"
    assert store.erasures.count() == 0

    assert matched("name = 'alice'", "T") == 2
    assert matched("coalesce(amount = 1, contains(message.body, binary('alice')))", "T") == 2
    assert matched("name = 'alice' AND body_error IS NULL", "T") == 1
    assert matched("message.tags = 'a'", "T") == 1
    assert matched("topic = 'T' AND body_text LIKE '%alice%'") == 2
    in_bytes = "coalesce(body_text LIKE '%alice%', contains(body, binary('alice')))"
    assert store.erase(in_bytes, "ticket 1", dry_run=True).matched == 4


def test_only_the_values_that_a_predicate_reads_must_fit(harness) -> None:
    orders = Scenario(harness(), "ids ARRAY<INT>, lines ARRAY<STRUCT<who: INT, n: INT>>")
    lines = [{"who": 1, "n": 1}, {"who": 2, "n": "two"}]
    orders.append({"ids": [1, "7"], "lines": lines})
    snapshot = orders.store.snapshot()
    messages = ViewReader(snapshot).with_payload("messages").localCheckpoint()

    def matched(where: str) -> int | str:
        try:
            return (
                Predicate.parse(snapshot, where, TOPIC).matching_records(messages, "physical_offset").count()
            )
        except StoreError as refusal:
            return refusal.code

    expected = {
        "exists(lines, x -> x.who = 2)": 1,
        "exists(lines, x -> x.who = 3)": 0,
        "exists(lines, x -> x.n = 2)": "BODIES_NOT_SEARCHED",
        "size(filter(ids, x -> x = 7)) > 0": "BODIES_NOT_SEARCHED",
        "coalesce(size(filter(ids, x -> x = 7)) > 0, contains(message.body, binary('7')))": 1,
    }
    assert {where: matched(where) for where in expected} == expected


def test_message_with_a_bad_value_is_not_split(harness) -> None:
    orders = Scenario(harness(), "lines ARRAY<STRUCT<who: INT, n: INT>>")
    orders.put(
        {"lines": [{"who": 1, "n": 1}, {"who": 2, "n": "two"}]},
        {"lines": [{"who": 1, "n": 3}, {"who": 2, "n": 4}]},
        {"lines": [{"who": 3, "n": "five"}]},
    )
    orders.materialize("--select", "inline(lines)")
    where = "exists(lines, x -> x.who = {})".format
    with pytest.raises(StoreError) as raised:
        orders.api.erase(where(1), "ticket 1", topic=TOPIC)
    assert raised.value.code == "ERASURE_COVERS_OTHERS"

    orders.api.erase(where(1), "ticket 1", topic=TOPIC, whole_messages=True)
    assert orders.values("who", "n") == [(2, 4), (3, None)]
    orders.api.erase(where(3), "ticket 2", topic=TOPIC)  # it has nobody else's row
    orders.materialize("--rebuild")
    assert orders.values("who", "n") == [(2, 4)]


def test_invalid_predicate_is_not_logged(store, monkeypatch) -> None:
    records = []
    handler = logging.Handler()
    handler.emit = records.append
    for name in QUERY_LOGGERS:
        logger = PySparkLogger.getLogger(name)
        monkeypatch.setattr(logger, "disabled", False)
        monkeypatch.setattr(logger, "handlers", [handler])

    with pytest.raises(BadInput, match="topic"):
        Store(store.spark, store.uri).erase("array_contains(kyes, 'alice')", "ticket 1")
    assert records == []
    with pytest.raises(Exception, match="kyes"):
        store.spark.sql("SELECT kyes")
    assert len(records) == 1
