"""Cancelling a timed message and sending it again replaces it."""

from itertools import product

import numpy as np
import pytest

from commitlake import Producer
from commitlake.pipelines.brokers.export_store.timer import UNIT
from commitlake.pipelines.messaging.produce import cancel_keys
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.messaging.inbox.drains import DrainingStore

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
DUE_MS = START_MS + 10 * HOUR_MS
SMALL_SEGMENTS = {"mappedFileSizeCommitLog": "4096", "clockAheadMaxSec": "100000000"}
# It fits only into an empty segment.
FILLER = {"topic": "filler", "body": "x" * 3_900}


def reminder(body, key="meeting-7"):
    return {"topic": "T", "body": body, "unique_key": key, "deliver_at_ms": DUE_MS}


def request(key="meeting-7"):
    return {"topic": "T", "cancel_unique_key": key, "body": ""}


def assert_pending(one, *bodies):
    """Check both views."""
    assert sorted(row.body_text for row in one.store.scheduled_messages.collect()) == sorted(bodies)
    rows = {row.physical_offset: row for row in one.rows()}
    states = one.store.message_states.where("state = 'scheduled'").collect()
    scheduled = [bytes(rows[state.physical_offset].body).decode() for state in states]
    assert sorted(scheduled) == sorted(bodies)


def delivered(one, now_ms=DUE_MS + 1):
    one.deliver(now_ms)
    return sorted(bytes(row.body).decode() for row in one.rows() if row.topic == "T")


def test_replacement_in_the_same_or_a_later_drain(harness, tmp_path, caplog):
    one, inbox = harness(), tmp_path / "inbox"
    store, producer = DrainingStore(one.store.spark, one.store.uri), Producer(inbox)
    # A key's digits name the drains of its message, its cancellation and its replacement.
    keys = [drains for drains in product("12", repeat=3) if sorted(drains) == list(drains)]
    for drain in "12":
        for drains in keys:
            key = "".join(drains)
            options = {"unique_key": key, "deliver_at": DUE_MS, "now_ms": START_MS}
            if drains[0] == drain:
                producer.send("T", "old", **options)
            if drains[1] == drain:
                producer.cancel("T", key, now_ms=START_MS)
            if drains[2] == drain:
                producer.send("T", key, **options)
        store.drain(inbox, now_ms=START_MS)
    assert "will not be delivered" not in caplog.text
    assert_pending(one, "111", "112", "122", "222")

    assert store.cancel("T", "111", now_ms=START_MS).cancelled == 1
    assert delivered(one) == ["112", "122", "222"]
    one.job("dispatch", DUE_MS + 1)
    one.job("validate", DUE_MS + 1, "--full")


def test_late_drain_spares_a_replacement_that_is_due_in_the_slot_of_the_request(harness, tmp_path):
    one, producer = harness(), Producer(tmp_path / "inbox")
    producer.cancel("T", "k", now_ms=START_MS)
    producer.send("T", "soon", unique_key="k", delay="1s", now_ms=START_MS)
    DrainingStore(one.store.spark, one.store.uri).drain(tmp_path / "inbox", now_ms=START_MS + 2_000)
    assert delivered(one) == ["soon"]


def test_cancellation_with_a_time_also_hits_a_later_message(harness):
    one = harness()
    one.put(START_MS, reminder("room 1"), request() | {"deliver_at_ms": DUE_MS})
    again = one.job("put_messages", START_MS, "--input", one.input(reminder("room 2")))
    assert "1 timed message will not be delivered" in again.stderr
    assert delivered(one) == []


def test_retention_and_export_keep_the_replacement(harness, spark, tmp_path):
    one = harness(**SMALL_SEGMENTS)
    # The cancellation for `own` precedes its message by a segment, and so is re-appended without it.
    one.put(START_MS, reminder("old"))
    one.put(
        START_MS,
        request(),
        reminder("new"),
        FILLER,
        reminder("old", "own"),
        request("own"),
        reminder("own", "own"),
    )
    one.job("dispatch", START_MS)
    later = one.copied("later")
    later.put(START_MS + 2 * HOUR_MS, FILLER)
    for hour in (2, 4):
        apply_retention(later.store.uri, START_MS + hour * HOUR_MS, 1)
        assert_pending(later, "new", "own")
        later.put(START_MS + hour * HOUR_MS, FILLER)
        later.job("dispatch", START_MS + hour * HOUR_MS)
    assert {bytes(row.body) for row in later.rows() if row.purpose == "roll"} == {b"", b"new", b"own"}

    now_ms = START_MS + 5 * HOUR_MS
    for store in (one, later):
        export, copy = store.directory / "export", store.directory / "imported"
        store.job("export_store", now_ms, "--to", export)
        units = np.frombuffer((export / "timerlog" / f"{0:020}").read_bytes()[: 4 * UNIT.itemsize], UNIT)
        bodies = {row.physical_offset: bytes(row.body) for row in store.rows()}
        waiting = units["physical_offset"][units["delay"] > 0]
        assert sorted(bodies[offset] for offset in waiting) == [b"new", b"own"]

        run = store.commitlake("import_store", "--store", copy, "--from", export, "--now", now_ms)
        assert run.exit_status == 0, run.stderr
        imported = StoreHarness(store.commitlake, StoreTables(spark, str(copy)), store.directory)
        assert sorted(row.body_text for row in imported.store.scheduled_messages.collect()) == ["new", "own"]
        assert delivered(imported) == delivered(store) == ["new", "own"]


def test_message_that_retention_moves_during_its_cancellation_stays_cancelled(harness, monkeypatch):
    one, now_ms = harness(**SMALL_SEGMENTS), START_MS + 2 * HOUR_MS
    one.put(START_MS, reminder("room 1"))
    one.put(now_ms, FILLER)
    one.job("dispatch", now_ms)

    def after_retention(*arguments, append=cancel_keys.append_cancellations):
        assert apply_retention(one.store.uri, now_ms, 1).rolled == 1
        return append(*arguments)

    monkeypatch.setattr(cancel_keys, "append_cancellations", after_retention)
    assert one.job("cancel", now_ms, "--topic", "T", "meeting-7").result["cancelled"] == 1
    one.put(now_ms, reminder("room 2"))
    assert_pending(one, "room 2")
    assert delivered(one) == ["room 2"]
