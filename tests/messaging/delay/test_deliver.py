"""Parking and delivering messages. Vectors are numbered as in docs/rocketmq/delay-retry-transaction.md 9."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from commitlake.pipelines.messaging.delay import deliver as module
from commitlake.pipelines.messaging.delay import operation as deliver
from commitlake.pipelines.messaging.delay.deliver import plan_deliver
from commitlake.pipelines.storage.store.plan import Plan
from tests.harness import HALF, SCHEDULE, START_MS, WHEEL, StoreHarness, place, raw
from tests.model.log import read_properties


def test_due_messages_reach_their_target_once(
    harness: Callable[..., StoreHarness],
) -> None:
    """Vectors 2, 11 to 13 and 16: what a put makes of them is in tests/messaging/produce/test_divert.py."""
    store = harness()
    store.put(
        START_MS,
        {"topic": "T", "queue_id": 3, "unique_key": "v1", "delay_level": 3},
        {"topic": "T", "queue_id": 1, "unique_key": "v3", "delay_level": 25},
        {"topic": "T", "queue_id": 1, "unique_key": "v4", "delay_level": 0},
        {"topic": "T", "unique_key": "v12", "deliver_at_ms": START_MS + 90_000},
        {"topic": "T", "properties_raw": raw(UNIQ_KEY="v16", DELAY=3, TIMER_DELAY_SEC=90)},
        {"topic": "T", "queue_id": 3, "unique_key": "v29", "transaction": True, "producer_group": "pg"},
    )
    store.put(
        START_MS + 250,
        {"topic": "T", "properties_raw": raw(UNIQ_KEY="v11", TIMER_DELAY_SEC=90)},
        {"topic": "T", "unique_key": "v13", "delay_ms": 400},
    )
    found = {
        properties["UNIQ_KEY"]: (place(row), row.due_ms and row.due_ms - START_MS, properties)
        for row in store.rows()
        for properties in [read_properties(row.properties)]
    }
    assert found["v1"] == (
        (SCHEDULE, 2), 10_000, {"UNIQ_KEY": "v1", "DELAY": "3", "REAL_TOPIC": "T", "REAL_QID": "3"},
    )  # fmt: skip
    assert found["v4"] == (("T", 1), None, {"UNIQ_KEY": "v4"})
    assert found["v29"] == (
        (HALF, 0), 6_000,
        {"UNIQ_KEY": "v29", "TRAN_MSG": "true", "PGROUP": "pg", "REAL_TOPIC": "T", "REAL_QID": "3",
         "__transactionId__": "v29"},
    )  # fmt: skip
    assert {key: due for key, (_, due, _) in found.items() if key in ("v3", "v11", "v12", "v13", "v16")} == {
        "v3": 7_200_000, "v11": 91_000, "v12": 90_000, "v13": 1_000, "v16": 10_000,
    }  # fmt: skip
    # Turns are taken by messages that wait too: v12 and v16 name no queue.
    assert [found[key][2]["REAL_QID"] for key in ("v12", "v16")] == ["0", "1"]

    waiting = store.deliver(START_MS + 9_999)
    assert (waiting["delivered"], waiting["skipped"], waiting["next_due_ms"]) == (1, 0, START_MS + 10_000)
    assert [row.topic for row in store.by_key("v13")] == [WHEEL, "T"]  # due since START_MS + 1,000
    assert store.deliver(START_MS + 10_000)["delivered"] == 2  # vector 2: v1 and v16
    source, copy = store.by_key("v1")
    assert place(copy) == ("T", 3)
    assert copy.properties == source.properties  # DELAY and REAL_* are still stored
    assert (copy.source_offset, copy.origin_offset, copy.purpose, copy.claim) == (
        source.physical_offset, source.physical_offset, "deliver", "settle",
    )  # fmt: skip
    assert copy.due_ms is None
    assert store.deliver(START_MS + 90_999)["delivered"] == 1  # v12, due at 90,000; not v11
    last = store.deliver(START_MS + 91_000)
    assert (last["delivered"], last["next_due_ms"]) == (1, START_MS + 7_200_000)
    assert read_properties(store.by_key("v11")[1].properties)["TIMER_DEQUEUE_MS"] == str(START_MS + 91_000)
    end = store.deliver(START_MS + 8_000_000)
    assert (end["delivered"], end["next_due_ms"]) == (1, None)
    store.assert_log_invariants()


def test_half_message_is_not_scheduled_by_its_check_time(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "transaction": True, "producer_group": "pg"})
    for now_ms in (START_MS + 1_000, START_MS + 7_000):  # its first check is due in between
        result = store.deliver(now_ms)
        assert (result["delivered"], result["next_due_ms"]) == (0, None)
    assert [row.topic for row in store.rows()] == [HALF]


@pytest.mark.slow
def test_oversized_message_blocks_no_other_delivery(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness(mappedFileSizeCommitLog=4096)
    topic = "T" * 100
    properties = raw(UNIQ_KEY="a", REAL_TOPIC=topic, REAL_QID=0, DELAY=1)
    body = b"x" * (4096 - 8 - 91 - len(SCHEDULE) - len(properties))  # it fits to the byte where it waits
    store.append({"topic": SCHEDULE, "properties": properties, "body": body, "due_ms": START_MS + 1_000})
    store.put(START_MS, {"topic": topic, "unique_key": "b", "delay_level": 1})
    assert store.rows()[0].size_bytes == 4096 - 8
    run = store.job("deliver", START_MS + 1_000)
    assert (run.result["delivered"], run.result["skipped"]) == (1, 1)
    assert f"remains pending: the message at offset 0 of queue 0 of {SCHEDULE} (byte 0)" in run.stderr
    assert [row.topic for row in store.by_key("b")] == [SCHEDULE, topic]
    assert [row.topic for row in store.by_key("a")] == [SCHEDULE]


@pytest.mark.slow
def test_due_time_rules_of_vectors_7_8_10_and_17(harness: Callable[..., StoreHarness]) -> None:
    store = harness(messageDelayLevel="1s 5s 10s")
    scheduled = {"topic": SCHEDULE, "queue_id": 2}
    store.append(
        {
            **scheduled,
            "due_ms": START_MS + 10_000,
            "properties": raw(UNIQ_KEY="v7", DELAY=3, REAL_TOPIC="T", REAL_QID=0),
        },
        {
            **scheduled,
            "due_ms": START_MS,
            "properties": raw(UNIQ_KEY="v10", DELAY=3, REAL_TOPIC=HALF, REAL_QID=0),
        },
        {**scheduled, "due_ms": START_MS, "properties": raw(UNIQ_KEY="lost", DELAY=3, REAL_TOPIC="T")},
    )
    store.put(
        START_MS,
        {"topic": "T", "unique_key": "v8", "delay_level": 7},
        {"topic": "T", "unique_key": "U1", "deliver_at_ms": START_MS + 91_000},
        {"topic": "T", "unique_key": "U2", "deliver_at_ms": START_MS + 91_000},
        {"topic": "T", "unique_key": "c1", "deliver_at_ms": START_MS + 91_000, "cancel_unique_key": "U1"},
        {"topic": "T", "unique_key": "c2", "deliver_at_ms": START_MS + 92_000, "cancel_unique_key": "U2"},
    )
    (eighth,) = store.by_key("v8")
    assert (place(eighth), eighth.due_ms, "DELAY\x013\x02" in eighth.properties) == (
        (SCHEDULE, 2),
        START_MS + 10_000,
        True,
    )
    result = store.deliver(START_MS)
    assert (result["delivered"], result["skipped"]) == (0, 2)  # v10 and lost go nowhere
    result = store.deliver(START_MS + 10_000)
    assert (result["delivered"], result["skipped"]) == (2, 0)  # v7 and v8
    # U1 was cancelled in its slot; the cancel of U2 names another slot.
    result = store.deliver(START_MS + 95_000)
    assert (result["delivered"], result["skipped"], result["next_due_ms"]) == (1, 3, None)
    assert [row.topic for row in store.by_key("U2")] == [WHEEL, "T"]
    assert len(store.by_key("U1")) == 1


@pytest.mark.slow
def test_import_due_later_than_its_level_is_due_at_once_vector_6(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness(messageDelayLevel="1s 5s 10s")
    scheduled = {"topic": SCHEDULE, "queue_id": 2, "append_id": "import:0-9"}
    late, exact, own, fast = (
        raw(UNIQ_KEY=key, DELAY=3, REAL_TOPIC="T", REAL_QID=0) for key in ("v6", "v7", "own", "v8")
    )
    store.append(
        {**scheduled, "due_ms": START_MS + 60_000, "properties": late},
        {**scheduled, "due_ms": START_MS + 10_000, "properties": exact},
        # Put here, by another level table: what it waits is its own.
        {**scheduled, "append_id": "r", "due_ms": START_MS + 60_000, "properties": own},
    )
    store.write_floors(half=0)
    # Stored by a broker whose clock was ahead of ours: as far as its level waits, by its own times.
    assert store.deliver(START_MS - 5_000)["delivered"] == 1
    assert [row.topic for row in store.by_key("v6")] == [SCHEDULE, "T"]
    store.append(
        {**scheduled, "due_ms": START_MS + 60_000, "store_timestamp": START_MS + 50_000, "properties": fast},
    )
    assert store.deliver(START_MS + 9_999)["delivered"] == 0
    assert store.deliver(START_MS + 10_000)["delivered"] == 1
    assert store.deliver(START_MS + 59_999)["delivered"] == 0
    assert store.deliver(START_MS + 60_000)["delivered"] == 2


@pytest.mark.slow
def test_message_put_during_deliver_waits_for_the_next_run(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "unique_key": "first", "delay_level": 1})
    store.put(START_MS + 1_500, {"topic": "T", "unique_key": "k", "delay_level": 18})
    assert store.deliver(START_MS)["delivered"] == 0  # its clock was read before the put's
    retry = store.append({"store_timestamp": START_MS + 3_000})[0]
    store.job(
        "send_back",
        START_MS + 3_000,
        "--group",
        "g",
        "--input",
        store.input({"physical_offset": retry.physical_offset}),
    )
    assert store.deliver(START_MS + 2_000)["delivered"] == 1  # first
    assert store.deliver(START_MS + 12_999)["delivered"] == 0
    assert store.deliver(START_MS + 13_000)["delivered"] == 1  # the retry, ten seconds
    assert store.deliver(START_MS + 7_201_499)["delivered"] == 0
    assert store.deliver(START_MS + 7_201_500)["delivered"] == 1
    store.assert_log_invariants()


@pytest.mark.slow
def test_cancellation_seen_before_its_message_applies(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.put(
        START_MS,
        {"topic": "T", "unique_key": "other", "deliver_at_ms": START_MS + 10_000},
        {"topic": "T", "unique_key": "c", "deliver_at_ms": START_MS + 10_000, "cancel_unique_key": "k"},
    )
    assert store.deliver(START_MS + 10_000)["delivered"] == 1
    store.put(START_MS + 5_000, {"topic": "T", "unique_key": "k", "deliver_at_ms": START_MS + 10_000})
    assert (store.deliver(START_MS + 61_000)["delivered"], len(store.by_key("k"))) == (0, 1)


@pytest.mark.slow
def test_put_between_two_deliver_appends_waits_for_the_next_run(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    timed = {"topic": "T", "queue_id": 0}
    store.put(
        START_MS,
        *[{**timed, "unique_key": f"k{n}", "deliver_at_ms": START_MS + 10_000 + n * 1_000} for n in range(4)],
    )
    plans = []

    def plan(at: Any, *given: Any) -> Plan:
        if len(plans) == 1:  # by a driver whose clock is slower
            store.put(
                START_MS + 1_000, {**timed, "unique_key": "between", "deliver_at_ms": START_MS + 10_000}
            )
            at = store.store.snapshot()
        plans.append(given)
        return plan_deliver(at, *given, limit=2)

    monkeypatch.setattr(deliver, "plan_deliver", plan)
    assert store.deliver(START_MS + 60_000)["delivered"] == 4
    assert len(store.by_key("between")) == 1
    monkeypatch.undo()
    assert store.deliver(START_MS + 60_000)["delivered"] == 1
    assert store.deliver(START_MS + 60_000)["delivered"] == 0
    store.assert_log_invariants()


def timed(key: str, due_seconds: int) -> dict[str, Any]:
    return {"topic": "T", "queue_id": 0, "unique_key": key, "deliver_at_ms": START_MS + due_seconds * 1_000}


@pytest.mark.slow
def test_cancellation_applies_across_append_boundaries(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    slot = {"topic": "T", "queue_id": 0, "deliver_at_ms": START_MS + 10_000}
    store.put(
        START_MS,
        *[{**slot, "unique_key": f"k{n}"} for n in range(5)],
        {**slot, "unique_key": "c1", "cancel_unique_key": "k1"},
        {**slot, "unique_key": "c4", "cancel_unique_key": "k4"},
        {**slot, "unique_key": "last", "deliver_at_ms": START_MS + 20_000},
    )
    monkeypatch.setattr(module, "NEXT_DUE_PAGE", 2)
    assert store.deliver(START_MS)["next_due_ms"] == START_MS + 10_000
    monkeypatch.setattr(deliver, "plan_deliver", partial(plan_deliver, limit=2))
    result = store.deliver(START_MS + 10_000)
    assert (result["delivered"], result["skipped"], result["next_due_ms"]) == (3, 4, START_MS + 20_000)
    assert [len(store.by_key(f"k{n}")) for n in range(5)] == [2, 1, 2, 2, 1]


@pytest.mark.slow
def test_idle_run_needs_no_more_jobs_for_more_cancelled_timers(harness, monkeypatch) -> None:
    store = harness()
    monkeypatch.setattr(module, "NEXT_DUE_PAGE", 2)
    store.put(START_MS, timed("waits", 60))
    scheduler, jobs = store.store.spark.sparkContext._jsc.sc().dagScheduler(), []
    for keys in ("ab", "cdefghijkl"):
        cancels = ({**timed(f"not {key}", 10), "cancel_unique_key": key} for key in keys)
        store.put(START_MS, *(timed(key, 10) for key in keys), *cancels)
        before = scheduler.numTotalJobs()
        assert store.deliver(START_MS)["next_due_ms"] == START_MS + 60_000
        jobs.append(scheduler.numTotalJobs() - before)
    assert jobs[0] == jobs[1]


@pytest.mark.slow
def test_next_due_time_ignores_cancelled_messages(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    slot = {"topic": "T", "deliver_at_ms": START_MS + 10_000}
    store.put(
        START_MS,
        {**slot, "unique_key": "k0"},
        {**slot, "unique_key": "k1"},
        {**slot, "unique_key": "c0", "cancel_unique_key": "k0"},
        {**slot, "unique_key": "c1", "cancel_unique_key": "k1"},
        {**slot, "unique_key": "waits"},
        {**slot, "unique_key": "later", "deliver_at_ms": START_MS + 20_000},
    )
    monkeypatch.setattr(module, "NEXT_DUE_PAGE", 2)
    assert (
        store.deliver(START_MS)["next_due_ms"] == START_MS + 10_000
    )  # it waits behind two pages of cancelled ones
    monkeypatch.setattr(deliver, "plan_deliver", partial(plan_deliver, limit=4))
    assert store.deliver(START_MS + 10_000)["delivered"] == 1


@pytest.mark.slow
def test_timers_rolled_by_a_broker_are_delivered_once(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    timed = {"topic": WHEEL, "append_id": "import:0-9", "due_ms": START_MS + 10_000}
    names = {"REAL_TOPIC": "T", "REAL_QID": 0, "TIMER_OUT_MS": START_MS + 9_000}
    store.append(
        {**timed, "properties": raw(UNIQ_KEY="rolled", **names)},
        {**timed, "properties": raw(UNIQ_KEY="same", **names)},
        {**timed, "properties": raw(UNIQ_KEY="rolled", TIMER_ROLL_TIMES=1, **names)},
        {**timed, "properties": raw(UNIQ_KEY="same", **names)},  # sent twice: a broker delivers both
        {**timed, "properties": raw(UNIQ_KEY="rolled", TIMER_ROLL_TIMES=2, **names)},
        {**timed, "properties": raw(UNIQ_KEY="bare", **names)},
        {**timed, "properties": raw(UNIQ_KEY="c", TIMER_DEL_UNIQKEY="bare", **names)},
        {
            **timed,
            "due_ms": START_MS + 11_000,
            "properties": raw(UNIQ_KEY="c2", TIMER_DEL_UNIQKEY="same", **names),
        },
    )
    store.write_floors(half=0)
    waiting = [
        (row.unique_key, row.properties.get("TIMER_ROLL_TIMES"))
        for row in store.store.scheduled_messages.collect()
    ]
    assert sorted(waiting, key=str) == [("rolled", "2"), ("same", None), ("same", None)]
    result = store.deliver(START_MS + 60_000)
    assert (result["delivered"], result["skipped"], result["next_due_ms"]) == (3, 5, None)
    delivered = [read_properties(row.properties) for row in store.rows() if row.topic == "T"]
    assert [(each["UNIQ_KEY"], each.get("TIMER_ROLL_TIMES")) for each in delivered] == [
        ("same", None), ("same", None), ("rolled", "2"),
    ]  # fmt: skip
    assert store.deliver(START_MS + 60_000)["delivered"] == 0


@pytest.mark.slow
def test_imported_message_counts_as_delivered_only_by_its_own_copy(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    imported = {"append_id": "import:0-9"}
    keys = ("put here", "word", "same key", "word of the broker", "back", "back too")
    names = {"DELAY": 3, "REAL_TOPIC": "T", "REAL_QID": 0}
    waits = {**imported, "topic": SCHEDULE, "queue_id": 2, "due_ms": START_MS + 10_000}
    later = {**imported, "store_timestamp": START_MS + 10_500}
    store.append(
        *[{**waits, "properties": raw(UNIQ_KEY=key.replace(" ", "-"), **names)} for key in keys[:-1]],
        {**waits, "properties": raw(UNIQ_KEY="back too", **names)},  # the index has such a key word by word
        {**later, "properties": raw(UNIQ_KEY="other", KEYS="x word-of-the-broker")},
        {**later, "properties": raw(UNIQ_KEY="back")},
        {**later, "properties": raw(UNIQ_KEY="back too")},
    )
    store.write_floors(half=0)
    store.job("dispatch", START_MS + 10_600)
    store.put(START_MS + 11_000, {"topic": "T", "unique_key": "new", "keys": "word put-here"})
    store.put(START_MS + 11_000, {"topic": "T", "unique_key": "same-key"})
    left = ["put-here", "same-key", "word", "word-of-the-broker"]
    assert sorted(row.unique_key for row in store.store.scheduled_messages.collect()) == left
    result = store.deliver(START_MS + 12_000)
    assert (result["delivered"], result["skipped"]) == (4, 2)
    delivered = [row for row in store.rows() if row.purpose == "deliver"]
    assert sorted(read_properties(row.properties)["UNIQ_KEY"] for row in delivered) == left
    assert store.store.scheduled_messages.count() == 0
    assert store.deliver(START_MS + 20_000)["delivered"] == 0


def test_time_of_day_uses_the_store_time_zone(harness: Callable[..., StoreHarness]) -> None:
    store = harness(timeZone="Asia/Kolkata")
    store.put(START_MS, {"topic": "T", "deliver_at_time": "03:43:30"})  # START_MS is 22:13:20 in UTC
    assert [row.due_ms for row in store.rows()] == [START_MS + 10_000]


@pytest.mark.slow
def test_level_list_completes_despite_missed_runs(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness(messageDelayLevel="1s 5s 10s 30s")
    store.put(
        START_MS,
        {"topic": "T", "queue_id": 1, "unique_key": "hops", "deliver_through": "2,3,1"},
        {"topic": "T", "queue_id": 1, "unique_key": "late", "deliver_through": [2, 3]},
        {"topic": "T", "queue_id": 1, "unique_key": "now", "deliver_through": ","},
        # START_MS is 22:13:20 in UTC; 46 seconds later.
        {"topic": "T", "queue_id": 1, "unique_key": "clock", "deliver_at_time": "22:14:06"},
    )
    assert [place(row) for row in store.by_key("now")] == [("T", 1)]
    (first,) = store.by_key("hops")
    assert (place(first), first.due_ms, "TIMING-LIST\x013,1,\x02" in first.properties) == (
        (SCHEDULE, 1),
        START_MS + 5_000,
        True,
    )
    (clock,) = store.by_key("clock")
    assert (clock.due_ms, "TIMING-LIST\x013,2,1,\x02" in clock.properties) == (START_MS + 30_000, True)
    assert store.deliver(START_MS + 5_000)["delivered"] == 0
    second = store.by_key("hops")[1]
    assert (place(second), second.due_ms, second.purpose) == ((SCHEDULE, 2), START_MS + 15_000, "hop")
    assert "TIMING-LIST\x011,\x02" in second.properties
    result = store.deliver(START_MS + 100_000)
    assert (result["delivered"], result["next_due_ms"]) == (3, None)
    for key in ("hops", "late", "clock"):
        last = store.by_key(key)[-1]
        assert (place(last), "TIMING-LIST" in last.properties) == (("T", 1), False)
    store.assert_log_invariants()


@pytest.mark.slow
@pytest.mark.parametrize(("due", "appends"), [(5, 3), (4, 2)])
def test_large_delivery_is_split_in_order(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch, due: int, appends: int
) -> None:
    store = harness()
    waits = [(number * 7) % due for number in range(due)]
    store.put(
        START_MS,
        *[
            {
                "topic": "T",
                "queue_id": 0,
                "unique_key": f"k{wait}",
                "deliver_at_ms": START_MS + 10_000 + wait * 1_000,
            }
            for wait in waits
        ],
    )
    monkeypatch.setattr(deliver, "plan_deliver", partial(plan_deliver, limit=2))
    assert store.deliver(START_MS + 60_000)["delivered"] == due
    delivered = [row for row in store.rows() if row.topic == "T"]
    assert [read_properties(row.properties)["UNIQ_KEY"] for row in delivered] == [f"k{n}" for n in range(due)]
    assert len({row.append_seq for row in delivered}) == appends
    assert store.deliver(START_MS + 60_000)["delivered"] == 0


@pytest.mark.slow
def test_import_watermarks_do_not_hide_local_messages(harness: Callable[..., StoreHarness]) -> None:
    """If the imported files lacked a queue, its offsets start again below the broker's watermark."""
    store = harness()
    store.write_floors(**{"schedule:1": 7, "half": 7, "timer:queue_offset": 7, "timer:read_time_ms": 2**62})
    store.append({"topic": "RMQ_SYS_TRANS_OP_HALF_TOPIC", "body": b"0,1,", "append_id": "import:0-200"})
    store.put(
        START_MS,
        {"topic": "T", "unique_key": "level", "delay_level": 1},
        {"topic": "T", "unique_key": "timed", "delay_ms": 5_000},
        {"topic": "T", "unique_key": "half", "transaction": True, "producer_group": "pg"},
    )
    assert sorted(row.unique_key for row in store.store.scheduled_messages.collect()) == ["level", "timed"]
    assert [row.unique_key for row in store.store.half_messages.collect()] == ["half"]
    assert store.deliver(START_MS + 60_000)["delivered"] == 2
