"""Vacuum deletes only files that no version of the last seven days needs."""

import os
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.maintenance.maintain import compact_and_vacuum
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import (
    MIN_COMMITS_PER_CHECKPOINT,
    VACUUM_RETENTION_HOURS,
    checkpoint,
    compact_table,
    vacuum,
)
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import progress_write
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, PROGRESS
from tests.conftest import JobRun
from tests.maintenance.recovery.test_backup import copy
from tests.newest_of_log import newest_of_log
from tests.storage.dispatch.log_rows import append

DAY = 86_400


def aged(store: StoreTables, days: float, *files: Path) -> None:
    then = time.time() - days * DAY
    for file in files:
        os.utime(file, (then, then))


def remove_days_ago(log: Path, days: float, name: str) -> None:
    """Backdate the removal of a data file."""
    for commit_file in log.glob("*.json"):
        lines = commit_file.read_text().splitlines(keepends=True)
        deleted = f'"deletionTimestamp":{int((time.time() - days * DAY) * 1_000)}'
        earlier = [
            re.sub(r'"deletionTimestamp":\d+', deleted, line) if name in line else line for line in lines
        ]
        if earlier != lines:
            commit_file.write_text("".join(earlier))
            (log / f".{commit_file.name}.crc").unlink()


@pytest.fixture
def old(store: StoreTables, tmp_path: Path) -> StoreTables:
    """A ten-day-old store with three versions of `progress`, whose first two files were removed nine and five days ago."""
    append(store, {})
    for append_seq in range(3):
        commit(store, lambda at, seq=append_seq: Plan((progress_write(at, {"deliver": seq}),)))
    copy(store, tmp_path / "old")  # only the newest files
    directory = tmp_path / "old" / "progress"
    for file in Path(store.path(PROGRESS)).glob("*.parquet"):
        (directory / file.name).write_bytes(file.read_bytes())
    removed = [
        re.search(r'"remove":\{"path":"([^"]+)"', commit_file.read_text())
        for commit_file in sorted((directory / "_delta_log").glob("*.json"))
    ]
    first, second = (found.group(1) for found in removed if found is not None)
    remove_days_ago(directory / "_delta_log", 9, first)
    remove_days_ago(directory / "_delta_log", 5, second)
    (directory / "left-by-a-killed-run.parquet").write_bytes(b"x" * 1000)
    (directory / "being-written.parquet").write_bytes(b"x" * 1000)
    aged(store, 10, *directory.rglob("*"))
    aged(store, 6, directory / "being-written.parquet")
    return StoreTables(store.spark, str(tmp_path / "old"))


@pytest.mark.nightly
def test_maintain_vacuums_unused_files(old: StoreTables, commitlake: Callable[..., JobRun]) -> None:
    directory = Path(old.path(PROGRESS))
    before = set(directory.glob("*.parquet"))
    maintain = ("maintain", "--store", old.uri)
    would = commitlake(*maintain, "--dry-run").result["bytes_freed"]
    assert set(directory.glob("*.parquet")) == before
    freed = commitlake(*maintain)
    assert (freed.exit_status, freed.result["bytes_freed"]) == (0, would), freed.stderr
    assert directory / "left-by-a-killed-run.parquet" in before - set(directory.glob("*.parquet"))
    assert [row.append_seq for row in old.progress.collect()] == [2]


@pytest.mark.slow
def test_vacuum_deletes_only_unused_files(old: StoreTables) -> None:
    directory = Path(old.path(PROGRESS))
    before = {file.name: file.stat().st_size for file in directory.glob("*.parquet")}
    assert len(before) == 5
    now_ms = int(time.time() * 1_000)
    would = vacuum(old, PROGRESS, dry_run=True, now_ms=now_ms)
    assert {file.name for file in directory.glob("*.parquet")} == set(before)
    freed = vacuum(old, PROGRESS, dry_run=False, now_ms=now_ms)
    after = {file.name for file in directory.glob("*.parquet")}
    gone = set(before) - after
    assert len(gone) == 2
    assert "left-by-a-killed-run.parquet" in gone
    assert "being-written.parquet" in after
    assert would == sum(before[name] for name in gone)
    assert freed == would
    assert [row.append_seq for row in old.progress.collect()] == [2]


def test_vacuum_skips_a_table_younger_than_a_week(old: StoreTables) -> None:
    written_ms = int(time.time() * 1_000) - 10 * DAY * 1_000
    assert (
        vacuum(old, PROGRESS, dry_run=True, now_ms=written_ms + (VACUUM_RETENTION_HOURS - 1) * 3_600_000) == 0
    )


@pytest.mark.slow
def test_vacuum_skips_a_table_that_has_only_current_files(store: StoreTables) -> None:
    append(store, {})
    log, later_ms = store.delta(COMMITLOG), int((time.time() + 10 * DAY) * 1_000)
    version = log.update().version
    with patch.object(compact_and_vacuum, "cloned", side_effect=AssertionError("VACUUM has run")):
        assert vacuum(store, COMMITLOG, dry_run=False, now_ms=later_ms) == 0
    (leftover := Path(log.path, "left-by-a-killed-run.parquet")).write_bytes(b"x")
    aged(store, 10, leftover)
    with patch.object(compact_and_vacuum, "under_lock", side_effect=AssertionError("writers must wait")):
        assert vacuum(store, COMMITLOG, dry_run=False, now_ms=later_ms) == 1
    assert log.update().version == version, "a commit would need the lock"


@pytest.mark.slow
def test_checkpoint_is_written_after_many_commits(store: StoreTables) -> None:
    table = store.delta(PROGRESS)
    while table.update().version < MIN_COMMITS_PER_CHECKPOINT:
        assert not checkpoint(store, PROGRESS)
        commit(store, lambda at: Plan((progress_write(at, {"deliver": at.version(PROGRESS)}),)))
    assert checkpoint(store, PROGRESS)
    newest = table.update()
    assert newest.checkpoint()[0] == newest.version == MIN_COMMITS_PER_CHECKPOINT
    assert not checkpoint(store, PROGRESS)
    # A session that opens the table reads the checkpoint, and commits follow it.
    forget_logs(store.spark)
    again = StoreTables(store.spark, store.uri)
    assert [row.append_seq for row in again.progress.collect()] == [MIN_COMMITS_PER_CHECKPOINT - 1]
    commit(again, lambda at: Plan((progress_write(at, {"deliver": 77}),)))
    assert [row.append_seq for row in again.progress.collect()] == [77]


def test_inconsistent_log_gets_no_checkpoint(store: StoreTables) -> None:
    """Delta needs an active session to report the error, and a thread that has run no query has none."""
    table = store.delta(PROGRESS)
    while table.update().version < MIN_COMMITS_PER_CHECKPOINT:
        commit(store, lambda at: Plan((progress_write(at, {"deliver": at.version(PROGRESS)}),)))
    log = Path(store.path(PROGRESS), "_delta_log")
    newest = max(log.glob("*.json"))
    lines = newest.read_text().splitlines(keepends=True)
    newest.write_text("".join(line for line in lines if '"add"' not in line))
    newest.with_name(f".{newest.name}.crc").unlink()

    def first_of_a_thread() -> bool:
        table.java.org.apache.spark.sql.classic.SparkSession.clearActiveSession()
        return checkpoint(store, PROGRESS)

    with ThreadPoolExecutor(1) as pool, pytest.raises(Exception, match="failed integrity checks"):
        pool.submit(first_of_a_thread).result()
    assert not list(log.glob("*.checkpoint*"))


def test_small_table_compaction_matches_delta(store: StoreTables, tmp_path: Path) -> None:
    """Delta is given the files of the version, and need not replay the log for them: its commit is the same."""
    for _ in range(3):
        append(store, {})
    plain = tmp_path / "plain"
    shutil.copytree(store.path(COMMITLOG), plain)
    store.spark.sql(f"OPTIMIZE delta.`{plain}`")
    before = store.commitlog.collect()
    assert compact_table(store, COMMITLOG) == 3
    assert compact_table(store, COMMITLOG) == 0
    assert sorted(store.commitlog.collect()) == sorted(before)
    for suffix in (".json", ".crc"):
        assert newest_of_log(Path(store.path(COMMITLOG)), suffix) == newest_of_log(plain, suffix)
    # After it, Delta replays the log: the files removed are there for a VACUUM.
    assert store.delta(COMMITLOG).newest().java.tombstones().count() == 3
