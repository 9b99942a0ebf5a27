"""Jobs that copy or rewrite the log keep the time at which a message first fell due."""

import shutil

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.maintain.compact_log import compact_log
from commitlake.pipelines.maintenance.recovery.truncation import commit_log_deletion
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.paths import DATA

pytestmark = pytest.mark.slow


def send_back(store, now_ms, offset):
    store.job("send_back", now_ms, "--group", "g", "--input", store.input({"physical_offset": offset}))


def test_rolling_compaction_and_erasure_keep_it(harness):
    one, later_ms = harness(mappedFileSizeCommitLog="3000"), START_MS + HOUR_MS
    one.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "b" * 1_000})
    send_back(one, START_MS + 1, 0)
    one.put(later_ms + 1, {"topic": "T", "body": "b" * 700, "keys": "ann"})
    one.job("dispatch", later_ms + 1)
    assert apply_retention(one.store.uri, later_ms + 1, 1).rolled == 1
    run = Run("maintain", one.store.uri, later_ms + 1, quiet=True)
    with run.at_end:
        assert compact_log(run) == 2
    one.job("erase", later_ms + 1, "--reason", "request", "--where", "array_contains(keys, 'ann')")
    rows = [(row.purpose, row.first_due_ms, row.body[0]) for row in one.rows()]
    assert rows == [(None, None, 0), ("roll", START_MS, ord("b"))]


def test_released_log_is_truncated_within_a_file(spark, tmp_path):
    shutil.unpack_archive(DATA / "released" / "store-d1cda8d.tar.gz", tmp_path)
    store = StoreTables(spark, str(tmp_path / "store"))
    files = store.snapshot().all_files(COMMITLOG)
    end = max(each.stats["maxValues"]["physical_offset"] for each in files if each.stats["numRecords"] > 1)
    kept = sorted(store.commitlog.where(f"physical_offset < {end}").select(*COMMITLOG.names).collect())

    commit_log_deletion(store, lambda at: Plan((at.replace(COMMITLOG, [], between("physical_offset", end)),)))
    assert sorted(store.commitlog.collect()) == kept


def test_released_slave_gains_it_from_its_master(spark, commitlake, tmp_path):
    shutil.unpack_archive(DATA / "released" / "store-d1cda8d.tar.gz", tmp_path)
    shutil.copytree(tmp_path / "store", tmp_path / "copy")
    master, old, new = (
        StoreHarness(commitlake, StoreTables(spark, str(tmp_path / name)), tmp_path)
        for name in ("store", "copy", "new")
    )
    before = master.rows()
    now_ms, failed = before[-1].store_timestamp + 1, next(row for row in before if row.topic == "invoices")
    new.job("replicate", now_ms, "--master", master.store.uri)
    assert [row.first_due_ms for row in new.rows()] == [None] * len(before)

    send_back(master, now_ms, failed.physical_offset)
    old.job("replicate", now_ms, "--master", master.store.uri)
    assert [row.first_due_ms for row in old.rows()] == [*[None] * len(before), failed.store_timestamp]
