"""An erasure covers the requests to cancel that quote a message's unique key, and lets no other message through."""

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.erase.requests import LATE_TIMER_MS
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS, WHEEL, StoreHarness, raw
from tests.maintenance.erase.scan import files_with
from tests.replication.replicate.failures import fail_over

pytestmark = pytest.mark.slow

KEY = "zqann@example.com/1"
HOUR_MS = 3_600_000
ANN = {"topic": "T", "unique_key": KEY, "body": "ann"}
CANCEL = {"topic": "T", "cancel_unique_key": KEY, "body": ""}


def erase(one, now_ms=START_MS, where="body_text = 'ann'", *options):
    return one.job("erase", now_ms, "--where", where, "--reason", "ticket 1", *options).result


def slave_of(one):
    return StoreHarness(
        one.commitlake, StoreTables(one.store.spark, str(one.directory / "slave")), one.directory
    )


def request(key, due_ms, topic="T", **properties):
    named = raw(REAL_TOPIC=topic, REAL_QID=0, TIMER_DEL_UNIQKEY=f"{topic}+{key}", **properties)
    return {"topic": WHEEL, "due_ms": due_ms, "body": b"", "properties": named}


def test_request_by_key_leaves_every_file(harness):
    one = harness()
    one.put(START_MS, ANN)
    one.put(START_MS, CANCEL, {**CANCEL, "cancel_unique_key": "bob"})
    one.job("dispatch", START_MS)
    assert {name.partition("/")[0] for name in files_with(f"T+{KEY}", one.store.uri)} == {
        "commitlog",
        "parked",
    }

    result = erase(one)
    assert (result["by_topic"], result["state"]) == ({"T": 1, WHEEL: 1}, "complete")
    assert files_with(KEY, one.store.uri) == []
    assert sum("T+bob" in row.properties for row in one.rows()) == 1
    assert one.deliver(START_MS + HOUR_MS)["delivered"] == 0
    assert one.job("validate", START_MS + HOUR_MS, "--full").result["broken"] == 0


def test_other_messages_with_the_key_stay_cancelled(harness):
    one = harness()
    timer = {**ANN, "body": "timer", "deliver_at_ms": START_MS + HOUR_MS}
    one.put(START_MS, ANN, timer, {**ANN, "body": "plain"})
    one.put(START_MS + 5_000, {**ANN, "body": "withdrawn", "delay_ms": 60_000}, CANCEL)

    assert erase(one, START_MS + 2 * LATE_TIMER_MS)["by_topic"] == {"T": 1, WHEEL: 1}
    assert one.deliver(START_MS + 2 * LATE_TIMER_MS)["delivered"] == 0
    states = one.store.message_states.where(f"unique_key = '{KEY}'").collect()
    assert [row.state for row in states] == ["cancelled"] * 3


def test_only_pending_requests_stay(harness):
    one, now_ms = harness(), START_MS + 2 * LATE_TIMER_MS
    Store(one.store.spark, one.store.uri).create_topic("T", unique_for="1h", now_ms=START_MS)
    pending = [
        request(KEY, now_ms - 999, UNIQ_KEY=KEY),
        request(KEY, now_ms + HOUR_MS, TIMER_DELIVER_MS=now_ms + HOUR_MS),
        # A running put has yet to append the message that this one withdraws.
        request(KEY, now_ms - 1_999, TIMER_DELIVER_MS=now_ms - 1_999),
    ]
    spent = [
        request(KEY, now_ms - 999),
        request(KEY, now_ms - HOUR_MS - 999, UNIQ_KEY=KEY),
        request(KEY, START_MS, TIMER_DELIVER_MS=START_MS),
        request(
            KEY, now_ms + 2 * HOUR_MS, TIMER_DELIVER_MS=now_ms + 2 * HOUR_MS, UNIQ_KEY="CANCEL-BEFORE-9-a"
        ),
    ]
    dead_letter = {"topic": "%DLQ%g", "body": b"ann", "properties": raw(UNIQ_KEY=KEY, RETRY_TOPIC="T")}
    rows = one.append(*pending, request(KEY, now_ms - 999, topic="U"), *spent, dead_letter)
    offsets = [row.physical_offset for row in rows]

    result = erase(one, now_ms)
    assert [row.physical_offset for row in one.rows() if KEY in row.properties] == offsets[:4]
    listed = ", ".join(map(str, offsets[:3]))
    assert f"3 cancellations (physical_offset {listed})" in result["out_of_reach"][-1]
    assert erase(one, now_ms, f"physical_offset IN ({listed})", "--dry-run")["erased"] == 3


def test_truncated_request_leaves_a_former_master(harness):
    old = harness()
    new = slave_of(old)
    old.put(START_MS, ANN)
    old.put(START_MS, CANCEL)
    new.job("replicate", START_MS, "--master", old.store.uri)
    old.put(START_MS + 5_000, CANCEL)
    fail_over(new, START_MS + 5_000)
    old.job("replicate", START_MS + 6_000, "--master", new.store.uri)

    result = erase(new, START_MS + 7_000)
    assert (result["erased"], result["cut_rows"], result["state"]) == (2, 1, "complete")
    assert files_with(KEY, old.store.uri) == files_with(KEY, new.store.uri) == []
