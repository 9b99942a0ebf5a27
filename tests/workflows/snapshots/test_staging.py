"""Loads of one table that overlap, or that follow a killed one."""

import os
import shutil
import time
from pathlib import Path

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.uris import local_path
from commitlake.pipelines.workflows.snapshots.staging import ABANDONED_SECONDS, staging
from tests.databases.servers import wait_until

ORDERS, ITEMS = ("shop", "orders"), ("shop", "items")


def test_first_load_to_finish_ends_the_others_of_its_table(store):
    run = Run("sync", store.uri)
    with (
        staging(run, "feed", ORDERS) as first,
        staging(run, "feed", ORDERS) as second,
        staging(run, "feed", ITEMS) as other_table,
        staging(run, "another", ORDERS) as other_feed,
    ):
        first.delete_others()
        for each in (first, other_table, other_feed):
            each.expect_intact()
        with pytest.raises(StoreError) as raised:
            second.expect_intact()
    assert raised.value.code == "COMMIT_CONFLICT"
    assert not list(Path(local_path(store.uri)).glob("_staging/*"))


def test_new_load_deletes_only_abandoned_ones(store, monkeypatch):
    monkeypatch.setattr("commitlake.pipelines.workflows.snapshots.staging.HEARTBEAT_SECONDS", 0.01)
    run, long_ago = Run("sync", store.uri), time.time() - ABANDONED_SECONDS - 1
    with staging(run, "feed", ORDERS) as slow:
        own = Path(local_path(slow.directory))
        killed = shutil.copytree(own, f"{own}-killed")
        for each in (own, killed):
            os.utime(f"{each}/heartbeat", (long_ago, long_ago))
        assert wait_until(lambda: (own / "heartbeat").stat().st_mtime > long_ago + 1)
        with staging(run, "feed", ITEMS):
            slow.expect_intact()
        assert list(own.parent.iterdir()) == [own]
