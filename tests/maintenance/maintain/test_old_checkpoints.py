"""Maintenance deletes old checkpoints, checksums and commits, and keeps time travel."""

import os
import time
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import (
    checkpoint,
    expire_history,
    thin_history,
)
from commitlake.pipelines.maintenance.maintain.old_checkpoints import old_checksums, redundant_checkpoints
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import progress_write
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import PROGRESS
from tests.old_logs import age_table

CHECKPOINTS = range(750, 3_501, 250)
NAMES = {*map(commit_file, range(750, 3_501)), *map(checkpoint_file, CHECKPOINTS), "_last_checkpoint"}


def test_oldest_recent_and_one_per_thousand_commits_are_kept():
    redundant = redundant_checkpoints(NAMES, 3_500)
    assert redundant == {1_250: 1_500, 1_500: 1_750, 1_750: 2_000, 2_250: 2_500}
    assert redundant_checkpoints(NAMES - set(map(checkpoint_file, redundant)), 3_500) == {}


def test_all_are_kept_if_a_commit_is_lost():
    assert redundant_checkpoints(NAMES - {commit_file(1_100)}, 3_500) == {}


def test_checksums_of_recent_and_of_lost_commits_are_kept():
    names = (NAMES | {f"{version:020d}.crc" for version in range(750, 3_501)}) - {commit_file(752)}
    assert [int(name[:20]) for name in old_checksums(names, 3_500)] == [750, *range(753, 2_500)]


@pytest.mark.slow
def test_checkpoints_of_the_last_day_and_time_travel_are_kept(store):
    path = store.path(PROGRESS)
    age_table(store.spark, path, 2_000, days=1.2)  # those up to version 300 are a day old
    checkpoint(store, PROGRESS)
    kept = sorted(int(file.name[:20]) for file in Path(path, "_delta_log").glob("0*.checkpoint.parquet"))
    assert kept[:3] == [0, 300, 350]
    checksums = sorted(int(file.name[:20]) for file in Path(path, "_delta_log").glob("0*.crc"))
    assert checksums[0] == store.delta(PROGRESS).newest().version - 1_000
    as_of_ms = store.delta(PROGRESS).modified_ms(checkpoint_file(300)) - 1
    past = TableLog(store.spark, path, as_of_ms).newest()
    assert (past.version, past.checkpoint()[0], past.read(store.spark).count()) == (299, 0, 0)


@pytest.mark.slow
def test_commits_expire_only_with_their_data_files(store):
    directory, log = Path(store.path(PROGRESS)), Path(store.path(PROGRESS), "_delta_log")

    def write(append_seq):
        commit(store, lambda at: Plan((progress_write(at, {"deliver": append_seq}),)))

    def oldest_after_expiry(properties=None):
        if properties:
            set_properties(store.spark, store.uri, str(directory), properties)
        expire_history(StoreTables(store.spark, store.uri), PROGRESS)
        return min(int(name.lstrip(".")[:20]) for name in os.listdir(log) if name.lstrip(".")[:20].isdigit())

    write(1)
    (replaced,) = directory.glob("*.parquet")
    age_table(store.spark, directory, 2_000, days=20)  # a hundred commits per day
    write(2)
    (current,) = {*directory.glob("*.parquet")} - {replaced}
    for checksum in directory.glob(".*.crc"):
        os.utime(checksum, (time.time() - 7_200,) * 2)
    assert oldest_after_expiry() == 0

    replaced_checksum = directory / f".{replaced.name}.crc"
    assert replaced_checksum.exists()
    replaced.unlink()
    assert oldest_after_expiry({"delta.logRetentionDuration": "interval 25 days"}) == 0
    longer = {"delta.logRetentionDuration": None, "delta.deletedFileRetentionDuration": "interval 330 hours"}
    assert oldest_after_expiry(longer) == 600
    assert (
        oldest_after_expiry({"delta.deletedFileRetentionDuration": None}) == 1_000
    )  # the last thousand stay

    thin_history(store, PROGRESS)
    newest = TableLog(store.spark, str(directory)).update()
    assert [each.name for each in directory.glob(".*.crc")] == [f".{current.name}.crc"]
    assert len(list(log.glob(".*.json.crc"))) == 1_001
    assert [row.append_seq for row in newest.read(store.spark).collect()] == [2]
    first_ms = (log / commit_file(1_000)).stat().st_mtime_ns // 1_000_000
    assert TableLog(store.spark, str(directory), first_ms + 1_000).newest().version == 1_049
    with pytest.raises(BadInput) as rejection:
        TableLog(store.spark, str(directory), first_ms - 1_000).newest()
    assert rejection.value.code == "AS_OF_TOO_EARLY"
