"""Repairs of `queue_bounds` never reuse an offset."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.storage.log import append
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import write_jsonl
from tests.harness import START_MS, apply_retention
from tests.maintenance.validate.damaged_store import complaints, cut_damaged, job, validate
from tests.maintenance.validate.damages import (
    lose_data,
    lose_table,
)
from tests.stored import log_records


@pytest.mark.slow
def test_bounds_roll_back_without_moving_the_log_end(
    spark: SparkSession, damaged: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)  # each append brings them up to the log's end

    def lose_the_last(store: Path) -> None:
        for body in "xy":
            rows = [{"topic": "orders", "queue_id": 1, "body": body}]
            job(store, "put_messages", "--input", write_jsonl(tmp_path / f"{body}.jsonl", rows))
        offsets_read.append(read_log_offsets(StoreTables(spark, str(store)).snapshot()))
        forget_logs(spark)
        lose_data("queue_bounds", -1)(store)

    offsets_read: list[LogOffsets] = []
    store = damaged(lose_the_last)
    assert "queue_bounds: the file" in complaints(store)[0]
    assert validate(store, "--suite", "caches", "--repair") == {}
    found = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    assert (found.next_offset, found.next_queue_offsets) == (
        offsets_read[0].next_offset,
        offsets_read[0].next_queue_offsets,
    )
    assert found.bounds_append_seq < offsets_read[0].bounds_append_seq


@pytest.mark.slow
def test_bounds_never_roll_back_past_removed_messages(
    spark: SparkSession, damaged: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(store: Path, queue_id: int) -> None:
        rows = [{"topic": "orders", "queue_id": queue_id, "body": "x"}]
        job(store, "put_messages", "--input", write_jsonl(tmp_path / f"{queue_id}.jsonl", rows))

    def lose_the_last_append(store: Path) -> None:
        with monkeypatch.context() as patched:
            patched.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)
            put(store, 0)
        put(store, 1)
        put(store, 2)  # a queue of its own
        job(store, "dispatch")
        forget_logs(spark)
        lose_data("commitlog", -1)(store)

    store = damaged(lose_the_last_append)
    cut_damaged(store)
    log_offsets = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    assert log_offsets.next_of("orders", 2) == 1
    forget_logs(spark)
    lose_data("queue_bounds", -1)(store)
    assert [*validate(store, "--suite", "caches", "--repair")] == ["no part of the log is lost"]
    found = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    assert (found.next_offset, found.next_queue_offsets) == (
        log_offsets.next_offset,
        log_offsets.next_queue_offsets,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "index", [0, pytest.param(-1, marks=pytest.mark.nightly)], ids=["the first append", "the last append"]
)
def test_lost_bounds_are_rebuilt_when_a_lost_log_file_is_removed(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path], index: int
) -> None:
    def lose_both(store: Path) -> None:
        lose_table("queue_bounds")(store)
        lose_data("commitlog", index)(store)

    store = damaged(lose_both)
    validate(store, "--repair", exit_status=3)
    assert not (store / "queue_bounds").exists()
    would = validate(store, "--cut-damaged", "--dry-run", exit_status=3)
    assert "8 messages are lost" in str(would["--cut-damaged would discard nothing"])
    assert [*validate(store, "--repair", "--cut-damaged", "--full")] == ["no part of the log is lost"]
    found, before = (read_log_offsets(StoreTables(spark, str(each)).snapshot()) for each in (store, whole))
    kept = ("min_offset", "next_offset", "min_queue_offsets", "next_queue_offsets", "last_store_timestamp")
    assert [getattr(found, name) for name in kept] == [getattr(before, name) for name in kept]


@pytest.mark.slow
def test_bounds_ahead_of_an_empty_log_are_repaired(
    spark: SparkSession,
    store_template: Callable[..., Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store, source = tmp_path / "store", tmp_path / "input.jsonl"
    shutil.copytree(store_template(), store)
    shutil.copytree(store / "commitlog", tmp_path / "before")
    write_jsonl(source, [{"topic": "orders", "queue_id": 0, "body": "x"}])
    monkeypatch.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)
    job(store, "put_messages", "--input", source)
    shutil.rmtree(store / "commitlog")
    shutil.copytree(tmp_path / "before", store / "commitlog")
    forget_logs(spark)
    assert "validate --store" in job(store, "put_messages", "--input", source, exit_status=1).stderr
    assert validate(store, "--suite", "caches", "--repair") == {}
    job(store, "put_messages", "--input", source)
    (row,) = log_records(StoreTables(spark, str(store)))
    assert (row.physical_offset, row.queue_offset) == (0, 1)  # offset 0 may have been read
    assert validate(store, "--full") == {}


@pytest.mark.slow
def test_bounds_never_roll_back_past_expired_messages(
    spark: SparkSession, damaged: Callable[..., Path]
) -> None:
    """Their queue offsets would otherwise be reused."""

    def expire_and_lose(store: Path) -> None:
        assert apply_retention(store, START_MS + 60_000, hours=0).segments
        forget_logs(spark)
        lose_data("queue_bounds", -1)(store)

    store = damaged(expire_and_lose)
    rejected = job(store, "validate", "--repair", exit_status=1)
    assert rejected.result["error_code"] == "BACKUP_REQUIRED"
    assert complaints(store)


@pytest.mark.slow
def test_lost_bounds_are_rebuilt_unless_messages_expired(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path]
) -> None:
    store = damaged(lose_table("queue_bounds"))
    assert "queue_bounds: the table's directory is gone" in complaints(store)[0]
    assert validate(store, "--suite", "caches", "--repair") == {}
    found, before = (read_log_offsets(StoreTables(spark, str(each)).snapshot()) for each in (store, whole))
    assert (found.next_offset, found.next_queue_offsets) == (before.next_offset, before.next_queue_offsets)
    assert apply_retention(store, START_MS + 60_000, hours=0).segments
    forget_logs(spark)
    lose_table("queue_bounds")(store)
    assert "have expired" in job(store, "validate", "--repair", exit_status=1).stderr
    assert not (store / "queue_bounds").exists()
