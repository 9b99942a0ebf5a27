"""A store becomes the slave of one master, under a unique replica id, and then rejects local writes."""

import dataclasses
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.replication.replicate import acks
from commitlake.pipelines.replication.replicate import follow as replication
from commitlake.pipelines.replication.replicate.fence import plan_fence
from commitlake.pipelines.replication.replicate.join import expect_joins, plan_role
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.replication.replicate.test_replicate import bounds_of, log_of, replicate, slave_of
from tests.stored import table_rows


@pytest.fixture(scope="module")
def followed(
    spark: Any, store_template: Callable[..., Path], tmp_path_factory: pytest.TempPathFactory
) -> tuple[str, str]:
    """A master with a message, and its slave: only read."""
    directory = tmp_path_factory.mktemp("followed")
    master, slave = str(directory / "master"), str(directory / "slave")
    shutil.copytree(store_template(), master)
    source = directory / "one.jsonl"
    source.write_text('{"topic": "T", "body": "b"}\n')
    assert (
        run_job(
            ["put_messages", "--store", master, "--input", str(source), "--now", str(START_MS)]
        ).exit_status
        == 0
    )
    replicate(slave, master)
    return master, slave


@pytest.mark.slow
def test_slave_rejects_another_master(
    followed: tuple[str, str], new_store: Callable[..., StoreTables], tmp_path: Path
) -> None:
    master, slave = followed
    link = tmp_path / "link"
    link.symlink_to(master)
    own = new_store()
    source = tmp_path / "own.jsonl"
    source.write_text('{"topic": "T", "body": "other"}\n' * 2)
    assert (
        run_job(
            ["put_messages", "--store", own.uri, "--input", str(source), "--now", str(START_MS)]
        ).exit_status
        == 0
    )
    for store, of, reason in (
        (str(tmp_path / "new"), "", "--master is empty"),
        (f"{master}/inside", master, "inside the master's directory"),
        (f"{link}/inside", master, "inside the master's directory"),
        (master, master, "is the slave's own directory"),
        (master, str(link), "is the slave's own directory"),
        (str(tmp_path / "new"), str(tmp_path / "nowhere"), "there is no store"),
        (str(tmp_path / "new"), slave, f"is a slave itself (of {master})"),
        (master, slave, "is a slave itself"),
        (own.uri, master, "without a promotion or truncation"),
        (slave, own.uri, "has a log of its own"),
        (new_store(mappedFileSizeCommitLog="4096").uri, master, "mappedFileSizeCommitLog"),
    ):
        assert reason in replicate(store, of, exit_status=2).stderr
    assert not (tmp_path / "new").exists()
    taken = replicate(str(tmp_path / "new"), master, "--replica-id", "1", exit_status=2)
    assert taken.result["error_code"] == "REPLICA_ID_IN_USE"
    assert own.settings["brokerRole"] == "ASYNC_MASTER"


def test_reserved_replica_id_is_rejected(followed: tuple[str, str], tmp_path: Path) -> None:
    for name in ("0", "00", "01", " ", "master", "auto"):
        rejected = replicate(str(tmp_path / "new"), followed[0], "--replica-id", name, exit_status=2)
        assert rejected.result["error_code"] == "INVALID_REPLICA_ID"
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
def test_duplicate_replica_id_is_rejected_before_copying(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T", "body": "b"})
    one, two = (StoreTables(master.store.spark, str(tmp_path / name)) for name in ("one", "two"))
    named = acks.replica_id_of

    def beside_the_first(*arguments: Any) -> str:
        replica_id = named(*arguments)
        monkeypatch.setattr(replication, "replica_id_of", named)
        replicate(one.uri, master.store.uri)
        return replica_id

    monkeypatch.setattr(replication, "replica_id_of", beside_the_first)
    rejected = replicate(two.uri, master.store.uri, exit_status=2)
    assert f"The replica id 1 belongs to the store at {one.uri}" in rejected.stderr
    assert len(table_rows(two, "commitlog")) == 0
    replicate(two.uri, master.store.uri, "--replica-id", "2")
    assert {row.replica_id: row.uri for row in master.store.replicas.collect()} == {
        "1": one.uri,
        "2": two.uri,
    }
    # What int() takes for a number need not be one of RocketMQ's.
    for name in ("²", str(2**63)):
        replicate(two.uri, master.store.uri, "--replica-id", name)
        assert StoreTables(master.store.spark, two.uri).settings["brokerId"] == 2


@pytest.mark.slow
def test_slave_has_one_replica_row_under_any_path(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness()
    slave = slave_of(master, tmp_path / "slave")
    link = tmp_path / "link"
    link.symlink_to(slave.store.uri)
    replicate(str(link), master.store.uri, "--replica-id", "5")
    assert [row.replica_id for row in master.store.replicas.collect()] == ["5"]


@pytest.mark.slow
def test_recreated_slave_resets_its_acknowledged_offset(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})
    slave = slave_of(master, tmp_path / "slave")

    def acked() -> list[tuple[int, bool]]:
        return [(row.acked_offset, row.in_sync) for row in master.store.replicas.collect()]

    end = read_log_offsets(master.store.snapshot()).next_offset
    assert acked() == [(end, True)]
    shutil.rmtree(slave.store.uri)
    with monkeypatch.context() as killed:
        killed.setattr("commitlake.pipelines.replication.replicate.operation.follow", lambda *_: sys.exit(9))
        replicate(slave.store.uri, master.store.uri, exit_status=9)
    assert acked() == [(0, False)]
    replicate(slave.store.uri, master.store.uri)
    assert acked() == [(end, True)]


def test_empty_slave_is_told_that_the_log_start_expired(
    followed: tuple[str, str], new_store: Callable[..., StoreTables]
) -> None:
    empty, master = new_store(), StoreTables(new_store().spark, followed[0])
    commit(empty, lambda at: plan_role(at, Master.read(master), "3", empty.settings, START_MS))
    commit(empty, lambda at: plan_fence(at, master.uri))
    known = Master.read(master)
    assert expect_joins(empty.snapshot(), known) == 0
    # Its messages have expired.
    commit(empty, lambda at: Plan((bounds_write(at, LogOffsets(0, 50, 50, 0)),)))
    later = dataclasses.replace(known, log_offsets=dataclasses.replace(known.log_offsets, min_offset=100))
    with pytest.raises(BadInput, match="the master's starts at 100: the records in between have expired"):
        expect_joins(empty.snapshot(), later)


@pytest.mark.slow
def test_put_planned_before_the_store_became_a_slave_is_rejected(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, empty = harness(), harness()
    master.put(START_MS, {"topic": "T", "body": "master's"})
    empty.job("topics", START_MS, "create", "T")
    source, write = empty.input({"topic": "T", "body": "in flight"}), committing._write

    def after_it_follows(store: StoreTables, writes: Any, committed: Any) -> None:
        if store.uri == empty.store.uri and any(each.table is COMMITLOG for each in writes):
            monkeypatch.setattr(committing, "_write", write)
            replication.join_master(empty.store, replication.ReplicationOptions(master.store.uri), START_MS)
        write(store, writes, committed)

    monkeypatch.setattr(committing, "_write", after_it_follows)
    rejected = empty.run("put_messages", START_MS, "--input", source)
    assert rejected.exit_status == 2
    assert f"is a slave of {master.store.uri}" in rejected.stderr
    ended = replicate(empty.store.uri, master.store.uri).result
    assert (ended["copied"], ended["truncated_from"]) == (1, None)
    assert log_of(empty.store) == log_of(master.store)
    assert bounds_of(empty.store) == bounds_of(master.store)


WRITERS = """
put_messages --input {source}
deliver
subscribe --group g --topic T
unsubscribe --group g --topic T
topics create New
topics create-group new
reset_offsets --group g --topic T --to-offset 0
send_back --group g --input {failures}
redrive --where 1=1
end_transactions --input {ends}
check_transactions --checker g=builtins:print
import_store --from {directory}
run_cycle
""".strip().splitlines()


def test_slave_rejects_local_writes(followed: tuple[str, str], tmp_path: Path) -> None:
    master, slave = followed
    files = {"source": '{"topic": "T", "body": "b"}', "failures": '{"physical_offset": 0}',
             "ends": '{"producer_group": "p", "physical_offset": 0, "queue_offset": 0, "state": "COMMIT"}'}  # fmt: skip
    for name, line in files.items():
        (tmp_path / f"{name}.jsonl").write_text(line + "\n")
    named = {name: tmp_path / f"{name}.jsonl" for name in files} | {"directory": tmp_path}
    for command in WRITERS:
        job, *arguments = command.format(**named).split()
        run = run_job([job, "--store", slave, "--now", str(START_MS), "--quiet", *arguments])
        assert run.exit_status == 2, (command, run.stderr)
        assert f"is a slave of {master}" in run.stderr, command


@pytest.mark.slow
def test_slave_supports_reads_and_maintenance(
    followed: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Listeners(tmp_path, monkeypatch)
    _, slave = followed
    for command in (
        "dispatch",
        "query by-offset --topic T --queue-id 0 --offset 0",
        "consume --group mine --topic T --listener listeners_of_a_test:accept",
        "maintain",
        "topics list",
    ):
        run = run_job([*command.split(), "--store", slave, "--quiet"])
        assert run.exit_status == 0, (command, run.stderr)
    # Whoever fails is not sent back: that would be a message of the slave's own.
    failing = run_job(
        ["consume", "--store", slave, "--group", "other", "--topic", "T", "--listener", "builtins:print"]
    )
    assert failing.exit_status == 2
    assert "is a slave of" in failing.stderr
