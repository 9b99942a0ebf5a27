"""Maintenance thins out old checkpoints, and keeps every version readable."""

from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.maintenance.maintain.old_checkpoints import old_checksums, redundant_checkpoints
from commitlake.pipelines.maintenance.maintain.upkeep import checkpoint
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
    assert checksums[:2] == [350, 351]
    as_of_ms = store.delta(PROGRESS).modified_ms(checkpoint_file(300)) - 1
    past = TableLog(store.spark, path, as_of_ms).newest()
    assert (past.version, past.checkpoint()[0], past.read(store.spark).count()) == (299, 0, 0)
