"""Choosing the replica that a group reads from."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume import source
from commitlake.pipelines.messaging.consume.source import (
    ConsumerStores,
    consumer_stores,
    position_of,
)
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import MadeOnce, run_job
from tests.harness import START_MS, Commitlake, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.reading.query.replica_sets import copy_replica_set
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import replicate, slave_of
from tests.stored import table_rows


@pytest.fixture
def pair(
    spark: SparkSession,
    commitlake: Commitlake,
    harness: Callable[..., StoreHarness],
    made_once: MadeOnce,
    tmp_path: Path,
) -> tuple[StoreHarness, StoreHarness]:
    """A master and its slave 1, which serves consumers: three messages of queue 0, the group g at the second."""

    def make(directory: Path) -> None:
        empty = harness(
            slaveReadEnable="true", accessMessageInMemoryMaxRatio="0", mappedFileSizeCommitLog="1024"
        )
        shutil.copytree(empty.store.uri, directory / "master")
        master = StoreHarness(commitlake, StoreTables(spark, str(directory / "master")), directory)
        master.job("topics", START_MS, "create", "T", "--queues", "1")
        master.put(START_MS, *[{"topic": "T", "body": "b" * 400, "queue_id": 0} for _ in range(3)])
        master.job("dispatch", START_MS)
        master.job("topics", START_MS, "create-group", "g")
        master.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-offset", "1")
        slave = slave_of(master, directory / "slave", "--replica-id", "1")
        slave.job("dispatch", START_MS)

    made = made_once("consume-replica-pair", make)
    master, slave = copy_replica_set(spark, commitlake, made, tmp_path, "master", "slave")
    return master, slave


@pytest.mark.nightly
def test_lagging_group_reads_from_its_configured_slave(
    pair: tuple[StoreHarness, StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    master, slave = pair

    def suggested(group: str = "g") -> str:
        copies = consumer_stores(master.store, "auto", group, None)
        assert copies.home.uri == master.store.uri
        return copies.source.uri

    rows = master.rows()
    at = master.store.snapshot()
    assert position_of(at, "g", None) == rows[1].physical_offset
    assert position_of(at, "g", "other") == position_of(at, "new", None) == 0
    # More than 0 per cent of the memory.
    assert suggested() == suggested("new") == slave.store.uri
    # A lag that fits into memory; the group's own broker is the master.
    lag = rows[-1].physical_offset + rows[-1].size_bytes - rows[1].physical_offset
    master.job("settings", START_MS, "set", "accessMessageInMemoryMaxRatio=100")
    monkeypatch.setattr(source, "memory_bytes", lambda: lag)
    assert suggested() == master.store.uri
    monkeypatch.setattr(source, "memory_bytes", lambda: lag - 1)
    assert suggested() == slave.store.uri
    master.job("topics", START_MS, "update-group", "g", "--which-broker-when-consume-slowly", "0")
    assert suggested() == master.store.uri
    # The next number where there is no such slave, else any.
    for broker_id in (0, 1, 7):
        master.job("topics", START_MS, "update-group", "g", "--which-broker-when-consume-slowly", broker_id)
        assert suggested() == (slave if broker_id else master).store.uri
    # A group that has read everything needs nobody.
    master.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-offset", "3")
    assert position_of(master.store.snapshot(), "g", None) == lag + rows[1].physical_offset
    assert suggested() == master.store.uri
    # Nor does one whose only unread message awaits dispatch.
    master.put(START_MS, {"topic": "T", "body": "later", "queue_id": 0})
    assert suggested() == master.store.uri
    # Both sides must allow it.
    slave.job("settings", START_MS, "set", "slaveReadEnable=false")
    assert suggested("new") == master.store.uri
    slave.job("settings", START_MS, "set", "slaveReadEnable=true")
    assert suggested("new") == slave.store.uri
    master.job("settings", START_MS, "set", "slaveReadEnable=false")
    assert suggested("new") == master.store.uri


@pytest.mark.slow
def test_messages_come_from_the_slave_and_writes_go_to_the_master(
    pair: tuple[StoreHarness, StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, slave = pair
    listeners = Listeners(tmp_path, monkeypatch)
    master.put(START_MS, {"topic": "T", "body": "later", "queue_id": 0})
    master.job("dispatch", START_MS)
    consume = ("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("by_body"))
    # The slave lacks the fourth message, and does not know that the third was sent back before.
    source = master.input({"physical_offset": master.rows()[2].physical_offset})
    master.job("send_back", START_MS, "--group", "g", "--input", source)
    counts = slave.job(*consume, "--replica", "auto").result
    assert (counts["failed"], counts["sent_back"]) == (1, 1)
    assert [row[2] for row in listeners.handed()] == [1]
    offsets = {
        (row.group, row.topic): row.next_offset for row in table_rows(master.store, "consumer_offsets")
    }
    assert offsets["g", "T"] == 3
    assert [row.purpose for row in master.rows()[4:]] == ["retry", "retry"]

    def known_to_the_slave() -> list[int]:
        offsets = slave.store.consumer_offsets.where("topic = 'T'").collect()
        return [row.next_offset for row in offsets]

    assert known_to_the_slave() == [1]
    assert master.job(*consume, "--replica", "master").result["failed"] == 1
    replicate(slave.store.uri, master.store.uri)
    assert known_to_the_slave() == [4]
    # What was sent back to the group lies before what is new: a copy must have that too.
    master.job("deliver", START_MS + 60_000)
    master.job("dispatch", START_MS + 60_000)
    sent_back = [row.physical_offset for row in master.rows() if row.topic == "%RETRY%g"]
    assert position_of(master.store.snapshot(), "g", "T") == min(sent_back)
    assert position_of(master.store.snapshot(), "g", "other") == 0


@pytest.mark.slow
def test_unusable_replica_is_rejected(
    pair: tuple[StoreHarness, StoreHarness], harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master, slave = pair

    def rejection(*arguments: str) -> str:
        consume = ("consume", START_MS, "--group", "g", "--topic", "T", "--listener", "builtins:print")
        return master.job(*consume, *arguments, exit_status=2).stderr

    assert "expected master, auto or one of 1" in rejection("--replica", "9")
    slave.job("settings", START_MS, "set", "slaveReadEnable=false")
    assert "slaveReadEnable is false" in rejection("--replica", "1")
    # A slave that began with the last segment lacks what the group has to read: named it is rejected, else passed over.
    late = slave_of(master, tmp_path / "late", "--replica-id", "2", "--from-last-file")
    late.job("dispatch", START_MS)
    master.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-offset", "0")
    assert late.rows() != master.rows()
    assert "--replica master" in rejection("--replica", "2")
    assert consumer_stores(master.store, "auto", "g", None).source.uri == master.store.uri


@pytest.mark.slow
def test_promoted_slave_is_rejected_as_a_replica(pair: tuple[StoreHarness, StoreHarness]) -> None:
    """Its log has diverged, so the same offset holds another message."""
    master, slave = pair
    fail_over(slave, START_MS)
    assert consumer_stores(master.store, "auto", "g", None).source.uri == master.store.uri
    assert replica_to_query(master.store, "auto", print).uri == master.store.uri
    with pytest.raises(BadInput, match="no longer follows"):
        consumer_stores(master.store, "1", "g", None)
    assert consumer_stores(slave.store, "auto", "g", None).source.uri == slave.store.uri


@pytest.mark.slow
def test_old_master_is_rejected_until_it_rejoins(
    pair: tuple[StoreHarness, StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its unreplicated messages have the same offsets as the new master's."""
    old, new = pair
    stale = slave_of(old, tmp_path / "stale", "--replica-id", "2")
    old.put(START_MS, {"topic": "T", "body": "old", "queue_id": 0})
    new.job("promote", START_MS, "--old-master", old.store.uri)
    new.put(START_MS, {"topic": "T", "body": "new", "queue_id": 0})

    def expect_rejected(store: StoreHarness, replica: str, reason: str) -> None:
        with pytest.raises(BadInput, match=reason):
            consumer_stores(store.store, replica, "g", None)
        with pytest.raises(BadInput, match=reason):
            replica_to_query(store.store, replica, print)

    for replica in ("master", "auto", "2"):
        expect_rejected(stale, replica, f"now a slave of {new.store.uri}")
    with monkeypatch.context() as killed:
        killed.setattr("commitlake.pipelines.replication.replicate.operation.follow", lambda *_: sys.exit(9))
        replicate(old.store.uri, new.store.uri, "--replica-id", "1", exit_status=9)
    for store in (old, new):
        expect_rejected(store, "1", "has not completed a replication")
        assert consumer_stores(store.store, "auto", "g", None).source.uri == new.store.uri
    replicate(old.store.uri, new.store.uri)
    replicate(stale.store.uri, new.store.uri)
    for replica, copy in (("1", old), ("2", stale), ("master", new)):
        assert consumer_stores(stale.store, replica, "g", None).source.uri == copy.store.uri
        assert replica_to_query(stale.store, replica, print).uri == copy.store.uri


@pytest.mark.slow
def test_reading_stops_when_the_replica_is_promoted(
    pair: tuple[StoreHarness, StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, slave = pair
    listeners = Listeners(tmp_path, monkeypatch)

    def promoted_after(*arguments: Any) -> ConsumerStores:
        copies = consumer_stores(*arguments)
        fail_over(slave, START_MS)
        return copies

    monkeypatch.setattr("commitlake.pipelines.messaging.consume.source.consumer_stores", promoted_after)
    consume = ("--group", "g", "--topic", "T", "--listener", listeners.name("accept"), "--replica", "1")
    assert "no longer follows" in master.job("consume", START_MS, *consume, exit_status=2).stderr
    assert listeners.handed() == []


@pytest.mark.slow
def test_slave_serves_when_its_master_is_gone(
    pair: tuple[StoreHarness, StoreHarness], tmp_path: Path
) -> None:
    master, slave = pair
    count = ["sql", "SELECT count(*) AS n FROM commitlog", "--output", "json", "--quiet"]
    Path(master.store.uri).rename(tmp_path / "gone")
    for job in (count, ["query", "topic-status"], ["report", "--out", str(tmp_path / "page.html")]):
        assert run_job([*job, "--store", slave.store.uri, "--replica", "auto"]).exit_status == 0, job
        rejected = run_job([*job, "--store", slave.store.uri, "--replica", "master"])
        assert rejected.exit_status == 2
        assert "cannot be reached" in rejected.stderr
    copies = consumer_stores(slave.store, "auto", "g", None)
    assert copies.home.uri == copies.source.uri == slave.store.uri
