"""Cancellation records in the log."""

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.storage.encodings.cancel_claims import cancel_claim
from commitlake.pipelines.storage.log import cancelled
from commitlake.pipelines.storage.log.cancelled import (
    cancel_messages,
    commit_cancellations,
    read_cancellations,
)
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def cancel_records(store, now_ms, *records):
    """Append a cancellation per (physical offset, group), without choosing the messages as `cancel` does."""
    rows = [(offset, cancel_claim(group), offset, rank) for rank, (offset, group) in enumerate(records)]
    chosen = store.spark.createDataFrame(rows, "source_offset long, claim string, order long, rank int")
    run = Run("cancel", store.uri, now_ms, quiet=True)
    with run.at_end:
        return commit_cancellations(run, lambda snapshot: chosen)


@pytest.mark.parametrize("few", [50, 1], ids=["on the driver", "staged"])
def test_cancellations_are_read_before_and_after_dispatch(harness, monkeypatch, few):
    monkeypatch.setattr(cancelled, "FEW_COPIES", few)
    store = harness()
    store.fill(START_MS, *[{"topic": "T", "queue_id": 0}] * 3)
    first, second, third = (row.physical_offset for row in store.rows())
    assert read_cancellations(store.store.snapshot()) is None

    expected = [(first, None), (second, "billing"), (second, "g")]
    assert cancel_records(store.store, START_MS, *expected) == 3
    assert sorted(read_cancellations(store.store.snapshot()).collect()) == expected
    store.job("dispatch", START_MS)
    assert sorted(read_cancellations(store.store.snapshot()).collect()) == expected
    assert read_cancellations(store.store.snapshot(), [(third, third)]) is None
    store.assert_log_invariants()


@pytest.mark.parametrize("few", [50, 1], ids=["on the driver", "staged"])
def test_cancel_messages_appends_only_what_is_missing(harness, monkeypatch, few):
    monkeypatch.setattr(cancelled, "FEW_COPIES", few)
    store = harness()
    store.put(
        START_MS, {"topic": "T", "body": "plain"}, *[{"topic": "T", "body": "later", "delay_level": 1}] * 2
    )
    plain, delayed, other = (row.physical_offset for row in store.rows())
    cancel_records(store.store, START_MS, (plain, "a"), (other, None))
    rows = [(plain, plain, group, False) for group in "abbc"]
    rows += [(delayed, delayed, None, True), (other, other, "a", False)]
    targets = store.store.spark.createDataFrame(
        rows, "source_offset long, origin_offset long, group string, is_parked boolean"
    )
    run = Run("cancel", store.store.uri, START_MS, quiet=True)
    with run.at_end:
        end = cancel_messages(run, targets)
        assert cancel_messages(run, targets) is None
    records = store.rows()[5:]
    assert [(row.origin_offset, row.claim) for row in records] == [
        (plain, "cancel:b"),
        (plain, "cancel:c"),
        (delayed, "cancel"),
        (delayed, "settle"),
    ]
    assert end == records[-1].physical_offset + records[-1].size_bytes
