"""The temporary files of killed jobs are deleted once they are abandoned, and never reach another store."""

import os
import time
from pathlib import Path

import pytest

from commitlake.pipelines.maintenance.erase.purge import delete_staged
from commitlake.pipelines.storage.log.staging_area import ABANDONED_MS, batch_folder, delete_abandoned
from commitlake.pipelines.times import system_time_ms
from tests.harness import START_MS


def stage(store, name, age_ms=ABANDONED_MS):
    """Create a file of five bytes in the staging area, or an empty directory if the name ends with a slash."""
    path = Path(store.uri, "_staging", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    if name.endswith("/"):
        path.mkdir()
    else:
        path.write_text("rows!")
    os.utime(path, (time.time() - age_ms / 1000,) * 2)


def folders(store):
    return {path.name for path in Path(store.uri).glob("_staging/*")}


def test_only_abandoned_folders_are_deleted(store):
    for name in (
        "copies-1/a/part-0",
        "stdin/0/stdin",
        f"{batch_folder('never recorded')}/a/part-0",
        "empty/",
    ):
        stage(store, name)
    for name in ("backup/switch.json", "snapshot-1/claim"):
        stage(store, name)
    for name in ("snapshot-1/heartbeat", "copies-2/a/part-0", "starting/"):
        stage(store, name, ABANDONED_MS - 60_000)
    assert (delete_abandoned(store, dry_run=True), len(folders(store))) == (15, 8)
    assert delete_abandoned(store, dry_run=False) == 15
    assert folders(store) == {"backup", "snapshot-1", "copies-2", "starting"}


def test_erasure_waits_for_copies_that_were_staged_after_its_request(store):
    for name in ("copies-running/part-0", "later-put/part-0"):
        stage(store, name, 0)
    stage(store, "copies-killed/part-0")
    (obstacle,) = delete_staged(store, system_time_ms() - 2 * ABANDONED_MS)
    assert "copies-running" in obstacle
    assert folders(store) == {"copies-running", "later-put"}


@pytest.mark.slow
def test_staged_copies_reach_no_backup_or_slave_and_maintain_deletes_them(harness, tmp_path):
    one = harness()
    one.append({})
    stage(one.store, "copies-1/part-0.parquet")
    one.job("backup", START_MS, "--to", tmp_path / "backup")
    slave = one.commitlake("replicate", "--store", tmp_path / "slave", "--master", one.store.uri)
    assert slave.exit_status == 0
    assert list(tmp_path.rglob("copies-*")) == [Path(one.store.uri, "_staging", "copies-1")]
    for options in ((), ("--purge",)):
        stage(one.store, "copies-1/part-0.parquet")
        assert one.job("maintain", START_MS, *options).result["bytes_freed"] >= 5
        assert folders(one.store) == set()
