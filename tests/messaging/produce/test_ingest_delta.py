"""Incremental ingestion of a Delta table, written by delta-rs as an independent writer."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from commitlake.pipelines.messaging.produce.delta_source import SourceCommit, append_runs
from tests.harness import StoreHarness
from tests.messaging.produce.conftest import CrashAfter
from tests.messaging.produce.puts import put, put_error, put_without_journal


def append(table: Path, bodies: str, **options: Any) -> None:
    """Make one commit per character."""
    for body in bodies:
        write_deltalake(table, pa.table({"topic": ["T"], "body": [body]}), mode="append", **options)


def test_compaction_of_unread_files_ends_a_run() -> None:
    commits = [
        SourceCommit(1, added=("a",), adds_rows=True),
        SourceCommit(2, added=("older",), removed=frozenset({"old"})),
        SourceCommit(3, added=("b",), adds_rows=True),
        SourceCommit(4, added=("ab",), removed=frozenset({"a", "b"})),
        SourceCommit(5, added=("c",), adds_rows=True),
    ]
    assert [[commit.version for commit in run] for run in append_runs(commits)] == [[1, 3], [5]]


@pytest.mark.slow
def test_commits_are_put_once_and_in_order_despite_compaction(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"
    append(table, "012345")
    assert put(store, table) == (6, 0)
    append(table, "67")
    DeltaTable(table).optimize.compact()
    append(table, "8")
    assert put(store, table) == (3, 6)
    DeltaTable(table).optimize.compact()
    assert put(store, table) == (0, 9)
    assert store.bodies() == list("012345678")


@pytest.mark.slow
def test_deletes_are_rejected_unless_skipped(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    store, table = harness(), tmp_path / "table"
    append(table, "01234")
    DeltaTable(table).delete("body = '1'")
    assert put(store, table) == (4, 0)
    append(table, "5")
    DeltaTable(table).delete("body = '0'")
    assert put_error(store, table) == "DELTA_SOURCE_CHANGED"
    assert put(store, table, skip_change_commits=True) == (1, 4)
    assert put(store, table) == (0, 5)
    assert store.bodies() == list("02345")


@pytest.mark.slow
def test_log_cleanup_matters_only_for_unread_commits(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"

    def clean_log() -> None:
        DeltaTable(table).create_checkpoint()
        for commit in sorted(table.glob("_delta_log/*.json"))[:-1]:
            commit.unlink()

    append(table, "012")
    clean_log()
    put(store, table)
    append(table, "3")
    clean_log()
    assert put(store, table) == (1, 3)
    append(table, "45")
    clean_log()
    assert put_error(store, table) == "DELTA_HISTORY_MISSING"
    assert put(store, table, starting_version=5) == (1, 4)
    assert store.bodies() == list("01235")


@pytest.mark.slow
def test_replaced_table_needs_a_starting_version(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"
    append(table, "a")
    put(store, table)
    shutil.rmtree(table)
    append(table, "bc")
    assert put_error(store, table) == "DELTA_SOURCE_REPLACED"
    assert [put(store, table, starting_version=0) for _ in range(2)] == [(2, 0), (0, 2)]


@pytest.mark.slow
def test_interrupted_put_of_a_partitioned_table_resumes(
    harness: Callable[..., StoreHarness], tmp_path: Path, crash_after: CrashAfter
) -> None:
    store, table = harness(), tmp_path / "my table"
    append(table, "z:%", partition_by=["body"])
    with crash_after(1):
        put(store, table)
    append(table, "a", partition_by=["body"])
    assert put(store, table) == (3, 1)
    assert store.bodies() == list("z:%a")


@pytest.mark.slow
def test_version_put_before_the_journal_is_not_repeated(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"
    append(table, "01")
    put_without_journal(store, table)
    append(table, "2")
    DeltaTable(table).optimize.compact()
    assert put(store, table) == (1, 2)
    assert sorted(store.bodies()) == list("012")


@pytest.mark.slow
def test_ingested_data_files_are_not_read_again(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    store, table = harness(), tmp_path / "my table"

    def commit(body: str, flag: int | None, tags: str) -> None:
        rows = {"topic": ["T"], "flag": pa.array([flag], pa.int32()), "tags": [tags], "body": [body]}
        write_deltalake(table, pa.table(rows), mode="append", partition_by=["flag", "tags"])

    commit("a", 1, "old")
    (old_file,) = table.rglob("part-*.parquet")
    old_file.write_bytes(b"unreadable")
    commit("b", 2, "né 5%")
    commit("c", None, "007")
    assert put(store, table, starting_version=1) == (2, 0)
    messages = store.store.messages.orderBy("physical_offset").select("body_text", "flag", "tags")
    assert messages.collect() == [("b", 2, "né 5%"), ("c", 0, "007")]


@pytest.mark.slow
def test_new_commits_of_a_table_with_column_mapping_are_put(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"
    for body in "ab":
        writer = store.store.spark.sql(f"SELECT 'T' AS topic, '{body}' AS body").write.format("delta")
        writer.option("delta.columnMapping.mode", "name").mode("append").save(str(table))
    assert put(store, table, starting_version=1) == (1, 0)
    assert store.bodies() == ["b"]
