"""`scheduled_messages.due_time` is the time that the producer asked for, however many delay levels lead there."""

import pytest

from tests.harness import SCHEDULE, START_MS, raw
from tests.paths import PROJECT

pytestmark = pytest.mark.slow

CASE = PROJECT / "tests" / "data" / "bodies" / "due-time-first-hop" / "input.jsonl"
MINUTE_MS, HOUR_MS = 60_000, 3_600_000


def due(store):
    rows = store.store.scheduled_messages.orderBy("physical_offset")
    return [tuple(row) for row in rows.selectExpr("unix_millis(due_time)", "due_ms").collect()]


def test_due_time_stays_the_same_across_levels(harness):
    store, five_pm = harness(), START_MS - START_MS % (24 * HOUR_MS) + 17 * HOUR_MS
    store.job("put_messages", five_pm, "--input", CASE)
    requested = five_pm + 23 * HOUR_MS + 4 * MINUTE_MS
    assert due(store) == [(requested, five_pm + 4 * MINUTE_MS)]
    store.deliver(five_pm + 3 * HOUR_MS)
    assert due(store) == [(requested, five_pm + 4 * HOUR_MS + 4 * MINUTE_MS)]


def test_due_time_uses_the_stores_levels(harness):
    store = harness(messageDelayLevel="2s 3m 1d")
    lists = {"": 0, "1,2,": 182_000, "9": 24 * HOUR_MS, "1,x": 0}
    store.append(
        *(
            {"topic": SCHEDULE, "due_ms": START_MS, "properties": raw(**{"TIMING-LIST": text})}
            for text in lists
        )
    )
    assert due(store) == [(START_MS + later_ms, START_MS) for later_ms in lists.values()]
