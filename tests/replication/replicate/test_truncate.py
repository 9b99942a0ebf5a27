"""Truncating a slave's log during dispatch, concurrent runs and kills."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import BadInput, CommitConflictError
from commitlake.pipelines.messaging.consume.offsets.committed import plan_in_flight
from commitlake.pipelines.replication.replicate import copy_log, follow, truncate
from commitlake.pipelines.replication.replicate.fence import plan_fence
from commitlake.pipelines.replication.replicate.join import expect_joins
from commitlake.pipelines.replication.replicate.master import Master, open_master
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUTS, STORE_SETTINGS
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.rejoined import assert_rejoined, assert_valid, cut_bodies
from tests.replication.replicate.test_replicate import log_of, replicate, slave_of
from tests.storage.store.test_planned import has_every_row_twice, written
from tests.stored import table_rows

pytestmark = pytest.mark.slow


def expect_one_log(old: StoreHarness, new: StoreHarness) -> None:
    assert cut_bodies(old) == ["old-0", "old-1"]
    assert_rejoined(old, new)


# Once the bounds have gone back it is rejected.
@pytest.mark.parametrize(
    "statuses",
    [
        {"plan_record_truncation": 0},
        {"_plan_bounds": 0},
        {"plan_invalidate_progress": 1, "commit_log_deletion": 1},
    ],
)
def test_concurrent_dispatch_leaves_no_truncated_entries(
    split: Split, monkeypatch: pytest.MonkeyPatch, statuses: dict[str, int]
) -> None:
    old, new = split
    found = dict[str, int]()

    def after_a_dispatch(*arguments: Any, step: str, made: Any, **named: Any) -> Any:
        if step not in found:
            found[step] = run_job(["dispatch", "--store", old.store.uri, "--quiet"]).exit_status
        return made(*arguments, **named)

    for step in statuses:
        monkeypatch.setattr(
            truncate, step, partial(after_a_dispatch, step=step, made=getattr(truncate, step))
        )
    replicate(old.store.uri, new.store.uri)
    assert found == statuses
    expect_one_log(old, new)


def test_truncated_orderly_message_passes_on_no_attempts(
    split: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = split
    for group, queue_offset in (("cut", 2), ("kept", 1)):
        waits = {("T", 0): (Wait(queue_offset, 2, START_MS),)}
        commit(old.store, partial(plan_in_flight, group=group, changes=waits, reached=()))
    with monkeypatch.context() as patch:  # as if it were killed before it copies the master's attempts
        patch.setattr(follow, "offset_planners", lambda *_: [])
        replicate(old.store.uri, new.store.uri)
    assert [(row.group, row.queue_offset) for row in table_rows(old.store, "in_flight")] == [("kept", 1)]

    waits = {("T", 0): (Wait(3, 1, START_MS),)}
    commit(new.store, partial(plan_in_flight, group="new", changes=waits, reached=()))
    replicate(old.store.uri, new.store.uri)
    assert [(row.group, row.queue_offset) for row in table_rows(old.store, "in_flight")] == [("new", 3)]


def fenced_before_truncation(split: Split, monkeypatch: pytest.MonkeyPatch, is_killed: bool) -> list[str]:
    """Make another run's earlier fence take the truncation's transaction version."""
    new = split[1]
    commit_log_deletion, fenced = truncate.commit_log_deletion, list[str]()

    def after_a_fence(store: StoreTables, planner: Any) -> Any:
        if not fenced:
            fenced.append("fence")
            commit(store, partial(plan_fence, master_uri=new.store.uri))
            if is_killed:
                raise SystemExit(9)
        return commit_log_deletion(store, planner)

    monkeypatch.setattr(truncate, "commit_log_deletion", after_a_fence)
    return fenced


def test_truncation_retries_after_fence_conflict(split: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = split
    fenced = fenced_before_truncation(split, monkeypatch, is_killed=False)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 3
    assert fenced
    expect_one_log(old, new)


def test_run_killed_after_a_fence_conflict_resumes(split: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = split
    fenced = fenced_before_truncation(split, monkeypatch, is_killed=True)
    replicate(old.store.uri, new.store.uri, exit_status=9)
    assert fenced
    assert log_of(old.store) != log_of(new.store)
    again = replicate(old.store.uri, new.store.uri).result
    truncated_from = [row.physical_offset for row in table_rows(old.store, "cuts")]
    assert (again["copied"], [again["truncated_from"]]) == (3, truncated_from)
    expect_one_log(old, new)
    assert_valid(old)


def test_run_killed_while_copying_an_epoch_resumes(
    split: Split, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The copied rows belong to the current master, and are not mistaken for a deposed master's."""
    _, new = split
    for name, more in (("first", ()), ("last file", ("--from-last-file",))):
        slave = tmp_path / name
        with monkeypatch.context() as killed:
            killed.setattr(follow, "offset_planners", lambda *_: sys.exit(9))
            killed.setattr(follow.copy_log, "PART_BYTES", 1)
            copy = follow.commit_in_parts

            def one_part(*arguments: Any, copy: Any = copy, **named: Any) -> Any:
                copy(*arguments, **named)
                sys.exit(9)

            killed.setattr(follow, "commit_in_parts", one_part)
            replicate(str(slave), new.store.uri, *more, exit_status=9)
        again = replicate(str(slave), new.store.uri).result
        assert again["truncated_from"] is None
        store = StoreTables(new.store.spark, str(slave))
        assert table_rows(store, "cut_rows") == []
        assert log_of(store) == log_of(new.store)[-len(table_rows(store, "commitlog")) :]


def test_put_planned_as_master_is_rejected_after_demotion(
    pair: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = pair
    fail_over(new, START_MS)
    new.put(START_MS, {"topic": "T", "body": "new"})
    source, write = old.input({"topic": "T", "body": "old"}), committing._write
    copied = list[int]()

    def after_it_follows(store: StoreTables, writes: Any, *arguments: Any) -> None:
        if store.uri == old.store.uri and writes[0].table.name == "commitlog":
            monkeypatch.setattr(committing, "_write", write)
            joined = follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
            copied.append(joined.master.end)
            assert joined.replica_id == "1"
        write(store, writes, *arguments)

    monkeypatch.setattr(committing, "_write", after_it_follows)
    assert old.run("put_messages", START_MS, "--input", source).exit_status == 2
    assert copied
    replicate(old.store.uri, new.store.uri)
    assert log_of(old.store) == log_of(new.store)


def test_store_promoted_while_joining_stays_master(pair: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = pair
    joins = follow.expect_joins

    def then_promoted(at: Any, master: Master) -> int:
        point = joins(at, master)
        monkeypatch.setattr(follow, "expect_joins", joins)
        fail_over(new, START_MS)
        return point

    monkeypatch.setattr(follow, "expect_joins", then_promoted)
    rejected = replicate(new.store.uri, old.store.uri, exit_status=1)
    assert rejected.result["error_code"] == "ROLE_CHANGED"
    new.put(START_MS, {"topic": "T", "body": "new"})


def test_concurrent_joins_both_succeed(split: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = split
    joins = follow.expect_joins

    def beside_another_run(at: Any, master: Master) -> int:
        point = joins(at, master)
        monkeypatch.setattr(follow, "expect_joins", joins)
        assert replicate(old.store.uri, new.store.uri).result["copied"] == 3
        return point

    monkeypatch.setattr(follow, "expect_joins", beside_another_run)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 0
    expect_one_log(old, new)


def test_truncated_delivery_is_repeated_after_failback(split: Split) -> None:
    old, new = split
    wait = {"topic": "T", "queue_id": 0, "body": "delayed", "delay_level": 1}
    replicate(old.store.uri, new.store.uri)
    new.put(START_MS + 3, wait)
    replicate(old.store.uri, new.store.uri)
    assert new.job("deliver", START_MS + 10_000).result["delivered"] == 1
    # Its copy is beyond what the old master has when that is promoted.
    fail_over(old, START_MS + 20_000, "--epoch", "9")
    old.put(START_MS + 20_000, {"topic": "T", "queue_id": 0, "body": "after"})
    assert replicate(new.store.uri, old.store.uri).result["truncated_from"]
    fail_over(new, START_MS + 30_000, "--epoch", "10")
    assert new.job("deliver", START_MS + 40_000).result["delivered"] == 1
    assert new.job("deliver", START_MS + 50_000).result["delivered"] == 0
    assert [bytes(row.body) for row in new.rows()].count(b"delayed") == 2  # parked, and delivered once


def test_restored_master_truncates_no_slave(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    """An old truncation does not explain the rows that the master has lost since."""
    master = harness()
    master.put(START_MS, {"topic": "T", "body": "one"})
    master.put(START_MS, {"topic": "T", "body": "two"})
    second = master.rows()[1].physical_offset
    truncation = master.store.spark.createDataFrame([(1, second)], CUTS.columns)
    commit(master.store, lambda at: Plan((at.replace(CUTS, truncation, equal_to(append_seq=1)),)))
    slave = slave_of(master, tmp_path / "slave")
    earlier = master.copied("earlier")
    master.put(START_MS, {"topic": "T", "body": "three"})
    replicate(slave.store.uri, master.store.uri)
    rejected = replicate(slave.store.uri, earlier.store.uri, exit_status=2)
    assert rejected.result["error_code"] == "SLAVE_AHEAD"
    assert len(slave.rows()) == 3


def test_jobs_that_read_the_log_before_a_truncation_change_nothing(split: Split) -> None:
    """A dispatch has to plan again, and another run truncates none of the rows that were copied meanwhile."""
    old, new = split
    before = old.store.snapshot()
    assert before.transaction_version(COMMITLOG) == 1
    master = Master.read(open_master(old.store, new.store.uri))
    replicate(old.store.uri, new.store.uri)
    with pytest.raises(CommitConflictError):
        plan_dispatch(before)
    assert truncate.truncate(old.store, lambda at: expect_joins(at, master), master.uri) is None
    expect_one_log(old, new)


def test_run_truncates_nothing_after_the_master_changed(split: Split) -> None:
    old, new = split
    follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
    with pytest.raises(BadInput, match="does not follow"):
        truncate.truncate(old.store, lambda _: 0, f"{new.store.uri}-of-before")
    assert len(old.rows()) == 4


@pytest.mark.parametrize("has_followed_it_before", [False, True])
def test_inflight_put_is_rejected_after_a_run_killed_at_demotion(
    pair: Split, monkeypatch: pytest.MonkeyPatch, has_followed_it_before: bool
) -> None:
    old, new = pair
    fail_over(new, START_MS)
    if has_followed_it_before:
        replicate(old.store.uri, new.store.uri)
        fail_over(old, START_MS)
        replicate(new.store.uri, old.store.uri)
        fail_over(new, START_MS)
    source, write = old.input({"topic": "T", "body": "old"}), committing._write
    steps = list[str]()

    def after_it_follows(store: StoreTables, writes: Any, *arguments: Any) -> None:
        if store.uri == old.store.uri and writes[0].table.name == "commitlog":
            monkeypatch.setattr(committing, "_write", write)
            with monkeypatch.context() as killed:
                killed.setattr(follow, "_fence", lambda *_: sys.exit(9))
                replicate(old.store.uri, new.store.uri, exit_status=9)
            steps.append("killed")
            replicate(old.store.uri, new.store.uri)  # nothing is new, so nothing else takes the put's number
            steps.append("made again")
        write(store, writes, *arguments)

    monkeypatch.setattr(committing, "_write", after_it_follows)
    assert old.run("put_messages", START_MS, "--input", source).exit_status == 2
    assert steps == ["killed", "made again"]
    new.put(START_MS, {"topic": "T", "body": "new"})
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] is None
    assert log_of(old.store) == log_of(new.store)


def test_unfinished_truncation_error_names_the_remedy(split: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = split
    with monkeypatch.context() as killed:
        killed.setattr(truncate, "commit_log_deletion", lambda *_: sys.exit(9))
        replicate(old.store.uri, new.store.uri, exit_status=9)
    rejected = old.run("dispatch", START_MS)
    assert rejected.exit_status == 1
    assert rejected.result["error_code"] == "TRUNCATION_INCOMPLETE"
    replicate(old.store.uri, new.store.uri)
    expect_one_log(old, new)


@pytest.mark.parametrize("has_truncated", [False, True])
def test_run_with_a_stale_master_snapshot_accepts_concurrently_copied_rows(
    pair: Split, monkeypatch: pytest.MonkeyPatch, has_truncated: bool
) -> None:
    master, slave = pair
    if has_truncated:  # where its log ended when the run began
        truncation = frame_of(
            master.store.spark, [(0, read_log_offsets(master.store.snapshot()).next_offset)], CUTS.columns
        )
        commit(master.store, lambda at: Plan((at.replace(CUTS, truncation),)))
    join_master = follow.join_master

    def then_another_run(*arguments: Any) -> Any:
        joined = join_master(*arguments)
        monkeypatch.setattr("commitlake.pipelines.replication.replicate.operation.join_master", join_master)
        master.put(START_MS, {"topic": "T", "body": "more"})
        assert replicate(slave.store.uri, master.store.uri).result["copied"] == 1
        return joined

    monkeypatch.setattr("commitlake.pipelines.replication.replicate.operation.join_master", then_another_run)
    ended = replicate(slave.store.uri, master.store.uri).result
    assert (ended["copied"], ended["truncated_from"]) == (0, None)
    assert log_of(slave.store) == log_of(master.store)


@pytest.mark.parametrize("step", ["commit_in_parts", "offset_planners"])
def test_truncation_is_reported_after_a_killed_run(
    split: Split, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    old, new = split
    with monkeypatch.context() as killed:
        killed.setattr(follow, step, lambda *_, **__: sys.exit(9))
        for _ in range(2):
            replicate(old.store.uri, new.store.uri, exit_status=9)
    (truncation,) = table_rows(old.store, "cuts")
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] == truncation.physical_offset
    expect_one_log(old, new)
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] is None


def test_promotion_reports_its_truncation(split: Split) -> None:
    old, new = split
    follow.join_master(old.store, follow.ReplicationOptions(new.store.uri), START_MS)
    offset = old.rows()[2].physical_offset
    commit(old.store, lambda at: truncate._plan_record(at, offset))
    promoted = fail_over(old, START_MS)
    assert f"truncation of the log at byte {offset}" in promoted.stderr
    assert cut_bodies(old) == ["old-0", "old-1"]


def test_fence_does_not_hide_a_damaged_slave_append(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness()
    master.put(START_MS, *({"topic": "T", "body": str(number)} for number in range(3)))
    command = [
        "replicate",
        "--store",
        str(tmp_path / "slave"),
        "--master",
        master.store.uri,
        "--now",
        str(START_MS),
    ]
    with monkeypatch.context() as patched:
        written(patched, copy_log, "copied_rows", has_every_row_twice)
        assert run_job(command).exit_status == 1
    again = run_job(command)
    assert again.exit_status == 1
    assert "validate" in again.stderr
    repaired = run_job(["validate", "--store", str(tmp_path / "slave"), "--repair", "--now", str(START_MS)])
    assert (repaired.exit_status, repaired.result["repaired"]) == (0, 3), repaired.stderr
    assert run_job(command).exit_status == 0
    assert log_of(StoreTables(master.store.spark, str(tmp_path / "slave"))) == log_of(master.store)


def test_master_is_recognized_under_another_path(pair: Split, tmp_path: Path) -> None:
    master, slave = pair
    link = tmp_path / "link"
    link.symlink_to(master.store.uri)
    before = slave.store.snapshot()
    for uri in (str(link), master.store.uri, str(link)):
        assert replicate(slave.store.uri, uri).result["copied"] == 0
    at = slave.store.snapshot()
    assert at.transaction_version(COMMITLOG) == before.transaction_version(COMMITLOG)
    assert at.version(STORE_SETTINGS) == before.version(STORE_SETTINGS)
    other = tmp_path / "other"
    other.symlink_to(slave.store.uri)
    slave.job("promote", START_MS, "--old-master", str(link))
    again = run_job(["promote", "--store", str(other), "--old-master", str(link), "--now", str(START_MS)])
    assert again.exit_status == 0, again.stderr
