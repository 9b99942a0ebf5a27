"""A commit is verified against its plan, and a mismatch blocks appends until it is truncated."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.broker_files import import_log
from commitlake.pipelines.engine.runtime import row_functions
from commitlake.pipelines.maintenance.recovery.truncation import (
    is_append_only,
    plan_save_cut_rows,
    set_append_only,
)
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.storage.dispatch import follow
from commitlake.pipelines.storage.log import append, copies
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import QUEUE_BOUNDS
from tests.conftest import JobRun
from tests.harness import START_MS, StoreHarness


def loses_its_first_row(rows: DataFrame) -> DataFrame:
    return rows.where(F.col("queue_offset") > 0)


def has_every_row_twice(rows: DataFrame) -> DataFrame:
    return rows.unionAll(rows)


def written(
    monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, change: Callable[[DataFrame], DataFrame]
) -> None:
    """Alter the rows that `owner.name` returns for writing, once."""
    real = getattr(owner, name)

    def changed(*arguments: Any, **named: Any) -> DataFrame:
        monkeypatch.setattr(owner, name, real)
        return change(real(*arguments, **named))

    monkeypatch.setattr(owner, name, changed)


def test_writer_reports_an_append_with_missing_rows(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_life = harness()
    source = store_life.input(*[{"topic": "orders", "body": str(n), "queue_id": 0} for n in range(3)])
    written(monkeypatch, put.Put, "log_rows", loses_its_first_row)
    damaged = store_life.job("put_messages", START_MS, "--input", source, exit_status=1)
    assert "Append 0 of the log holds 2 rows" in damaged.stderr
    assert "expected 3 rows, the first at byte 0" in damaged.stderr
    assert "validate --repair" in damaged.stderr


@pytest.mark.slow
def test_mismatched_append_blocks_the_log_until_truncated(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = (store_life := harness()).store
    store_life.put(START_MS, {"topic": "other"})
    source = store_life.input(*[{"topic": "orders", "body": str(n), "queue_id": 0} for n in range(3)])
    with monkeypatch.context() as killed:  # before it looked at what it had written
        written(killed, put.Put, "log_rows", has_every_row_twice)
        killed.setattr(committing, "expect_as_planned", lambda *_: None)
        store_life.job("put_messages", START_MS, "--input", source)

    # Nobody goes on from it.
    for job in (["put_messages", "--input", source], ["dispatch"]):
        rejected = store_life.job(job[0], START_MS, *job[1:], exit_status=1)
        assert "Append 1 of the log holds 6 rows" in rejected.stderr
    assert store.consume_queue.count() == 0

    repaired = store_life.job("validate", START_MS, "--suite", "log", "--repair")
    assert (repaired.result["broken"], repaired.result["repaired"] > 0) == (0, True)
    assert sorted(row.cut_seq for row in store.cut_rows.collect()) == [2] * 6
    [truncation] = store.cuts.collect()
    assert (truncation.append_seq, truncation.physical_offset) == (
        2,
        store.cut_rows.agg(F.min("physical_offset")).first()[0],
    )
    assert is_append_only(store.snapshot())

    again = store_life.job("put_messages", START_MS, "--input", source).result
    assert (again["appended"], again["already"]) == (3, 0)
    assert [row.append_seq for row in store_life.rows()] == [0, 3, 3, 3]
    store_life.assert_log_invariants()
    assert store_life.job("dispatch", START_MS).result["queue_entries"] == 4


@pytest.mark.slow
def test_bounds_do_not_include_a_mismatched_append(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_life = harness()
    monkeypatch.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)  # each append brings them up to the log's end
    store_life.put(START_MS, {"topic": "orders", "queue_id": 0})
    bounds = store_life.store.snapshot().version(QUEUE_BOUNDS)
    written(monkeypatch, put.Put, "log_rows", has_every_row_twice)
    source = store_life.input({"topic": "orders", "body": "b", "queue_id": 0})
    store_life.job("put_messages", START_MS, "--input", source, exit_status=1)
    assert store_life.store.snapshot().version(QUEUE_BOUNDS) == bounds
    store_life.job("validate", START_MS, "--suite", "log", "--repair")
    store_life.job("put_messages", START_MS, "--input", source)
    assert store_life.store.snapshot().version(QUEUE_BOUNDS) > bounds
    store_life.assert_log_invariants()


@pytest.mark.nightly
@pytest.mark.slow
def test_interrupted_repair_resumes(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = (store_life := harness()).store
    written(monkeypatch, put.Put, "log_rows", has_every_row_twice)
    monkeypatch.setattr(committing, "expect_as_planned", lambda *_: None)  # killed before it looked
    store_life.put(START_MS, {"topic": "orders"})
    monkeypatch.undo()
    commit(store, plan_save_cut_rows)
    set_append_only(store, False)
    repair = ("validate", START_MS, "--suite", "log", "--repair")
    assert store_life.job(*repair).result["repaired"] >= 2
    assert (store.commitlog.count(), store.cut_rows.count(), store.cuts.count()) == (0, 2, 1)
    assert is_append_only(store.snapshot())
    # Truncated, and killed before the log was closed again.
    set_append_only(store, False)
    assert store_life.job(*repair).result["repaired"] == 1
    assert is_append_only(store.snapshot())
    assert store_life.put(START_MS, {"topic": "orders"})["first_offset"] == 0


@pytest.mark.nightly
@pytest.mark.slow
def test_mismatched_copies_are_truncated_and_rewritten(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_life = harness(messageDelayLevel="1s 5s")
    store_life.put(START_MS, {"topic": "orders", "delay_level": 1}, {"topic": "orders", "delay_level": 1})
    store_life.job("dispatch", START_MS)
    monkeypatch.setattr(row_functions, "LOCAL_ROWS", 0)  # so that a query builds the rows
    written(monkeypatch, copies, "log_rows", has_every_row_twice)
    damaged = store_life.job("deliver", START_MS + 9_000, exit_status=1)
    assert "Append 1 of the log holds 4 rows" in damaged.stderr
    store_life.job("validate", START_MS, "--suite", "log", "--repair")
    assert store_life.deliver(START_MS + 9_000)["delivered"] == 2
    assert store_life.deliver(START_MS + 9_000)["delivered"] == 0
    store_life.assert_log_invariants()


@pytest.mark.nightly
@pytest.mark.slow
def test_mismatched_import_is_truncated_and_resumes(
    commitlake: Callable[..., JobRun],
    golden_broker: Callable[[str], Path],
    tmp_path: Path,
    spark: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = StoreTables(spark, str(tmp_path / "store"))

    def run(job: str, *arguments: object, exit_status: int = 0) -> JobRun:
        done = commitlake(job, "--store", store.uri, *arguments)
        assert done.exit_status == exit_status, done.stderr
        return done

    written(monkeypatch, import_log, "read_rows", lambda rows: rows.limit(5))
    damaged = run("import_store", "--from", golden_broker("b"), exit_status=1)
    assert "of the log holds 5 rows" in damaged.stderr
    assert "Append 0 of the log" in run("import_store", "--from", golden_broker("b"), exit_status=1).stderr
    run("validate", "--suite", "log", "--repair")
    imported = run("import_store", "--from", golden_broker("b")).result["messages"]
    assert imported == store.commitlog.count() > 5
    assert run("import_store", "--from", golden_broker("b")).result["messages"] == 0


def test_dispatch_reports_a_row_count_mismatch(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_life = harness()
    store_life.put(START_MS, *[{"topic": "orders", "queue_id": 0}] * 3)
    written(monkeypatch, follow, "consume_queue_entries", loses_its_first_row)
    short = store_life.job("dispatch", START_MS, exit_status=1)
    assert "Commit 0 of consume_queue holds 2 rows; expected 3" in short.stderr
    assert store_life.job("dispatch", START_MS, "--rebuild").result["queue_entries"] == 3
