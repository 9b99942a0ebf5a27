"""Cancelling messages by topic and unique key."""

import itertools
import uuid
from collections import Counter
from types import SimpleNamespace

import pyarrow as pa
import pytest

from commitlake import BadInput, Store
from commitlake.pipelines.messaging.produce import cancel_keys, cancellations
from commitlake.pipelines.messaging.produce import put_input as putting
from commitlake.pipelines.messaging.produce.cancel_matches import REQUESTS, TARGETS, match
from tests.harness import START_MS, WHEEL
from tests.messaging.produce.input_rows import accepted_rows
from tests.messaging.produce.puts import put
from tests.model.log import read_properties
from tests.stored import log_records

MINUTE_MS, LATER_MS = 60_000, START_MS + 86_400_000


def timed(key, delay_ms=10 * MINUTE_MS, **columns):
    return {"topic": "T", "body": key, "unique_key": key, "delay_ms": delay_ms, **columns}


def delivered(scenario):
    scenario.deliver(LATER_MS)
    return sorted(bytes(row.body).decode() for row in scenario.rows() if row.topic in ("T", "other"))


def table(schema, *rows):
    return pa.Table.from_pylist([dict(zip(schema.names, row, strict=True)) for row in rows], schema)


def test_request_matches_its_slot_or_every_earlier_message():
    requests = table(
        REQUESTS, ("a", None, True, 5, None), ("b", 20, False, 6, None), ("c", None, False, 7, None)
    )
    messages = ((10, -1), (None, 3), (15, 4), (20, 9))
    rows = [(name, due_ms, None, row, None) for name in "abc" for due_ms, row in messages]
    matches = match(requests, table(TARGETS, *rows, ("a", None, 0, -1, "consumed")))
    assert sorted((row["name"], row["row"]) for row in matches.to_pylist()) == [
        ("a", -1),
        ("a", 3),
        ("a", 4),
        ("b", 9),
    ]


@pytest.mark.parametrize(("recalled_ms", "expected"), [(1_000, [1_000]), (1_001, [2_000]), (2_001, [])])
def test_recall_matches_the_earlier_timer_to_which_its_time_was_rounded(recalled_ms, expected):
    targets = [("a", due_ms, None, row, None) for due_ms in (None, 1_000, 2_000) for row in (4, 6)]
    matches = match(table(REQUESTS, ("a", recalled_ms, True, 5, None)), table(TARGETS, *targets))
    assert matches["due_ms"].to_pylist() == expected


def test_request_never_reaches_consumers(spark):
    schedules = [{}, {"delay_ms": 9_000}, {"delay_level": 3}, {"deliver_at_ms": LATER_MS, "delay_level": 3}]
    rows = accepted_rows(spark, *({"cancel_unique_key": "k", **schedule} for schedule in schedules))
    assert [(row.reason, row.parked_topic) for row in rows] == [(None, WHEEL)] * 4
    assert [row.due_at_ms for row in rows] == [START_MS - 1_000] * 3 + [LATER_MS]


@pytest.mark.slow
def test_put_cancels_by_key_and_reports_the_rest(harness, tmp_path):
    scenario = harness()
    scenario.put(
        START_MS,
        timed("a"),
        timed("a", 20 * MINUTE_MS),
        timed("a", topic="other"),
        timed("b+1"),
        timed("overdue", 1_000),
        timed("wrong time"),
        {"topic": "T", "body": "level", "unique_key": "level", "delay_level": 18},
    )
    requests = tmp_path / "cancel.csv"
    requests.write_text(
        "topic,cancel_unique_key,delay_ms,deliver_at_ms\nT,a,,\nT,b+1,600000,\nT,overdue,,\nT,level,,\nT,unknown,,\n"
        f"T,wrong time,,{LATER_MS}\n"
    )
    run = scenario.job("put_messages", START_MS + MINUTE_MS, "--input", requests)
    assert (run.result["appended"], run.result["cancelled"], run.result["first_offset"]) == (0, 5, None)
    assert (
        "2 cancellations matched no pending message. 'unknown' in topic T is unknown. 'wrong time'"
        in run.stderr
    )

    # A broker honours a cancellation only in the slot of its message.
    records = [read_properties(row.properties) for row in scenario.rows() if row.topic == WHEEL]
    slots = {
        (each["TIMER_DEL_UNIQKEY"], each["TIMER_OUT_MS"]) for each in records if "TIMER_DEL_UNIQKEY" in each
    }
    hit = [
        each
        for each in records
        if (f"{each['REAL_TOPIC']}+{each['UNIQ_KEY']}", each["TIMER_OUT_MS"]) in slots
    ]
    assert [each["UNIQ_KEY"] for each in hit] == ["a", "a", "b+1", "overdue"]
    assert delivered(scenario) == ["a", "wrong time"]
    scenario.job("dispatch", LATER_MS)
    scenario.job("validate", LATER_MS, "--suite", "log", "--suite", "lineage")


@pytest.mark.slow
def test_joins_cancel_as_the_driver_does(harness, monkeypatch, caplog):
    stored = [timed(key, body=f"stored {key}") for key in "abcdefghijkl"]
    level = {"topic": "T", "body": "level", "unique_key": "level", "delay_level": 18}
    rows = [
        timed("a", 20 * MINUTE_MS),
        timed("own"),
        {"topic": "T", "body": "plain", "unique_key": "own"},
        *(
            {"topic": "T", "cancel_unique_key": key}
            for key in [*"lkjihgfedcbaa", "own", "level", "gone", "raced"]
        ),
        *({"topic": "T", "cancel_unique_key": key} for key in "zyxw"),
        {"topic": "T", "cancel_unique_key": "in its slot", "deliver_at_ms": LATER_MS},
        {"topic": "T", "cancel_unique_key": "spared", "deliver_at_ms": LATER_MS},
        timed("b", body="later"),
    ]
    append = putting.append_cancellations

    def history():
        numbers = itertools.count()
        for module in (cancellations, putting):
            monkeypatch.setattr(module, "uuid", SimpleNamespace(uuid4=lambda: uuid.UUID(int=next(numbers))))
        scenario = harness()
        store = Store(scenario.store.spark, scenario.store.uri)
        early = [
            timed("gone", 1_000),
            timed("raced", MINUTE_MS),
            timed("spared"),
            timed("in its slot", LATER_MS - START_MS),
        ]
        store.put_messages(
            str(scenario.input(*early, *stored, level)), batch_id="stored", dispatch=True, now_ms=START_MS
        )
        store.deliver(now_ms=START_MS + 1_000)

        def after_a_delivery(*arguments):
            store.deliver(now_ms=START_MS + MINUTE_MS)
            return append(*arguments)

        monkeypatch.setattr(putting, "append_cancellations", after_a_delivery)
        caplog.clear()
        result = store.put_messages(
            str(scenario.input(*rows)), batch_id="requests", now_ms=START_MS + MINUTE_MS
        )
        # The order of the records, and so their target queue, has no meaning.
        records = log_records(scenario.store)
        log = Counter((each.due_ms, each.properties.partition("REAL_QID")[0], each.claim) for each in records)
        warnings = [each.message for each in caplog.records if each.levelname == "WARNING"]
        return result.cancelled, warnings, log

    on_driver = history()
    monkeypatch.setattr(cancellations, "FEW_REQUESTS", 0)
    monkeypatch.setattr(cancellations, "TASK_ROWS", 10)
    assert history() == on_driver
    assert on_driver[0] == 19
    assert "5 cancellations matched no pending message. 'z' in topic T is unknown. 'y'" in on_driver[1][0]


@pytest.mark.slow
@pytest.mark.parametrize("few_requests", [0, 100])
def test_request_applies_only_to_earlier_messages(harness, crash_after, monkeypatch, few_requests):
    monkeypatch.setattr(cancellations, "FEW_REQUESTS", few_requests)
    scenario = harness()
    scenario.put(START_MS, timed("k", body="stored"))
    request = {"topic": "T", "cancel_unique_key": "k"}
    first = scenario.input(
        timed("k", 20 * MINUTE_MS, body="before"), request, timed("k", 30 * MINUTE_MS, body="after")
    )
    second = scenario.input({"topic": "T", "body": "plain"})
    with crash_after(3):  # the records for its own and the stored message, and the first file
        put(scenario, [first, second])
    assert put(scenario, [first, second]) == (1, 3)

    again = scenario.job("put_messages", START_MS, "--input", scenario.input(timed("k", body="same slot")))
    assert "will not be delivered" not in again.stderr
    assert delivered(scenario) == ["after", "plain", "same slot"]


@pytest.mark.slow
def test_cancel_also_stops_a_timer_that_deliver_wins(harness, monkeypatch):
    scenario = harness()
    scenario.put(START_MS, timed("a"), timed("b"), timed("raced", MINUTE_MS))
    run = scenario.job("cancel", START_MS, "--topic", "T", "a", "a", "unknown", exit_status=1)
    assert (run.result["cancelled"], run.result["unmatched"], "'unknown'" in run.stderr) == (1, 1, True)

    def after_a_delivery(*arguments, append=cancel_keys.append_cancellations):
        scenario.deliver(START_MS + MINUTE_MS)
        return append(*arguments)

    monkeypatch.setattr(cancel_keys, "append_cancellations", after_a_delivery)
    store = Store(scenario.store.spark, scenario.store.uri)
    result = store.cancel("T", ["a", "b", "raced"], now_ms=START_MS + MINUTE_MS)
    assert (result.cancelled, result.unmatched, result.unknown) == (2, 1, 0)
    assert delivered(scenario) == ["raced"]
    assert [row.state for row in store.message_states.collect()] == ["cancelled"] * 3
    for arguments in (("T", []), ("T", 7), ("missing", "a")):
        with pytest.raises(BadInput):
            store.cancel(*arguments)
