"""Delivery windows."""

from datetime import datetime

import pytest

from tests.harness import SCHEDULE, WHEEL
from tests.messaging.produce.input_rows import accepted_rows

BERLIN = {"timeZone": "Europe/Berlin"}
OFFICE = {"deliver_window": "09:00-18:00"}


def ms(time):
    return int(datetime.fromisoformat(f"2026-{time}").timestamp() * 1_000)


NOW, MORNING = ms("03-02T17:59+01"), ms("03-03T09:00+01")


def test_message_due_outside_its_window_waits_for_the_opening(spark):
    cases = [
        ({}, None, None),
        ({"deliver_window": None}, None, None),
        ({"deliver_window": "00:00-24:00"}, None, None),
        ({"deliver_window": "17:59-06:00"}, None, None),
        ({"deliver_window": "9:00-17:59"}, WHEEL, MORNING),
        ({"deliver_window": "22:00-06:00", "deliver_at_ms": NOW - 1}, WHEEL, ms("03-02T22:00+01")),
        ({"delay_ms": 59_000}, WHEEL, NOW + 59_000),
        ({"delay_ms": 59_001}, WHEEL, MORNING),  # the timer rounds up to the closing time
        ({"delay_level": 4}, SCHEDULE, None),
        ({"delay_level": 5}, WHEEL, MORNING),
        ({"deliver_through": [4, 4]}, WHEEL, MORNING),
        ({"deliver_at_time": "20:00:00"}, WHEEL, MORNING),
        # Clocks go forward on 29 March and back on 25 October.
        ({"deliver_at_ms": ms("03-28T20:00+01")}, WHEEL, ms("03-29T09:00+02")),
        (
            {"deliver_at_ms": ms("10-25T02:10+01"), "deliver_window": "02:30-05:00"},
            WHEEL,
            ms("10-25T02:30+01"),
        ),
    ]
    rows = accepted_rows(spark, *[OFFICE | row for row, _, _ in cases], now_ms=NOW, settings=BERLIN)
    assert [(row.reason, row.parked_topic, row.due_at_ms) for row in rows] == [
        (None, *case[1:]) for case in cases
    ]


def test_invalid_windows_and_combinations(spark):
    malformed = [{"deliver_window": text} for text in ("9-18", "09:00-09:00", "24:00-01:00", "09:00-24:30")]
    conflicting = [{"batch": "b"}, {"properties_raw": ""}, {"transaction": True, "producer_group": "p"}]
    *rows, distant = accepted_rows(
        spark, *[OFFICE | row for row in (*malformed, *conflicting, {"deliver_at_ms": 2**62})], now_ms=NOW
    )
    assert [row.reason.split()[0] for row in rows] == ["deliver_window"] * 7
    assert distant.reason.startswith("deliver_at_ms")


@pytest.mark.slow
def test_window_put_cancel_deliver_and_repeat(harness):
    scenario, timed = harness(**BERLIN), {"topic": "T", "deliver_at_ms": NOW + 120_000, **OFFICE}
    path = scenario.input(
        {"topic": "T", "body": "kept", "delay_level": 5, **OFFICE},
        {**timed, "body": "cancelled", "unique_key": "K"},
    )
    scenario.job("put_messages", NOW, "--input", path, "--batch-id", "b")
    scenario.put(NOW + 3_600_000, {**timed, "cancel_unique_key": "K"})

    assert scenario.deliver(MORNING - 1)["delivered"] == 0
    assert scenario.deliver(MORNING)["delivered"] == 1
    assert scenario.bodies()[-1] == "kept"
    repeated = scenario.job("put_messages", MORNING, "--input", path, "--batch-id", "b").result
    assert (repeated["appended"], repeated["already"]) == (0, 2)
    scenario.assert_log_invariants()
