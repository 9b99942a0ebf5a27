"""`maintain --purge` frees disk space at once."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from commitlake.pipelines.maintenance.erase import optimize_output
from commitlake.pipelines.maintenance.maintain import compact_log, purge
from commitlake.pipelines.storage.store import table_commit
from tests.harness import START_MS
from tests.lake.scenario import Scenario
from tests.maintenance.retention.test_expire import FOUR, maintain, messages, old_store
from tests.maintenance.validate.damages import truncate_file
from tests.stored import log_records

pytestmark = pytest.mark.slow


def log_files(store):
    return list(Path(store.store.uri).glob("commitlog/segment=*/*.parquet"))


def stored_bytes(store):
    files = Path(store.store.uri).rglob("*.parquet")
    return {file: file.stat().st_size for file in files if "_delta_log" not in file.parts}


def test_purge_frees_expired_segments_on_a_full_disk(harness, monkeypatch):
    one = old_store(harness, {"topic": "T", "body": "pending", "delay_ms": 10**10}, *messages(30))
    root, commit_after = Path(one.store.uri), table_commit.commit_after
    abandoned = root / "commitlog" / "segment=0" / "part-abandoned.parquet"
    abandoned.write_bytes(b"PAR1")
    planned = maintain(one, FOUR, "--purge", "--dry-run")
    before = stored_bytes(one)
    assert abandoned in before
    checksums = list(root.glob("*/_delta_log/.*.crc"))

    def commit_if_there_is_room(*arguments):
        if all(each.exists() for each in checksums):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return commit_after(*arguments)

    monkeypatch.setattr(table_commit, "commit_after", commit_if_there_is_room)
    assert one.job("maintain", FOUR, exit_status=1).result["error_code"] == "DISK_FULL"
    full = shutil.disk_usage(root)._replace(free=0)
    monkeypatch.setattr(purge.shutil, "disk_usage", lambda _: full)
    done = maintain(one, FOUR, "--purge")
    assert (done["segments_expired"], done["rolled"]) == (planned["segments_expired"], 1)
    gone = before.keys() - stored_bytes(one).keys()
    assert done["bytes_freed"] >= sum(before[file] for file in gone) >= planned["bytes_freed"] > 0
    segments = {f"segment={row.segment}" for row in log_records(one.store)}
    assert "segment=0" not in segments
    assert {file.parent.name for file in log_files(one)} == segments
    assert "pending" in one.bodies()
    assert one.job("validate", FOUR, "--full").result["broken"] == 0


def test_writer_whose_files_are_purged_loses_nothing(harness, monkeypatch):
    one, lock = harness(), compact_log.under_lock
    for body in "ab":
        one.put(START_MS, {"topic": "T", "body": body})

    def after_a_purge(*arguments):
        monkeypatch.undo()
        assert len(log_files(one)) == 3
        monkeypatch.setattr(optimize_output, "MAX_RUN_MS", 0)  # until then, it may be an OPTIMIZE's
        maintain(one, START_MS, "--purge")
        assert len(log_files(one)) == 2
        return lock(*arguments)

    monkeypatch.setattr(compact_log, "under_lock", after_a_purge)
    maintain(one, START_MS)
    assert (compact_log.under_lock, one.bodies()) == (lock, ["a", "b"])


def test_replaced_files_of_a_damaged_table_stay(harness):
    one = harness()
    for body in "ab":
        one.put(START_MS, {"topic": "T", "body": body})
    originals = log_files(one)
    maintain(one, START_MS)
    (compacted,) = set(log_files(one)) - set(originals)
    truncate_file(compacted)
    assert "commitlog is damaged and was not purged" in one.run("maintain", START_MS, "--purge").stderr
    assert all(file.exists() for file in originals)


@pytest.mark.parametrize("options", [(), ("--upsert-key", "id")], ids=["append", "upsert"])
def test_replaced_files_of_a_target_are_purged(harness, options):
    orders = Scenario(harness(), "id INT, amount INT")
    for amount in (1, 2):
        orders.put({"id": 1, "amount": amount})
        orders.materialize(*options)
    if not options:
        maintain(orders.harness, START_MS)
    rows, before = orders.values("amount"), orders.data_files()
    maintain(orders.harness, START_MS, "--purge")
    assert len(before) > len(orders.data_files()) == 1
    orders.put({"id": 2, "amount": 3})
    orders.materialize(*options)
    assert orders.values("amount") == [*rows, 3]
