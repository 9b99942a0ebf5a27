"""Replicas with holes or unfinished truncations neither skip nor repeat messages."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from delta.tables import DeltaTable
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.maintenance.recovery import discard
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.replication.replicate import promote, truncate
from commitlake.pipelines.replication.replicate.fence import plan_fence
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import (
    bounds_write,
    read_log_offsets,
    read_unverified_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, QUEUE_BOUNDS
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.maintenance.validate.damaged_store import cut_damaged
from tests.maintenance.validate.damages import data_files, lose_data
from tests.races import killed_at
from tests.replication.replicate.conftest import MadeAgain, Split
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.rejoined import assert_rejoined, assert_valid, cut_bodies
from tests.replication.replicate.test_replicate import log_of, replicate, slave_of
from tests.storage.store.test_planned import has_every_row_twice, written
from tests.stored import table_rows

pytestmark = pytest.mark.slow


def message(body: str, topic: str = "T", queue_id: int = 0) -> dict[str, Any]:
    return {"topic": topic, "queue_id": queue_id, "body": body}


def lose(harness: StoreHarness, body: str) -> None:
    """Delete the file that holds a message."""
    rows = harness.store.commitlog.where(F.col("body") == F.lit(body.encode()))
    (file,) = rows.select("_metadata.file_path").collect()
    Path(file.file_path.removeprefix("file:")).unlink()


def give_up(harness: StoreHarness, body: str) -> None:
    """Lose a message, and remove it from the log."""
    lose(harness, body)
    cut_damaged(harness.store.uri, START_MS)


def diverge(
    pair: Split,
    own: list[dict[str, Any]],
    new: dict[str, Any],
    lost: tuple[str, ...] = ("lost",),
) -> None:
    """Make a master append and lose unreplicated messages before its slave is promoted."""
    old, slave = pair
    for each in own:
        old.put(START_MS, each)
    for body in lost:
        give_up(old, body)
    slave.job("promote", START_MS, "--accept-loss")
    slave.put(START_MS + 1, new)


@pytest.mark.parametrize("more", [(), (message("longer" * 40, "Q", 3),)])
def test_lost_tail_of_an_old_master_is_truncated(lost_tail: Split, more: tuple[dict[str, Any], ...]) -> None:
    old, new = lost_tail
    if more:
        new.put(START_MS + 2, *more)
    followed = replicate(old.store.uri, new.store.uri).result
    assert (followed["copied"], followed["truncated_from"]) == (1 + len(more), new.rows()[1].physical_offset)
    assert [row.next_offset for row in table_rows(old.store, "consumer_offsets")] == [1]
    assert_rejoined(old, new)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 0


def test_lost_tail_truncation_resumes_after_a_kill_at_each_step(
    lost_tail: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = lost_tail
    for step in ("_plan_bounds", "plan_invalidate_progress", "_plan_holes", "commit_log_deletion"):
        with killed_at(monkeypatch, truncate, step):
            replicate(old.store.uri, new.store.uri, exit_status=9)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
    assert [row.next_offset for row in table_rows(old.store, "consumer_offsets")] == [1]
    assert_rejoined(old, new)
    assert_valid(old)


def fence_before(
    monkeypatch: pytest.MonkeyPatch, steps: list[str], old: StoreHarness, new: StoreHarness
) -> None:
    """Make another run's fence take the truncation's transaction version before one step per attempt.

    Each step is removed from the list when it is reached.
    """
    attempt = truncate._truncate_at

    def after_a_fence(planner: Any, _: Any, *more: Any) -> Plan:
        monkeypatch.setattr(truncate, steps.pop(0), planner)
        commit(old.store, partial(plan_fence, master_uri=new.store.uri))
        return planner(old.store.snapshot(), *more)

    def fenced_attempt(*arguments: Any) -> None:
        if steps:
            monkeypatch.setattr(truncate, steps[0], partial(after_a_fence, getattr(truncate, steps[0])))
        attempt(*arguments)

    monkeypatch.setattr(truncate, "_truncate_at", fenced_attempt)


def test_lost_tail_truncation_retries_after_a_fence_conflict_at_each_step(
    lost_tail: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = lost_tail
    steps = ["_plan_bounds", "_plan_holes", "_plan_truncation"]
    fence_before(monkeypatch, steps, old, new)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
    assert steps == []
    assert_rejoined(old, new)


def test_tables_restored_during_truncation_keep_the_log_end(
    lost_tail: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The master knows where the queues ended."""
    old, new = lost_tail
    bounds_version = old.store.snapshot().version(QUEUE_BOUNDS)

    def restore(table: str, version: int) -> None:
        DeltaTable.forPath(old.store.spark, f"{old.store.uri}/{table}").restoreToVersion(version)
        forget_logs(old.store.spark)

    with killed_at(monkeypatch, truncate, "_plan_bounds"):
        replicate(old.store.uri, new.store.uri, exit_status=9)
    restore("holes", 0)
    with killed_at(monkeypatch, truncate, "commit_log_deletion"):
        replicate(old.store.uri, new.store.uri, exit_status=9)
    rewound = read_unverified_log_offsets(old.store.snapshot())
    assert (rewound.next_offset, rewound.next_queue_offsets) == (new.rows()[1].physical_offset, {("T", 0): 1})
    restore("queue_bounds", bounds_version)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
    assert_rejoined(old, new)


@pytest.mark.parametrize(
    ("step", "versions"), [("_plan_bounds", "all"), ("commit_log_deletion", "the newest")]
)
def test_bounds_lost_during_truncation_hide_no_messages(
    split: Split, monkeypatch: pytest.MonkeyPatch, versions: str, step: str
) -> None:
    old, new = split
    with killed_at(monkeypatch, truncate, step):
        replicate(old.store.uri, new.store.uri, exit_status=9)
    if versions == "all":
        for file in data_files(Path(old.store.uri), "queue_bounds"):
            file.unlink()
    else:
        lose_data("queue_bounds", -1)(Path(old.store.uri))
    forget_logs(old.store.spark)
    old.run("validate", START_MS, "--repair")
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 3
    assert_rejoined(old, new)


def test_queue_end_stays_truncated_after_a_fence_conflict(
    pair: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = pair
    diverge(pair, [message("lost"), message("own")], message("new"))
    steps = ["_plan_truncation"]
    fence_before(monkeypatch, steps, old, new)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
    assert steps == []
    assert_rejoined(old, new)


def test_fully_lost_queue_continues_at_the_master_offset(pair: Split, tmp_path: Path) -> None:
    old, new = pair
    own = [message("own"), message("lost", "Q"), message("own too")]
    diverge(pair, own, message("new", "Q"))
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
    assert cut_bodies(old) == ["own", "own too"]
    assert_rejoined(old, new)
    assert_valid(old)
    old.job("export_store", START_MS, "--to", str(tmp_path / "export"))


def test_master_decides_the_end_of_a_queue_with_losses_around_a_truncation(pair: Split) -> None:
    old, new = pair
    old.put(START_MS, message("shared", "Q"))
    replicate(new.store.uri, old.store.uri)
    diverge(pair, [message("own", "Q")], message("new", "Q"), lost=("shared", "own"))
    followed = replicate(old.store.uri, new.store.uri)
    assert followed.result["copied"] == 1
    assert "not an in-sync replica" in followed.stderr
    assert (
        read_log_offsets(old.store.snapshot()).next_queue_offsets
        == read_log_offsets(new.store.snapshot()).next_queue_offsets
    )
    ends = sorted((row.topic, row.to_offset, row.to_queue_offset) for row in table_rows(old.store, "holes"))
    truncated_from = new.rows()[2].physical_offset
    assert ends == [("", truncated_from, None), ("Q", truncated_from, 1)]


def test_bounds_repaired_during_truncation_hide_no_messages(
    split: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = split
    untruncated = read_log_offsets(old.store.snapshot())
    commit_log_deletion, repaired = truncate.commit_log_deletion, list[Any]()

    def after_a_repair(*arguments: Any) -> Any:
        if not repaired:
            repaired.append(old.run("validate", START_MS, "--repair"))
            # As a repair does that had read the table before the truncation was recorded.
            log_offsets = replace(
                untruncated,
                append_seq=old.store.snapshot().transaction_version(COMMITLOG),
            )
            commit(old.store, lambda at: Plan((bounds_write(at, log_offsets),)))
        return commit_log_deletion(*arguments)

    monkeypatch.setattr(truncate, "commit_log_deletion", after_a_repair)
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 3
    assert repaired[0].exit_status == 1
    assert repaired[0].result["error_code"] == "TRUNCATION_INCOMPLETE"
    assert_rejoined(old, new)


def test_slave_ending_inside_a_master_record_is_rejected(pair: Split) -> None:
    master, slave = pair
    master.put(START_MS, message("b"))
    log_offsets = read_log_offsets(slave.store.snapshot())
    commit(
        slave.store,
        lambda at: Plan((bounds_write(at, replace(log_offsets, next_offset=log_offsets.next_offset + 1)),)),
    )
    rejected = replicate(slave.store.uri, master.store.uri, exit_status=1)
    assert f"ends at byte {log_offsets.next_offset + 1}, inside the master's record" in rejected.stderr
    slave.job("validate", START_MS, "--suite", "caches", "--repair")
    assert replicate(slave.store.uri, master.store.uri).result["copied"] == 1


@pytest.fixture
def expiring_pair(prebuilt_pair: MadeAgain) -> Split:
    """A master whose first segment holds a pending message, and its up-to-date slave."""

    def make(master: StoreHarness, directory: Path) -> StoreHarness:
        waits = {**message("waits"), "deliver_at_ms": START_MS + 100 * HOUR_MS}
        master.put(START_MS, waits, *(message(f"both{number}") for number in range(8)))
        slave = slave_of(master, directory)
        master.job("dispatch", START_MS)
        return slave

    return prebuilt_pair("expiring", make)


def test_rolled_message_expires_once_all_replicas_have_the_copy(expiring_pair: Split) -> None:
    master, slave = expiring_pair
    later = START_MS + 10 * HOUR_MS
    kept = master.commitlake("maintain", "--store", master.store.uri, "--now", later, "--retention-hours", 1)
    assert (kept.result["rolled"], kept.result["segments_expired"]) == (1, 0)
    assert "a slave has not replicated the record" in kept.stderr
    # The master dies now, and takes messages of the promoted slave later: the message that waits comes once.
    dies = master.copied("dies"), slave.copied("promoted")
    fail_over(dies[1], START_MS + 11 * HOUR_MS)
    replicate(dies[0].store.uri, dies[1].store.uri, now=START_MS + 11 * HOUR_MS)
    for each in dies:
        assert "waits" in each.bodies()
    replicate(slave.store.uri, master.store.uri)
    done = apply_retention(master.store.uri, later, hours=1)
    assert (done.rolled, done.segments > 0) == (0, True)


def test_expired_message_pending_at_the_new_master_blocks_truncation(expiring_pair: Split) -> None:
    master, slave = expiring_pair
    later = START_MS + 10 * HOUR_MS
    assert master.job("maintain", later, "--retention-hours", 1, "--forget-replica", "1").result[
        "segments_expired"
    ]
    fail_over(slave, later)
    rejected = replicate(master.store.uri, slave.store.uri, now=later, exit_status=2)
    assert rejected.result["error_code"] == "REPLICA_OUT_OF_RANGE"
    assert "waits" in master.bodies()


def test_damaged_last_append_is_truncated_before_removing_a_lost_file(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queues without losses keep their end offsets."""
    one = harness()
    one.put(START_MS, message("a"), message("u", "U"))
    one.put(START_MS, message("lost"), message("v0", "V"), message("v1", "V"))
    one.job("dispatch", START_MS)
    ends = dict(read_log_offsets(one.store.snapshot()).next_queue_offsets)
    with monkeypatch.context() as patched:
        written(patched, put.Put, "log_rows", has_every_row_twice)
        one.job("put_messages", START_MS, "--input", one.input(message("twice")), exit_status=1)
    lose_data("commitlog", 1)(Path(one.store.uri))
    one.job("validate", START_MS, "--cut-damaged")
    assert dict(read_log_offsets(one.store.snapshot()).next_queue_offsets) == ends
    assert sorted(
        (row.topic, row.from_queue_offset, row.to_queue_offset) for row in table_rows(one.store, "holes")
    )[1:] == [
        ("T", 1, 2),
        ("V", 0, 2),
    ]
    one.put(START_MS, message("again"))
    assert one.bodies() == ["a", "u", "again"]
    assert cut_bodies(one) == ["twice", "twice"]
    one.job("dispatch", START_MS)
    entries = table_rows(one.store, "consume_queue")
    assert sorted(row.queue_offset for row in entries if row.topic == "T") == [0, 2]


def test_idle_queue_with_an_older_loss_continues_at_the_master_offset(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old = harness()
    old.put(START_MS, message("a"), message("q0", "Q"))
    old.put(START_MS, message("gone"))
    old.put(START_MS, message("c"))
    give_up(old, "gone")
    old.job("backup", START_MS, "--to", tmp_path / "new")
    replicate(str(tmp_path / "new"), old.store.uri)
    new = StoreHarness(old.commitlake, StoreTables(old.store.spark, str(tmp_path / "new")), tmp_path)
    old.put(START_MS, message("own", "Q"))
    give_up(old, "own")
    new.job("promote", START_MS, "--accept-loss")
    new.put(START_MS + 1, message("new", "Q"))
    followed = replicate(old.store.uri, new.store.uri)
    assert (followed.result["copied"], "in-sync" in followed.stderr) == (1, False)
    assert log_of(old.store) == log_of(new.store)


def test_holes_of_a_killed_repair_are_dropped_when_the_file_returns(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = harness()
    one.put(START_MS, message("a"))
    one.put(START_MS, message("back"))
    one.put(START_MS, message("b"))
    file = data_files(Path(one.store.uri), "commitlog")[1]
    saved = file.read_bytes()
    file.unlink()
    with killed_at(monkeypatch, discard, "_remove_files"):
        one.job("validate", START_MS, "--cut-damaged", exit_status=9)
    file.write_bytes(saved)
    assert len(table_rows(one.store, "holes")) == 2
    one.job("validate", START_MS, "--repair")
    assert table_rows(one.store, "holes") == []
    assert one.bodies() == ["a", "back", "b"]
    one.job("dispatch", START_MS)
    one.job("export_store", START_MS, "--to", tmp_path / "export")


def test_slave_with_lost_rows_is_not_in_sync(pair: Split) -> None:
    master, slave = pair
    master.put(START_MS, message("lost"))
    replicate(slave.store.uri, master.store.uri)
    assert [row.in_sync for row in table_rows(master.store, "replicas")] == [True]
    lose(slave, "lost")
    slave.job("validate", START_MS, "--cut-damaged")
    assert "not an in-sync replica" in replicate(slave.store.uri, master.store.uri).stderr
    assert [row.in_sync for row in table_rows(master.store, "replicas")] == [False]
    # Both have lost it by now, and the master more next to it: nothing that the master has is missing.
    master.put(START_MS, message("c"))
    replicate(slave.store.uri, master.store.uri)
    give_up(master, "lost")
    give_up(master, "c")
    assert "in-sync" not in replicate(slave.store.uri, master.store.uri).stderr
    assert [row.in_sync for row in table_rows(master.store, "replicas")] == [True]
    assert "has lost bytes" in fail_over(slave, START_MS).stderr


@pytest.mark.parametrize("step", ["_plan_detach", "_plan_epoch"])
def test_interrupted_promotion_is_reported_by_both_stores(
    pair: Split, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    old, new = pair
    with killed_at(monkeypatch, promote, step):
        new.job("promote", START_MS, "--old-master", old.store.uri, exit_status=9)
    way_out = ["promote", "--store", new.store.uri, "--old-master", old.store.uri]
    for follower, followed in ((old, new), (new, old)):
        rejected = replicate(follower.store.uri, followed.store.uri, exit_status=2)
        assert " ".join(["commitlake", *way_out]) in rejected.stderr
    assert run_job([*way_out, "--now", str(START_MS)]).exit_status == 0
    replicate(old.store.uri, new.store.uri)


def test_slave_of_a_half_promoted_store_is_not_its_old_master(
    pair: Split, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, its_slave = pair
    its_master = slave_of(store, tmp_path / "master")
    its_master.job("promote", START_MS, "--old-master", store.store.uri)
    replicate(store.store.uri, its_master.store.uri)
    with killed_at(monkeypatch, promote, "_plan_epoch"):
        fail_over(store, START_MS, exit_status=9)
    rejected = replicate(its_slave.store.uri, store.store.uri, exit_status=2)
    assert f"`commitlake promote --store {store.store.uri}`" in rejected.stderr


def test_path_unusable_for_delta_is_rejected(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    made = run_job(["create_store", "--store", str(tmp_path / "a`b" / "store")])
    assert (made.exit_status, "backtick" in made.stderr) == (2, True)
    assert not (tmp_path / "a`b").exists()
