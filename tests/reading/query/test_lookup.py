"""Lookups by id, key and offset, and tracing a message's copies."""

import shutil
from collections.abc import Callable

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.kinds import QueryKind, QueryRequest
from commitlake.pipelines.reading.query.lineage import copies_of
from commitlake.pipelines.reading.query.lookup import (
    key_hash,
    message_at,
    message_by_id,
    messages_at_offset,
    messages_by_key,
    messages_by_keys,
    messages_by_unique_key,
    messages_of,
    rows_with_key,
)
from commitlake.pipelines.storage.log.message import message_id_of
from commitlake.pipelines.storage.rocketmq.record import java_hash
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE
from tests.harness import SCHEDULE, StoreHarness, raw
from tests.reading.query.golden import cases, log_row


def test_every_message_is_found_by_its_broker_id(golden_a: StoreTables):
    at = golden_a.snapshot()
    message = cases("a", "message")[400]
    (row,) = message_by_id(at, message["msgId"].lower()).rows.collect()
    assert (row.physical_offset, row.message_id) == (message["commitLogOffset"], message["msgId"])


def test_unique_key_as_id_finds_all_copies(golden_a: StoreTables):
    at = golden_a.snapshot()
    delayed = next(m for m in cases("a", "message") if m["topic"] == "SCHEDULE_TOPIC_XXXX")
    key = delayed["properties"]["UNIQ_KEY"]
    rows = message_by_id(at, key).rows.collect()
    expected = [m["commitLogOffset"] for m in cases("a", "message") if m["properties"].get("UNIQ_KEY") == key]
    assert [row.physical_offset for row in rows] == sorted(expected, reverse=True)


def test_id_of_another_store_is_not_found(golden_a: StoreTables):
    assert message_by_id(golden_a.snapshot(), "0A000001000051AF0000000000000000").rows.isEmpty()


@pytest.mark.parametrize("text", ["", "7F00", "not an id at all, but of 32 bytes"])
def test_invalid_id_is_rejected(golden_a: StoreTables, text: str):
    with pytest.raises(BadInput, match="is not a valid message id"):
        message_by_id(golden_a.snapshot(), text)


def test_by_key_matches_whole_keys_newest_first(golden_a: StoreTables):
    case = next(c for c in cases("a", "queryByKey") if len(c["offsets"]) > 2)
    answer = messages_by_key(golden_a.snapshot(), case["topic"], case["key"])
    rows = answer.rows.select("physical_offset", "keys").collect()
    assert [row.physical_offset for row in rows] == case["offsets"][::-1]
    assert all(case["key"] in row["keys"] for row in rows)


def test_by_key_within_a_time_range(golden_a: StoreTables):
    at = golden_a.snapshot()
    case = next(c for c in cases("a", "queryByKey") if len(c["offsets"]) > 2)
    rows = messages_by_key(at, case["topic"], case["key"]).rows.orderBy("physical_offset").collect()
    between = messages_by_key(
        at, case["topic"], case["key"], rows[1].store_timestamp, rows[1].store_timestamp
    )
    assert rows[1].physical_offset in [row.physical_offset for row in between.rows.collect()]
    assert all(row.store_timestamp == rows[1].store_timestamp for row in between.rows.collect())


def test_by_unique_key_ignores_other_keys(golden_a: StoreTables):
    case = cases("a", "queryByKey")[0]
    assert messages_by_unique_key(golden_a.snapshot(), case["key"], case["topic"]).rows.isEmpty()


def test_lookup_by_physical_and_queue_offset(golden_a: StoreTables):
    at = golden_a.snapshot()
    message = cases("a", "message")[100]
    (row,) = messages_at_offset(at, message["commitLogOffset"]).collect()
    place = message["topic"], message["queueId"], message["queueOffset"]
    assert (row.topic, row.queue_id, row.queue_offset) == place
    assert message_at(at, *place).rows.collect() == [row]
    assert messages_at_offset(at, message["commitLogOffset"] + 1).isEmpty()


def test_joined_and_inline_offset_lookups_agree(golden_a: StoreTables, monkeypatch):
    at = golden_a.snapshot()
    places = at.read(CONSUME_QUEUE).where((F.col("topic") == "BatchTopic") & (F.col("queue_id") == 3))
    named = {row.physical_offset for row in messages_of(at, places).collect()}
    monkeypatch.setattr("commitlake.pipelines.reading.query.lookup.MAX_INLINE_OFFSETS", 5)
    joined = {row.physical_offset for row in messages_of(at, places).collect()}
    assert named == joined
    assert len(named) == 21


def test_trace_finds_copies_made_by_a_broker(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    broker, key = {"append_id": "import:broker"}, raw(UNIQ_KEY="k1")
    waited, _ = store.append({"topic": SCHEDULE, "properties": key, **broker}, {"topic": "T", **broker})
    delivered, dead, _ = store.append(
        {"properties": key, **broker},
        {"topic": "%DLQ%g", "properties": key, **broker},
        {"properties": key},  # another message, put here with that key
    )
    (again,) = store.append({"properties": key, "origin_offset": dead.physical_offset})
    copies = [row.physical_offset for row in (waited, delivered, dead, again)]
    at = store.store.snapshot()
    for row in (delivered, again):
        message_id = message_id_of(row.store_host, row.physical_offset)
        answer = QueryRequest(QueryKind.trace, key=message_id, topic=None).answer(at)
        assert [found.physical_offset for found in answer.rows.collect()] == copies


def test_key_hash_matches_the_index(spark):
    keys = ["k1", "", "订单-1", "🚀" * 3, "polygenelubricants"]
    rows = spark.createDataFrame([(key,) for key in keys], "key string")
    hashes = rows.select("key", java_hash(F.concat(F.lit("T#"), "key")).alias("code")).collect()
    for row in hashes:
        assert key_hash("T", row["key"]) == (0 if row.code == -(2**31) else abs(row.code))


@pytest.mark.slow
def test_undispatched_messages_are_found_by_id_and_key_only(
    spark, golden: Callable[[str], StoreTables], tmp_path
):
    shutil.copytree(golden("b").uri.removeprefix("file:"), tmp_path / "b")
    store = StoreTables(spark, str(tmp_path / "b"))
    end = cases("b", "store")[0]["maxPhyOffset"]
    last = next(m for m in cases("b", "message") if m["topic"] == "OrderTopic" and m["queueOffset"] == 64)
    new = dict(
        last,
        commitLogOffset=end,
        queueOffset=1_000,
        properties={"UNIQ_KEY": "AB" * 16, "KEYS": "x brand-new"},
    )
    lineage = dict(
        zip(COMMITLOG.names, log_row(new, store.settings.segment_bytes, append_seq=1), strict=True)
    )
    lineage |= {
        "source_offset": last["commitLogOffset"],
        "origin_offset": last["commitLogOffset"],
        "purpose": "retry",
    }
    row = spark.createDataFrame([tuple(lineage.values())], COMMITLOG.columns)
    commit(store, lambda at: Plan((at.append(COMMITLOG, row),)))
    at = store.snapshot()
    assert [r.physical_offset for r in messages_by_key(at, "OrderTopic", "brand-new").rows.collect()] == [end]
    assert message_by_id(at, "ab" * 16).rows.isEmpty()  # unique keys are told apart by case
    assert [r.physical_offset for r in messages_by_unique_key(at, "AB" * 16).rows.collect()] == [end]
    old = last["properties"]["KEYS"].split()[0]
    keys = spark.createDataFrame([("brand-new",), (old,), ("none",)], "key string")
    by_keys = messages_by_keys(at, "OrderTopic", keys).rows.select("key", "physical_offset").collect()
    by_old = messages_by_key(at, "OrderTopic", old).rows.collect()
    assert by_old
    assert [(row["key"], row.physical_offset) for row in by_keys] == sorted(
        [("brand-new", end), *((old, row.physical_offset) for row in by_old)],
        key=lambda pair: (pair[0], -pair[1]),
    )
    in_queue = message_at(at, "OrderTopic", last["queueId"], 1_000)
    assert (in_queue.rows.count(), in_queue.complete) == (0, False)
    copies = copies_of(at, rows_with_key(at, "brand-new", None)).rows.collect()
    assert [copy.physical_offset for copy in copies] == [last["commitLogOffset"], end]
