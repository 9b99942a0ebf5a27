"""Choosing the replica to read from, and the one to elect as master."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.replicas import Candidate, replica_to_query
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import REPLICAS
from tests.conftest import MadeOnce
from tests.harness import START_MS, Commitlake, StoreHarness
from tests.maintenance.validate.broken import overwrite
from tests.reading.query.replica_sets import copy_replica_set
from tests.replication.replicate.test_replicate import replicate, slave_of


@pytest.fixture
def trio(
    spark: SparkSession,
    commitlake: Commitlake,
    harness: Callable[..., StoreHarness],
    made_once: MadeOnce,
    tmp_path: Path,
) -> tuple[StoreHarness, StoreHarness, StoreHarness]:
    """A master with four messages, a slave 1 that has them and a slave 2 that has two."""

    def make(directory: Path) -> None:
        empty = harness(haMaxGapNotInSync="300")
        shutil.copytree(empty.store.uri, directory / "master")
        master = StoreHarness(commitlake, StoreTables(spark, str(directory / "master")), directory)
        master.put(START_MS, {"topic": "T"}, {"topic": "T"})
        slave_of(master, directory / "slow", "--replica-id", "2")
        master.put(START_MS, {"topic": "T"}, {"topic": "T"})
        slave_of(master, directory / "fast", "--replica-id", "1")

    made = made_once("query-replica-trio", make)
    master, fast, slow = copy_replica_set(spark, commitlake, made, tmp_path, "master", "fast", "slow")
    return master, fast, slow


@pytest.mark.slow
def test_slave_with_the_longest_log_is_read(
    trio: tuple[StoreHarness, StoreHarness, StoreHarness],
) -> None:
    master, fast, slow = trio
    said: list[str] = []

    def asked(store: StoreHarness, replica: str | None) -> str:
        return replica_to_query(store.store, replica, said.append).uri

    assert asked(slow, None) == slow.store.uri
    assert asked(slow, "master") == asked(slow, "0") == asked(slow, "auto") == master.store.uri
    assert asked(master, "2") == asked(slow, "2") == slow.store.uri
    for each in trio:
        each.job("settings", START_MS, "set", "slaveReadEnable=true")
    assert asked(master, "auto") == asked(slow, "auto") == fast.store.uri
    assert said[-1] == f"reading the replica at {fast.store.uri}"
    fast.job("settings", START_MS, "set", "slaveReadEnable=false")
    assert asked(master, "auto") == slow.store.uri
    row = json.loads(
        master.job(
            "sql", START_MS, "SELECT count(*) AS n FROM commitlog", "--replica", "2", "--output", "json"
        ).lines[0]
    )
    assert row == {"n": 2}


def election(store: StoreHarness) -> tuple[str | None, list[tuple[Any, ...]]]:
    run = store.job("query", START_MS, "election", "--output", "json")
    rows = [json.loads(line) for line in run.lines]
    assert [row["place"] for row in rows] == list(range(1, len(rows) + 1))
    return run.result["elected"], [(row["replica_id"], row["verdict"]) for row in rows]


@pytest.mark.slow
def test_slave_with_the_longest_log_is_elected_once_the_master_is_gone(
    trio: tuple[StoreHarness, StoreHarness, StoreHarness], tmp_path: Path
) -> None:
    master, _, slow = trio
    everybody = ("0", [("0", "elected"), ("1", "candidate"), ("2", "candidate")])
    assert election(master) == everybody
    replicate(slow.store.uri, master.store.uri)  # it knows of slave 1 then
    assert election(slow) == everybody
    # They have the same, so the lower number of brokerElectionPriority decides.
    slow.job("settings", START_MS, "set", "brokerElectionPriority=1")
    assert election(slow)[1] == [("0", "elected"), ("2", "candidate"), ("1", "candidate")]
    Path(master.store.uri).rename(tmp_path / "gone")
    assert election(slow) == ("2", [("2", "elected"), ("1", "candidate"), ("0", "cannot be reached")])
    slow.job("promote", START_MS, "--accept-loss")
    assert election(slow) == ("0", [("0", "elected")])


@pytest.mark.slow
def test_replicas_report_their_own_roles(
    trio: tuple[StoreHarness, StoreHarness, StoreHarness],
) -> None:
    """A slave's replica rows are as old as its last run."""
    old, new, stale = trio
    replicate(stale.store.uri, old.store.uri)
    new.job("promote", START_MS, "--old-master", old.store.uri)
    assert election(stale) == ("1", [("1", "elected"), ("2", "candidate"), ("0", "not in sync")])
    replicate(old.store.uri, new.store.uri)
    assert election(stale) == ("1", [("1", "elected"), ("0", "candidate"), ("2", "candidate")])
    shutil.rmtree(Path(old.store.uri) / "epochs")
    assert election(stale) == ("1", [("1", "elected"), ("2", "candidate"), ("0", "damaged")])


@pytest.mark.slow
def test_damaged_replica_is_skipped(trio: tuple[StoreHarness, StoreHarness, StoreHarness]) -> None:
    master, fast, slow = trio
    for each in trio:
        each.job("settings", START_MS, "set", "slaveReadEnable=true")
    shutil.rmtree(Path(fast.store.uri) / "replicas")
    assert replica_to_query(master.store, "auto", print).uri == slow.store.uri
    shutil.rmtree(Path(slow.store.uri) / "queue_bounds")
    assert replica_to_query(master.store, "auto", print).uri == master.store.uri


@pytest.mark.slow
def test_diverged_replica_is_not_read(
    trio: tuple[StoreHarness, StoreHarness, StoreHarness],
) -> None:
    """The master is restored to an earlier state and then appended to."""
    master, fast, _ = trio
    earlier = master.copied("earlier")
    master.put(START_MS, {"topic": "T", "body": "lost"})
    replicate(fast.store.uri, master.store.uri)
    for store in (master, earlier, fast):
        store.job("settings", START_MS, "set", "slaveReadEnable=true")
    shutil.rmtree(master.store.uri)
    shutil.copytree(earlier.store.uri, master.store.uri)
    for reason in ("ends at byte", "differs at byte"):
        put_back = StoreHarness(
            master.commitlake, StoreTables(master.store.spark, master.store.uri), master.directory
        )
        with pytest.raises(BadInput, match=reason):
            replica_to_query(put_back.store, "1", print)
        assert replica_to_query(put_back.store, "auto", print).uri == master.store.uri
        assert ("1", "not in sync") in election(put_back)[1]
        put_back.put(START_MS, {"topic": "T", "body": "other"})
    assert fast.rows()[-1].body == b"lost"


@pytest.mark.slow
def test_replica_of_a_damaged_master_is_read_and_elected(
    trio: tuple[StoreHarness, StoreHarness, StoreHarness],
) -> None:
    master, fast, _ = trio
    for store in (master, fast):
        store.job("settings", START_MS, "set", "slaveReadEnable=true")
    shutil.rmtree(Path(master.store.uri) / "commitlog")
    assert election(fast)[0] == "1"
    assert replica_to_query(fast.store, "1", print).uri == fast.store.uri


@pytest.mark.slow
def test_out_of_sync_slave_needs_unclean_election(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness(haMaxGapNotInSync="0")
    master.put(START_MS, {"topic": "T"})
    slave = slave_of(master, tmp_path / "slave", "--replica-id", "1")
    behind = [row.asDict() | {"in_sync": False} for row in slave.store.snapshot().rows(REPLICAS)]
    overwrite(slave.store, REPLICAS, [tuple(row.values()) for row in behind])
    Path(master.store.uri).rename(tmp_path / "gone")
    assert election(slave) == (None, [("1", "not in sync"), ("0", "cannot be reached")])
    slave.job("settings", START_MS, "set", "enableElectUncleanMaster=true")
    assert election(slave)[0] == "1"


def test_later_epoch_outranks_a_longer_log() -> None:
    def order(name: str, epoch: int, max_offset: int, priority: int) -> tuple[Any, ...]:
        return Candidate(name, "", "SLAVE", True, epoch, max_offset, priority).order

    expected = [order("d", 3, 10, 9), order("a", 2, 30, 5), order("b", 2, 20, 1), order("c", 2, 20, 2)]
    assert sorted([expected[2], expected[0], expected[3], expected[1]]) == expected
