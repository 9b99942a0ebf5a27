"""`validate` reports missing and damaged files, repairs what it can derive, and discards as little as possible."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table
from commitlake.pipelines.maintenance.recovery.damaged import damaged_tables
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.conftest import write_jsonl
from tests.maintenance.validate.damaged_store import (
    SEGMENT_BYTES,
    complaints,
    cut_damaged,
    findings,
    job,
    validate,
)
from tests.maintenance.validate.damages import (
    Damage,
    and_checksums_without_files,
    commits,
    empty_commit,
    lose_checkpoint,
    lose_commit,
    lose_data,
    lose_table,
    truncate_checkpoint,
    truncate_commit,
    truncate_data,
)
from tests.storage.store.earlier_versions import forget_tables
from tests.stored import log_records, table_rows


def without_checkpoint(damage: Damage) -> Damage:
    """Damage of commits that no checkpoint has."""

    def both(store: Path) -> None:
        log = store / "commitlog" / "_delta_log"
        for file in (*log.glob("*.checkpoint.parquet"), log / "_last_checkpoint"):
            file.unlink()
        damage(store)

    return both


def mostly_nightly(cases: dict[str, tuple[Damage, str]]) -> list[Any]:
    """Parametrize a test: the first case is a default test, the second is slow and the others are nightly."""
    marks = [(), (pytest.mark.slow,), *[(pytest.mark.nightly,)] * (len(cases) - 2)]
    return [
        pytest.param(*case, id=name, marks=marks)
        for (name, case), marks in zip(cases.items(), marks, strict=True)
    ]


LOST_COMMITS = {
    "the last commit is truncated": (truncate_commit("commitlog", -1), "0004.json is truncated"),
    "a commit of a long log is truncated": (
        and_checksums_without_files(truncate_commit("commitlog", -1)),
        "0004.json is truncated",
    ),
    "the last commit is empty": (empty_commit("commitlog", -1), "0004.json is truncated"),
    "the last commit is missing": (lose_commit("commitlog", -1), "0004.json is missing"),
    "an earlier commit is missing": (lose_commit("commitlog", 2), "0002.json is missing"),
    "an earlier commit is truncated": (truncate_commit("commitlog", 2), "0002.json is truncated"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("damage", "said"), mostly_nightly(LOST_COMMITS))
def test_lost_log_commit_is_rewritten(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path], damage: Damage, said: str
) -> None:
    store = damaged(without_checkpoint(damage))
    (told,) = complaints(store)
    assert told.startswith("commitlog: _delta_log/")
    assert said in told
    assert "--repair reconstructs" in told
    assert validate(store, "--suite", "caches", "--repair") == {}
    before, after = StoreTables(spark, str(whole)), StoreTables(spark, str(store))
    rows = log_records(after)
    assert (len(rows), rows) == (32, log_records(before))
    assert read_log_offsets(after.snapshot()) == read_log_offsets(before.snapshot())
    assert job(store, "dispatch").result["queue_entries"] == 0  # the commit is proven to be the one it was


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [lose_checkpoint("commitlog"), pytest.param(truncate_checkpoint("commitlog"), marks=pytest.mark.nightly)],
    ids=["lost", "cut"],
)
def test_lost_checkpoint_is_bypassed(
    spark: SparkSession, damaged: Callable[..., Path], damage: Damage
) -> None:
    store = damaged(damage)
    (told,) = complaints(store)
    assert "0004.checkpoint.parquet is" in told
    assert validate(store, "--suite", "caches", "--repair") == {}
    assert StoreTables(spark, str(store)).commitlog.count() == 32


@pytest.mark.slow
def test_lost_compaction_commit_loses_no_rows(
    spark: SparkSession, damaged: Callable[..., Path], tmp_path: Path
) -> None:
    def pack_and_lose(store: Path) -> None:
        assert compact_table(StoreTables(spark, str(store)), COMMITLOG)
        forget_logs(spark)
        lose_commit("commitlog", -1)(store)

    store = damaged(pack_and_lose)
    assert "0005.json is missing" in complaints(store)[0]
    assert validate(store, "--suite", "caches", "--repair") == {}
    more = write_jsonl(tmp_path / "more.jsonl", [{"topic": "orders", "queue_id": 0, "body": "more"}])
    assert job(store, "put_messages", "--input", more).result["appended"] == 1


DERIVED_DAMAGE = {
    "a queue's data": (lose_data("consume_queue", 0), "consume_queue: the file"),
    "progress": (lose_table("progress"), "progress: the table's directory is gone"),
    "the index's data": (truncate_data("message_index", 0), "bytes and must have"),
    "a queue's commit": (truncate_commit("consume_queue", -1), "consume_queue: _delta_log/"),
    "the queues": (lose_table("consume_queue"), "consume_queue: the table's directory is gone"),
    "data of progress": (lose_data("progress", -1), "progress: the file"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("damage", "said"), mostly_nightly(DERIVED_DAMAGE))
def test_derived_tables_are_rebuilt(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path], damage: Damage, said: str
) -> None:
    store = damaged(damage)
    told = complaints(store)
    assert any(said in each and "--repair" in each for each in told)
    assert validate(store, "--suite", "queues", "--suite", "index", "--repair") == {}
    queues, before = (table_rows(StoreTables(spark, str(each)), "consume_queue") for each in (store, whole))
    assert sorted(queues) == sorted(before)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [lose_data("commitlog", 2), pytest.param(truncate_data("commitlog", 2), marks=pytest.mark.nightly)],
    ids=["lost", "cut short"],
)
def test_jobs_name_the_unreadable_file_and_write_nothing(
    spark: SparkSession, damaged: Callable[..., Path], damage: Damage
) -> None:
    store = damaged(damage)
    before = {table: commits(store, table) for table in ("commitlog", "consume_queue", "consumer_offsets")}
    for name, arguments in (
        ("dispatch", ["--rebuild"]),
        ("sql", ["SELECT max(body) FROM commitlog"]),
        (
            "consume",
            ["--group", "g", "--topic", "orders", "--listener", "tests.maintenance.validate.damages:accept"],
        ),
    ):
        said = job(store, name, *arguments, exit_status=1).stderr
        assert "commitlog: the file segment=2500/part-" in said
        assert "8 rows from byte" in said
        assert "validate --store" in said
    assert {table: commits(store, table) for table in before} == before


@pytest.mark.slow
@pytest.mark.parametrize(
    "index", [2, pytest.param(-1, marks=pytest.mark.nightly)], ids=["in the middle", "at the end"]
)
def test_lost_file_is_removed_and_the_rest_is_readable(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path], index: int, tmp_path: Path
) -> None:
    log_offsets, rows = (
        read_log_offsets(StoreTables(spark, str(whole)).snapshot()),
        log_records(StoreTables(spark, str(whole))),
    )
    store = damaged(lose_data("commitlog", index))
    gone = [row for row in rows if row.append_seq == {2: 2, -1: 3}[index]]
    lost = sorted(row.physical_offset for row in gone)
    offsets = sorted(row.queue_offset for row in gone if row.queue_id == 0)

    (told,) = complaints(store)
    assert f"is missing: 8 rows from byte {lost[0]} to the record at byte {lost[-1]}" in told
    assert "--cut-damaged" in told
    assert complaints(store, "--repair") == [told]  # nothing can tell what was in it

    dry = validate(store, "--cut-damaged", "--dry-run", exit_status=3)
    said = dry["--cut-damaged would discard nothing"]
    assert said[0].startswith("commitlog: 8 messages are lost")
    assert f"queue orders:0: offsets {offsets[0]} to {offsets[-1]} will have no message" in said
    assert complaints(store) == [told]  # it was only a try

    with mock.patch(
        "commitlake.pipelines.maintenance.recovery.discard._remove_files", side_effect=KeyboardInterrupt
    ):
        job(
            store, "validate", "--cut-damaged", exit_status=1
        )  # all is recorded, and the file is still in the log
    told = validate(store, "--full", "--cut-damaged")
    assert [*told] == ["no part of the log is lost"]
    assert f"bytes {lost[0]} to " in told["no part of the log is lost"][0]
    after = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    assert (after.next_offset, after.next_queue_offsets) == (
        log_offsets.next_offset,
        log_offsets.next_queue_offsets,
    )
    assert after.append_seq > log_offsets.append_seq

    # What is left is read; a gap has its reason.
    pulled = job(
        store, "query", "pull", "--topic", "orders", "--queue-id", 0, "--offset", 0, "--output", "json"
    )
    assert [json.loads(line)["queue_offset"] for line in pulled.lines] == [
        offset for offset in range(16) if offset not in offsets
    ]
    gap = job(
        store, "query", "pull", "--topic", "orders", "--queue-id", 0, "--offset", offsets[0], "--max", 2
    ).result
    assert gap["pull_status"] == "OFFSET_FOUND_NULL"
    assert gap["next_offset"] == offsets[-1] + 1
    assert f"offsets {offsets[0]} to {offsets[-1]} of orders:0 are lost" in gap["remark"]
    group = job(
        store,
        "consume",
        "--group",
        "g",
        "--topic",
        "orders",
        "--listener",
        "tests.maintenance.validate.damages:accept",
    )
    assert group.result["consumed"] == 32 - 8 - 6  # it had read three of each queue
    assert "of orders:0 are lost" in group.stderr

    source = write_jsonl(tmp_path / "more.jsonl", [{"topic": "orders", "queue_id": 0, "body": "more"}])
    put = job(store, "put_messages", "--input", source).result
    assert put["first_offset"] == 2 * SEGMENT_BYTES  # it does not fit where the log ended
    assert job(store, "dispatch").result["queue_entries"] == 1
    checked = job(store, "validate", "--output", "json", "--repair", "--full")
    assert ([*findings(checked)], checked.result["repaired"]) == (["no part of the log is lost"], 0)
    assert read_log_offsets(StoreTables(spark, str(store)).snapshot()).next_of("orders", 0) == 17


@pytest.mark.nightly
def test_lost_undispatched_append_keeps_its_offsets_unused(
    spark: SparkSession, whole: Path, damaged: Callable[..., Path], tmp_path: Path
) -> None:
    """Its plan and file statistics are enough to avoid reusing an offset."""

    def undispatched(store: Path) -> None:
        rows = [
            {"topic": "orders", "queue_id": 1, "body": "x"},
            {"topic": "orders", "queue_id": 1, "body": "y"},
        ]
        job(store, "put_messages", "--input", write_jsonl(tmp_path / "rows.jsonl", rows))
        forget_logs(spark)
        lose_data("commitlog", -1)(store)

    store = damaged(undispatched)
    expected = read_log_offsets(StoreTables(spark, str(whole)).snapshot())
    validate(store, "--cut-damaged")
    log_offsets = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    assert log_offsets.next_offset > expected.next_offset
    assert log_offsets.next_of("orders", 1) == expected.next_of("orders", 1) + 2
    assert log_offsets.next_of("orders", 0) == expected.next_of("orders", 0)


@pytest.mark.slow
def test_group_offsets_roll_back_to_the_previous_version(
    spark: SparkSession, damaged: Callable[..., Path]
) -> None:
    store = damaged(lose_data("consumer_offsets", -1))
    assert "consumer_offsets: the file" in complaints(store)[0]
    assert "--cut-damaged to revert" in complaints(store, "--repair")[0]
    validate(store, "--cut-damaged")
    offsets = (
        StoreTables(spark, str(store)).consumer_offsets.where("topic = 'orders' AND queue_id < 2").collect()
    )
    assert {row.queue_id: row.next_offset for row in offsets} == {0: 3, 1: 0}


@pytest.mark.slow
def test_lost_state_table_is_recreated_only_on_request(
    spark: SparkSession, damaged: Callable[..., Path]
) -> None:
    store = damaged(lose_table("consumer_offsets"))
    (told,) = complaints(store, "--repair")
    assert told == (
        "consumer_offsets: the table's directory is gone; restore it from a backup, or use --cut-damaged to "
        "recreate it empty"
    )
    for name, *arguments in (
        ("create_store", "--set", f"mappedFileSizeCommitLog={SEGMENT_BYTES}"),
        ("reset_offsets", "--group", "g", "--topic", "orders", "--to-offset", 0),
    ):
        said = job(store, name, *arguments, exit_status=1).stderr
        assert "consumer_offsets" in said
        assert "commitlake validate --store" in said
    dry = validate(store, "--cut-damaged", "--dry-run", exit_status=3)
    (would,) = dry["--cut-damaged would discard nothing"]
    assert would.startswith("consumer_offsets: the table will be recreated empty")
    assert complaints(store) == [told]
    assert validate(store, "--cut-damaged") == {}
    assert StoreTables(spark, str(store)).consumer_offsets.isEmpty()


@pytest.mark.slow
def test_tables_of_a_newer_version_are_created(spark: SparkSession, damaged: Callable[..., Path]) -> None:
    store = damaged(lambda store: forget_tables(StoreTables(spark, str(store)), 2))
    assert damaged_tables(StoreTables(spark, str(store))) == []
    assert validate(store, "--suite", "caches") == {}
    assert StoreTables(spark, str(store)).holes.isEmpty()
    forget_logs(spark)
    lose_table("holes")(store)  # from here on it is one that the store has had
    assert [each.name for each in damaged_tables(StoreTables(spark, str(store)))] == ["holes"]


@pytest.mark.slow
def test_lost_holes_table_is_not_recreated_and_offsets_are_not_reused(
    spark: SparkSession, damaged: Callable[..., Path]
) -> None:
    store = damaged(lose_data("commitlog", -1))
    cut_damaged(store)
    log_offsets = read_log_offsets(StoreTables(spark, str(store)).snapshot())
    forget_logs(spark)
    lose_table("holes")(store)
    (told,) = complaints(store, "--full", "--repair")
    assert told.startswith("holes: the table's directory is gone; restore it from a backup")
    assert not (store / "holes").exists()
    assert read_log_offsets(StoreTables(spark, str(store)).snapshot()) == log_offsets


@pytest.mark.slow
def test_settings_without_an_earlier_version_give_a_clear_error(damaged: Callable[..., Path]) -> None:
    store = damaged(lose_data("store_settings", -1))
    said = job(store, "validate", "--cut-damaged", exit_status=1).stderr
    assert "store_settings" in said
    assert "backup" in said


@pytest.mark.nightly
def test_lost_job_runs_file_drops_only_its_run(spark: SparkSession, damaged: Callable[..., Path]) -> None:
    store = damaged(lose_data("job_runs", 0))
    runs = len(list((store / "job_runs").glob("*.parquet")))
    validate(store, "--cut-damaged")
    assert StoreTables(spark, str(store)).job_runs.count() >= runs


@pytest.mark.slow
def test_dry_run_without_damage_writes_nothing(whole: Path) -> None:
    before = sorted(str(file) for file in whole.rglob("*"))
    result = job(whole, "validate", "--cut-damaged", "--dry-run").result
    assert (result["checked"], result["damaged_files"]) == (0, 0)
    assert sorted(str(file) for file in whole.rglob("*")) == before


@pytest.mark.slow
def test_intact_store_has_no_damage(spark: SparkSession, whole: Path) -> None:
    assert damaged_tables(StoreTables(spark, str(whole))) == []
