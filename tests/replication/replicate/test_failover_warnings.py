"""A promotion copies the rest of a reachable master, and reports what it cannot copy."""

import sys
from functools import partial
from pathlib import Path

import pytest

from commitlake.pipelines.replication.replicate import catch_up
from commitlake.pipelines.storage.provisioning.create import make_table
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.leases import QueueLock, plan_locks
from commitlake.pipelines.storage.store.log_offsets import bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import read_slaves
from commitlake.schemas import QUEUE_LOCKS
from tests.harness import START_MS
from tests.replication.replicate.test_replicate import log_of, replicate, slave_of
from tests.stored import table_rows

pytestmark = pytest.mark.slow

RESET = ("reset_offsets", START_MS, "--topic", "T", "--queue-id", 0, "--to-offset")


def test_killed_promotion_copies_the_rest_of_the_old_master(pair, monkeypatch):
    old, new = pair
    end = old.put(START_MS, {"topic": "Later", "body": "paid"})["next_offset"]
    old.job("dispatch", START_MS)
    old.job(*RESET, 1, "--group", "busy")
    promotion = ("promote", START_MS, "--old-master", old.store.uri)
    with monkeypatch.context() as killed:
        killed.setattr(catch_up, "copy_master", lambda *_, **__: sys.exit(9))
        new.job(*promotion, exit_status=9)
    promoted = new.job(*promotion)
    assert (promoted.result["max_offset"], promoted.stderr) == (end, "")
    assert (new.bodies(), log_of(new.store)) == (["b", "paid"], log_of(old.store))
    assert "Later" in {row.topic for row in table_rows(new.store, "topics")}
    assert [(row.group, row.next_offset) for row in table_rows(new.store, "consumer_offsets")] == [
        ("busy", 1)
    ]
    assert read_slaves(old.store.snapshot())["1"].acked_offset == end
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] is None


def test_promotion_names_the_groups_that_still_run_on_the_old_master(pair):
    old, new = pair
    make_table(old.store, QUEUE_LOCKS)
    for group, expires_ms in (("running", START_MS + 1), ("expired", 0)):
        locks = {("T", 0): QueueLock(group, None, expires_ms)}
        commit(old.store, partial(plan_locks, group=group, after=locks, result={}))
    warned = new.job("promote", START_MS, "--old-master", old.store.uri).stderr
    assert "Consumers are still running on the old master (running)" in warned


def test_damaged_rest_and_its_offsets_are_reported(harness, tmp_path):
    old = harness()
    old.put(START_MS, *[{"topic": "T", "queue_id": 0}] * 3)
    old.job("dispatch", START_MS)
    old.job(*RESET, 1, "--group", "busy")
    old.job(*RESET, 1, "--group", "idle")
    new = slave_of(old, tmp_path / "new")
    old.job(*RESET, 3, "--group", "busy")
    copied = set(Path(old.store.uri, "commitlog").glob("*/*.parquet"))
    old.put(START_MS, {"topic": "T", "body": "lost"})
    (lost,) = set(Path(old.store.uri, "commitlog").glob("*/*.parquet")) - copied
    commit(old.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    lost.unlink()
    assert new.job("promote", START_MS, exit_status=2).result["error_code"] == "PROMOTION_WOULD_LOSE"
    warned = new.job("promote", START_MS, "--accept-loss").stderr
    assert "cannot be copied" in warned
    assert "were not replicated" in warned
    assert "group busy will consume up to 2 messages again" in warned
    assert "idle" not in warned
    assert new.put(START_MS, {"topic": "T"})["appended"] == 1
