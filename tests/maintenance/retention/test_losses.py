"""Maintenance reports what each group loses, and follows the store's schedule."""

from collections.abc import Callable

import pytest

from tests.harness import START_MS, StoreHarness
from tests.maintenance.retention.test_expire import FOUR, HOUR, SETTINGS, maintain
from tests.stored import table_rows


@pytest.mark.slow
def test_dry_run_and_run_report_the_same_losses(harness: Callable[..., StoreHarness]) -> None:
    store = harness(**SETTINGS, unreadReservedTime="0")
    store.put(START_MS, *[{"topic": "T", "queue_id": 0}] * 5)
    store.job("dispatch", START_MS)
    listen = ("--topic", "T", "--listener", "tests.messaging.consume.odd_listeners:ok")
    store.job("consume", START_MS, "--group", "slow", *listen, "--max-messages", 2)
    store.job("consume", START_MS, "--group", "failing", *listen)
    levels = zip(store.rows(), (1, -1, -1), strict=False)
    requests = store.input(
        *({"physical_offset": row.physical_offset, "delay_level": level} for row, level in levels)
    )
    store.job("send_back", START_MS, "--group", "failing", "--input", requests)
    store.deliver(START_MS + HOUR)
    store.put(FOUR, {"topic": "T", "queue_id": 0, "body": "x" * 800})  # starts a new segment
    store.job("dispatch", FOUR)
    assert len(table_rows(store.store, "failures")) == 3

    before = len(store.rows())
    dry_run, real_run = (
        store.commitlake("maintain", "--store", store.store.uri, "--now", FOUR, *options)
        for options in (["--dry-run"], [])
    )
    assert f"would delete {before - len(store.rows())} messages" in dry_run.stderr
    for run in (dry_run, real_run):
        assert run.result["group_losses"] == {
            "failing": {"unread": 0, "retries": 1, "dead_letters": 2},
            "slow": {"unread": 3, "retries": 0, "dead_letters": 0},
        }
        assert "2 dead letters of group failing" in run.stderr
    assert len(table_rows(store.store, "failures")) == 0
    assert "group_losses" not in maintain(store, FOUR, "--dry-run")


@pytest.mark.slow
def test_scheduled_run_uses_the_store_time_zone(harness: Callable[..., StoreHarness]) -> None:
    store = harness(**SETTINGS, timeZone="Asia/Kolkata")
    store.put(START_MS, *[{"topic": "T", "body": "x" * 800}] * 2)
    store.job("dispatch", START_MS)
    expired = [
        maintain(store, FOUR + hours * HOUR, "--scheduled", "--dry-run")["segments_expired"]
        for hours in (-6, -5, -4, 0)
    ]
    assert expired == [0, 1, 0, 0]
