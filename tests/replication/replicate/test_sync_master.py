"""Puts that wait for slaves, and consumers that read only up to the confirm offset."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake import Producer, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.produce import send_status
from commitlake.pipelines.replication.replicate import follow as replication
from commitlake.pipelines.replication.replicate.follow import ReplicationOptions, follow, join_master
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import confirm_offset, is_acknowledged
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import REPLICAS
from tests.conftest import JobRun
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.replication.replicate.failures import fail_over_store
from tests.replication.replicate.test_replicate import replicate, slave_of
from tests.stored import table_rows


def put(master: StoreHarness, *arguments: Any, exit_status: int = 0) -> JobRun:
    source = master.input({"topic": "T", "body": "b", "queue_id": 0})
    return master.job("put_messages", START_MS, "--input", source, *arguments, exit_status=exit_status)


def read_by(store: StoreHarness, group: str, listeners: Listeners) -> int:
    store.job("dispatch", START_MS)
    consume = ("consume", START_MS, "--group", group, "--topic", "T", "--listener", listeners.name("accept"))
    return int(store.job(*consume).result["consumed"])


def end_of(store: StoreHarness) -> int:
    return read_log_offsets(store.store.snapshot()).next_offset


def entries_of(store: StoreHarness) -> int:
    store.job("dispatch", START_MS)
    return len(table_rows(store.store, "consume_queue"))


def acks_of(master: StoreHarness) -> dict[str, tuple[int, bool]]:
    return {row.replica_id: (row.acked_offset, row.in_sync) for row in master.store.replicas.collect()}


@pytest.mark.slow
def test_sync_master_reports_slave_acknowledgement(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness(brokerRole="SYNC_MASTER", inSyncReplicas="2")
    source = master.input({"topic": "T", "body": "b"})
    first = master.job("put_messages", START_MS, "--input", source)
    assert first.result["send_status"] == "SLAVE_NOT_AVAILABLE"
    assert "no slave has reported" in first.stderr
    slave = slave_of(master, tmp_path / "slave")
    again = master.job("put_messages", START_MS, "--input", source).result
    assert (again["appended"], again["send_status"]) == (0, "SEND_OK")

    waiting = put(master, "--wait-for-replicas", 50)
    assert waiting.result["send_status"] == "FLUSH_SLAVE_TIMEOUT"
    assert f"1 is at offset {end_of(slave)}" in waiting.stderr

    looks = []

    def comes_at_the_third_look(at: Snapshot, offset: int) -> bool:
        looks.append(offset)
        if len(looks) == 3:
            run = Run("replicate", slave.store.uri, START_MS, quiet=True)
            follow(
                run,
                join_master(slave.store, ReplicationOptions(master.store.uri), START_MS),
                from_last_file=False,
            )
        return is_acknowledged(at, offset)

    monkeypatch.setattr(send_status, "is_acknowledged", comes_at_the_third_look)
    assert put(master, "--wait-for-replicas", 120_000).result["send_status"] == "SEND_OK"
    assert len(looks) >= 3
    assert end_of(slave) == end_of(master)
    # A put that is made again waits for its own messages, not for those of others after it.
    put(master)
    again = master.job("put_messages", START_MS, "--input", source).result
    assert (again["appended"], again["send_status"]) == (0, "SEND_OK")


def test_async_master_waits_only_on_request(harness: Callable[..., StoreHarness]) -> None:
    master = harness(inSyncReplicas="2")
    assert put(master).result["send_status"] == "SEND_OK"
    assert put(master, "--wait-for-replicas", 1).result["send_status"] == "FLUSH_SLAVE_TIMEOUT"
    alone = harness()
    assert put(alone, "--wait-for-replicas", 60_000).result["send_status"] == "SEND_OK"


@pytest.mark.slow
def test_sync_master_rejects_puts_with_too_few_replicas(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness(brokerRole="SYNC_MASTER", minInSyncReplicas="2", haMaxGapNotInSync="0")
    assert "IN_SYNC_REPLICAS_NOT_ENOUGH: 1 of" in put(master, exit_status=1).stderr
    assert master.rows() == []
    slave_of(master, tmp_path / "slave")
    put(master)
    assert len(master.rows()) == 1


@pytest.mark.slow
def test_consumers_read_up_to_the_confirm_offset(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listeners = Listeners(tmp_path, monkeypatch)
    master = harness(brokerRole="SYNC_MASTER", allAckInSyncStateSet="true")
    put(master)
    assert read_by(master, "g", listeners) == 1, "the master is the only copy"
    one = slave_of(master, tmp_path / "one", "--replica-id", "1")
    two = slave_of(master, tmp_path / "two", "--replica-id", "2")
    put(master)
    replicate(one.store.uri, master.store.uri)
    put(master)
    put(master)

    assert read_by(master, "g", listeners) == 0
    dispatched = master.job("dispatch", START_MS).result
    assert (
        dispatched["dispatched_to"] == confirm_offset(master.store.snapshot(), end_of(master)) < end_of(one)
    )
    # Slave one has the second message, and knows that slave two lacks it.
    assert read_by(one, "own", listeners) == 1
    replicate(two.store.uri, master.store.uri)
    # It took over the second message with two that slave one lacks, in one append.
    assert read_by(two, "own", listeners) == 1
    assert read_by(master, "g", listeners) == 1
    master.job("dispatch", START_MS, "--rebuild")
    assert len(table_rows(master.store, "consume_queue")) == 2

    # A slave that is gone for good is waited for, until it is forgotten.
    replicate(two.store.uri, master.store.uri)
    assert read_by(master, "g", listeners) == 0
    rejected = master.job("maintain", START_MS, "--forget-replica", "7", exit_status=2)
    assert "slaves: 1, 2" in rejected.stderr
    master.job("maintain", START_MS, "--forget-replica", "1", "--dry-run")
    assert read_by(master, "g", listeners) == 0
    master.job("maintain", START_MS, "--forget-replica", "1")
    assert read_by(master, "g", listeners) == 2
    master.job("validate", START_MS, "--full")


@pytest.mark.slow
def test_slave_shows_nothing_before_its_first_run_has_ended(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not know its master's confirm offset yet."""
    master = harness(allAckInSyncStateSet="true")
    put(master)
    one = slave_of(master, tmp_path / "one", "--replica-id", "1")
    put(master)  # slave one lacks it
    uri = str(tmp_path / "two")
    with monkeypatch.context() as killed:
        killed.setattr(replication, "plan_ack", lambda *_, **__: sys.exit(9))
        replicate(uri, master.store.uri, "--replica-id", "2", exit_status=9)
    two = StoreHarness(master.commitlake, StoreTables(master.store.spark, uri), tmp_path)
    assert len(table_rows(two.store, "commitlog")) == 2
    assert (entries_of(two), entries_of(master)) == (0, 1)
    for each in (one.store.uri, uri):
        replicate(each, master.store.uri)
    assert (entries_of(two), entries_of(master)) == (2, 2)


@pytest.mark.slow
def test_slave_is_in_sync_at_the_confirm_offset(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness(allAckInSyncStateSet="true")
    put(master)
    one = slave_of(master, tmp_path / "one", "--replica-id", "1")
    plan_ack = replication.plan_ack

    def after_a_put_that_slave_one_has(*arguments: Any, **named: Any) -> Any:
        monkeypatch.setattr(replication, "plan_ack", plan_ack)
        put(master)
        replicate(one.store.uri, master.store.uri)
        assert entries_of(master) == 2
        return plan_ack(*arguments, **named)

    monkeypatch.setattr(replication, "plan_ack", after_a_put_that_slave_one_has)
    two = slave_of(master, tmp_path / "two", "--replica-id", "2")
    assert acks_of(master) == {"1": (end_of(master), True), "2": (end_of(two), False)}
    assert confirm_offset(master.store.snapshot(), end_of(master)) == end_of(master) > end_of(two)
    replicate(two.store.uri, master.store.uri)
    assert acks_of(master)["2"] == (end_of(master), True)
    # In sync it is waited for.
    put(master)
    replicate(one.store.uri, master.store.uri)
    assert entries_of(master) == 2


@pytest.mark.slow
def test_acknowledgement_of_a_restored_log_does_not_cover_new_messages(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness(brokerRole="SYNC_MASTER", inSyncReplicas="2", allAckInSyncStateSet="true")
    put(master)
    end, earlier = end_of(master), tmp_path / "earlier"
    for name in ("commitlog", "queue_bounds"):
        shutil.copytree(Path(master.store.uri) / name, earlier / name)
    put(master)
    put(master)
    slave_of(master, tmp_path / "slave")
    for name in ("commitlog", "queue_bounds"):
        shutil.rmtree(Path(master.store.uri) / name)
        shutil.copytree(earlier / name, Path(master.store.uri) / name)
    master.store = StoreTables(master.store.spark, master.store.uri)
    source = master.input({"topic": "T", "body": "other", "queue_id": 0})
    late = master.job("put_messages", START_MS, "--input", source)
    assert late.result["send_status"] == "FLUSH_SLAVE_TIMEOUT"
    assert acks_of(master) == {"1": (end, True)}
    assert entries_of(master) == 1


@pytest.mark.slow
def test_promoted_slave_is_not_its_own_slave(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A `replicate` run from before the promotion tries to record the old master's replica set."""
    master = harness(allAckInSyncStateSet="true")
    put(master)
    uri, write = str(tmp_path / "slave"), committing._write

    def after_a_promotion(store: StoreTables, writes: Any, committed: Any) -> None:
        if store.uri == uri and any(each.table is REPLICAS for each in writes):
            monkeypatch.setattr(committing, "_write", write)
            fail_over_store(Store(store.spark, uri), now_ms=START_MS)
        write(store, writes, committed)

    monkeypatch.setattr(committing, "_write", after_a_promotion)
    late = replicate(uri, master.store.uri, exit_status=2)
    assert "does not follow" in late.stderr
    promoted = StoreHarness(master.commitlake, StoreTables(master.store.spark, uri), tmp_path)
    assert acks_of(promoted) == {}
    put(promoted)
    assert entries_of(promoted) == 2


@pytest.mark.slow
def test_confirm_offset_moving_back_repeats_no_entry(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness()
    message = {"topic": "T", "queue_id": 0, "keys": ["k"]}
    master.put(START_MS, message)
    slave = slave_of(master, tmp_path / "slave")
    master.put(START_MS + 1, message)
    master.job("dispatch", START_MS)
    master.put(START_MS + 2, message)
    # A dispatch that was killed between its rows and its progress.
    commit(master.store, lambda at: Plan(plan_dispatch(at).writes[:-1]))
    master.job(
        "settings", START_MS, "set", "allAckInSyncStateSet=true"
    )  # the slave has the first message only
    master.job("dispatch", START_MS)
    replicate(slave.store.uri, master.store.uri)
    master.job("dispatch", START_MS)
    assert sorted(row.queue_offset for row in table_rows(master.store, "consume_queue")) == [0, 1, 2]
    master.assert_log_invariants()


@pytest.mark.parametrize(
    ("given", "copies"),
    [
        ({}, 1),
        ({"brokerRole": "SYNC_MASTER"}, 2),
        ({"brokerRole": "SYNC_MASTER", "inSyncReplicas": "1"}, 1),
        ({"brokerRole": "SLAVE"}, 2),
    ],
)
def test_role_decides_the_default_number_of_copies(given: dict[str, str], copies: int) -> None:
    settings = Settings.of(given)
    assert (settings["inSyncReplicas"], settings.text("inSyncReplicas")) == (copies, str(copies))


@pytest.mark.slow
def test_sync_master_alone_survives_its_loss(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    master, inbox = harness(brokerRole="SYNC_MASTER"), tmp_path / "inbox"
    slave = slave_of(master, tmp_path / "slave")
    Producer(inbox).send("T", "paid")
    master.job("run_cycle", START_MS, "--inbox", inbox)
    assert (
        master.run("send", START_MS, "--topic", "T", "direct").result["send_status"] == "FLUSH_SLAVE_TIMEOUT"
    )
    shutil.rmtree(master.store.uri)
    slave.job("promote", START_MS, "--accept-loss")
    slave.job("run_cycle", START_MS, "--inbox", inbox)
    assert slave.bodies() == ["paid"]
