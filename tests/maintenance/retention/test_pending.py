"""The search for the pending messages of old segments: its two ways agree, and cancelled timers add no queries."""

import pytest

from commitlake.pipelines.maintenance.retention import expire, pending
from commitlake.pipelines.maintenance.retention.pending import next_pending
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS, Retention
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from tests.harness import START_MS

pytestmark = pytest.mark.slow

SOON_MS, LATER_MS = START_MS + HOUR_MS, START_MS + 100 * HOUR_MS


def timer(key, due_ms, **more):
    return {"topic": "T", "unique_key": key, "deliver_at_ms": due_ms, **more}


def cancelled(key, due_ms, **more):
    return timer(key, due_ms, **more), timer(f"not {key}", due_ms, cancel_unique_key=key, **more)


def pending_offsets(one, limit):
    snapshot = one.store.snapshot()
    found = next_pending(snapshot, read_log_offsets(snapshot).next_offset, limit, SOON_MS)
    return found.column("source_offset").to_pylist()


def test_cancelled_timers_add_no_spark_jobs(harness, spark, monkeypatch):
    monkeypatch.setattr(pending, "FEW_COPIES", 2)
    scheduler, jobs = spark.sparkContext._jsc.sc().dagScheduler(), []
    for count in (2, 20):
        one = harness()
        settled = (row for number in range(count) for row in cancelled(f"key {number}", SOON_MS))
        one.put(START_MS, *settled, timer("waits", LATER_MS))
        assert one.deliver(SOON_MS + 1_000)["delivered"] == 0
        expected, before = one.by_key("waits")[0].physical_offset, scheduler.numTotalJobs()
        assert pending_offsets(one, 1) == [expected]
        jobs.append(scheduler.numTotalJobs() - before)
    assert jobs[0] == jobs[1]


def test_join_finds_the_same_messages_as_the_driver(harness, monkeypatch):
    one = harness()
    one.job("topics", START_MS, "create", "U", "--unique-for", "1d")
    messages, cancels = zip(cancelled("gone", LATER_MS), cancelled("holds", LATER_MS, topic="U"), strict=True)
    one.put(START_MS, timer("last", LATER_MS + 1_000), *messages, timer("first", SOON_MS))
    one.put(START_MS, *cancels)
    keys = ("first", "holds", "not gone", "not holds", "last")
    expected = [one.by_key(key)[0].physical_offset for key in keys]
    assert pending_offsets(one, 10) == expected
    monkeypatch.setattr(pending, "FEW_COPIES", 2)
    assert pending_offsets(one, 4) == expected[:4]


def test_slave_keeps_the_segments_from_its_first_pending_message(harness, monkeypatch):
    one = harness(mappedFileSizeCommitLog="1000")
    filler = {"topic": "T", "body": "b" * 700}
    one.put(START_MS, *[filler] * 3, timer("late", LATER_MS), filler, timer("early", SOON_MS), *[filler] * 3)
    one.job("dispatch", START_MS)
    monkeypatch.setattr(expire, "is_slave", lambda _: True)
    step = expire.plan_expiry(one.store.snapshot(), SOON_MS, Retention(0, unread_hours=0), "run").result
    assert (step["candidates"].log_start, len(step["candidates"].segments), step["rolled"]) == (3_000, 3, 0)
