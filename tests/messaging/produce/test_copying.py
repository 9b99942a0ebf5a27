"""Copying stored messages into a put."""

import zlib

import pytest

from commitlake import Store
from tests.harness import SCHEDULE, START_MS, WHEEL, raw
from tests.messaging.produce.input_rows import accepted_rows
from tests.messaging.produce.puts import put

WAITED = {"REAL_TOPIC": "T", "REAL_QID": 0}


def test_copy_waits_again_only_on_request(spark):
    delayed = {"properties_raw": raw(DELAY=3, **WAITED)}
    timed = {"properties_raw": raw(TIMER_DELAY_MS=9_000, TIMER_OUT_MS=START_MS, **WAITED)}
    committed = {"properties_raw": raw(TRAN_MSG="true", PGROUP="p", **WAITED)}
    rows = accepted_rows(
        spark, delayed, timed, committed, delayed | {"delay_level": 1}, timed | {"delay_ms": 2_000}
    )
    assert [(row.reason, row.parked_topic) for row in rows] == [(None, None)] * 3 + [
        (None, SCHEDULE),
        (None, WHEEL),
    ]
    assert (rows[3].due_after_ms, rows[4].due_at_ms) == (1_000, START_MS + 2_000)


@pytest.mark.slow
def test_delivered_message_is_copied_straight_to_its_topic(harness, capsys):
    scenario = harness()
    scenario.put(START_MS, {"topic": "T", "delay_level": 1})
    scenario.deliver(START_MS + 1_000)
    delivered = scenario.store.commitlog.where("topic = 'T'").selectExpr(
        "body", "properties AS properties_raw"
    )
    put(scenario, delivered, topic="copy")
    assert [row.topic for row in scenario.rows()] == [SCHEDULE, "T", "copy"]
    assert "1 message whose properties_raw" in capsys.readouterr().err


@pytest.mark.slow
def test_compressed_bodies_are_copied_or_reported(harness, tmp_path, caplog):
    scenario = harness()
    scenario.job("topics", START_MS, "create", "T")
    scenario.append({"body": zlib.compress(b"large"), "sys_flag": 1}, {"body": b"small"})
    store = Store(scenario.store.spark, scenario.store.uri)

    writer = store.decompress(store.stream("T")).select("keys", "body").writeStream
    writer.foreachBatch(store.sink(topic="plain")).option("checkpointLocation", str(tmp_path / "checkpoint"))
    writer.trigger(availableNow=True).start().awaitTermination()
    original = store.messages.where("topic = 'T'")
    store.put_messages(original.select("body", "sys_flag"), topic="flagged")
    assert "compressed" not in caplog.text
    for topic in ("plain", "flagged"):
        assert sorted(row.body_text for row in store.messages.where(f"topic = '{topic}'").collect()) == [
            "large",
            "small",
        ]

    store.put_messages(original.select("body"), topic="naive")
    assert "1 message whose body looks compressed" in caplog.text
