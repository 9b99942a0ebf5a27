"""A slave has its master's rows at the same offsets, from the log start or from the last segment."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.replication.replicate import copy_log
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, REPLICAS, SUBSCRIPTION_GROUPS, SUBSCRIPTIONS, TOPICS
from tests.conftest import JobRun, run_job
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.stored import log_records, table_rows

COPIED = [name for name in COMMITLOG.names if name != "append_seq"]


def replicate(slave: str, master: str, *more: Any, now: int = START_MS, exit_status: int = 0) -> JobRun:
    run = run_job(
        ["replicate", "--store", slave, "--master", master, "--now", str(now), "--quiet", *map(str, more)]
    )
    assert run.exit_status == exit_status, run.stderr
    return run


def slave_of(master: StoreHarness, directory: Path, *more: Any) -> StoreHarness:
    replicate(str(directory), master.store.uri, *more)
    return StoreHarness(master.commitlake, StoreTables(master.store.spark, str(directory)), master.directory)


def log_of(store: StoreTables, since: int = 0) -> list[tuple[Any, ...]]:
    return [tuple(row[name] for name in COPIED) for row in log_records(store) if row.physical_offset >= since]


def bounds_of(store: StoreTables) -> dict[tuple[str, int], tuple[int, int]]:
    log_offsets = read_log_offsets(store.snapshot())
    return {
        queue: (log_offsets.min_queue_offsets[queue], end)
        for queue, end in log_offsets.next_queue_offsets.items()
    }


@pytest.mark.slow
def test_slave_equals_its_master(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Listeners(tmp_path, monkeypatch)
    master = harness(mappedFileSizeCommitLog="1024")
    for topic in ("T", "U", "V"):
        master.job("topics", START_MS, "create", topic, "--queues", "2")
    master.put(START_MS, *[{"topic": "T", "body": f"b{n}" * n} for n in range(9)])
    master.put(
        START_MS + 1,
        {"topic": "U", "delay_level": 1},
        {"topic": "T", "transaction": True, "producer_group": "p"},
    )
    master.job("dispatch", START_MS + 1)
    master.job("reset_offsets", START_MS + 1, "--group", "g", "--topic", "T", "--to-offset", "1")
    master.job("subscribe", START_MS + 1, "--group", "g", "--topic", "T", "--filter", "a")

    slave = slave_of(master, tmp_path / "slave", "--replica-id", "1")
    assert log_of(slave.store) == log_of(master.store)
    assert bounds_of(slave.store) == bounds_of(master.store)
    for table in (TOPICS, SUBSCRIPTION_GROUPS, SUBSCRIPTIONS):
        assert sorted(map(str, slave.store.read(table).collect())) == sorted(
            map(str, master.store.read(table).collect())
        )
    assert sorted(table_rows(slave.store, "consumer_offsets")) == sorted(
        table_rows(master.store, "consumer_offsets")
    )
    end = read_log_offsets(master.store.snapshot()).next_offset
    assert [tuple(row) for row in master.store.replicas.collect()] == [
        ("1", slave.store.uri, "SLAVE", end, True, START_MS)
    ]

    # A topic is gone, a delayed message is back, and a master's offset is lower than the slave's own.
    master.job("topics", START_MS + 2, "delete", "V")
    master.deliver(START_MS + 5_000)
    slave.job("dispatch", START_MS)
    slave.job("consume", START_MS, "--group", "h", "--topic", "T", "--listener", "listeners_of_a_test:accept")
    slave.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", "listeners_of_a_test:accept")
    again = replicate(slave.store.uri, master.store.uri).result
    assert (again["copied"], again["truncated_from"]) == (1, None)
    assert log_of(slave.store) == log_of(master.store)
    assert "V" not in {row.topic for row in table_rows(slave.store, "topics")}
    offsets = {
        (row.group, row.topic, row.queue_id): row.next_offset
        for row in table_rows(slave.store, "consumer_offsets")
    }
    assert offsets["g", "T", 0] == 1
    assert offsets["h", "T", 0] > 1
    slave.job("dispatch", START_MS)
    slave.assert_log_invariants()
    nothing_new = replicate(slave.store.uri, master.store.uri).result
    assert (nothing_new["copied"], nothing_new["max_offset"]) == (0, again["max_offset"])


@pytest.mark.slow
def test_new_slave_may_begin_with_the_last_segment(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    master = harness(mappedFileSizeCommitLog="1024")
    master.put(
        START_MS, {"topic": "Early", "body": "b"}, *[{"topic": "T", "body": f"b{n}"} for n in range(20)]
    )
    slave = slave_of(master, tmp_path / "slave", "--from-last-file")
    end = read_log_offsets(master.store.snapshot()).next_offset
    assert log_of(slave.store) == log_of(master.store, end - end % 1024)
    assert len(table_rows(slave.store, "commitlog")) < len(table_rows(master.store, "commitlog"))
    # Queues without a message there go on at the master's end all the same.
    assert {queue: end for queue, (_, end) in bounds_of(slave.store).items()} == {
        queue: end for queue, (_, end) in bounds_of(master.store).items()
    }
    assert bounds_of(slave.store)["Early", 0][0] == 1
    master.put(START_MS, {"topic": "Early", "queue_id": 0}, {"topic": "New"})
    assert replicate(slave.store.uri, master.store.uri).result["copied"] == 2
    slave.job("dispatch", START_MS)
    slave.job("validate", START_MS, "--suite", "log", "--suite", "caches", "--suite", "queues")


@pytest.mark.slow
def test_large_log_is_copied_in_parts_of_whole_appends(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    master = harness(mappedFileSizeCommitLog="1024")
    for number in range(5):
        master.put(START_MS, *[{"topic": "T", "body": f"{number}-{n}"} for n in range(3)])
    monkeypatch.setattr(copy_log, "PART_BYTES", 700)
    slave = slave_of(master, tmp_path / "slave")
    assert log_of(slave.store) == log_of(master.store)
    of_commits = slave.store.commitlog.groupBy("append_seq").agg(
        F.count("*").alias("rows"), F.countDistinct("append_id")
    )
    rows = [row.rows for row in of_commits.orderBy("append_seq").collect()]
    assert len(rows) > 1
    assert all(count % 3 == 0 for count in rows)
    slave.job("dispatch", START_MS)
    slave.assert_log_invariants()


@pytest.mark.slow
def test_empty_slave_starts_at_the_master_log_start(harness: Callable[..., StoreHarness]) -> None:
    master, empty = (harness(mappedFileSizeCommitLog="1024") for _ in range(2))
    master.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": "b" * 300}] * 5)
    ended = replicate(empty.store.uri, master.store.uri, "--from-last-file").result
    assert ended["copied"] == 1
    assert log_of(empty.store) == log_of(master.store)[-1:]
    assert bounds_of(empty.store)["T", 0] == (4, 5)


@pytest.mark.slow
def test_segment_padding_is_not_mistaken_for_expiry(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    message = {"topic": "T", "queue_id": 0, "body": "b" * 300}
    master = harness(mappedFileSizeCommitLog="1024")
    master.put(START_MS, message)
    lacking = slave_of(master, tmp_path / "lacking")
    master.put(START_MS, message)
    whole = slave_of(master, tmp_path / "whole")
    master.put(START_MS, message)
    master.job("dispatch", START_MS)
    # So long as it knows them it keeps what they lack.
    commit(master.store, lambda at: Plan((at.replace(REPLICAS, at.read(REPLICAS).limit(0)),)))
    expired = master.job("maintain", START_MS + 2 * HOUR_MS, "--retention-hours", 1, "--force").result
    assert (expired["segments_expired"], read_log_offsets(master.store.snapshot()).min_offset) == (1, 1024)
    rejected = replicate(lacking.store.uri, master.store.uri, exit_status=2)
    assert rejected.result["error_code"] == "REPLICA_OUT_OF_RANGE"
    assert replicate(whole.store.uri, master.store.uri).result["copied"] == 1
    whole.job("dispatch", START_MS)
    whole.assert_log_invariants()
