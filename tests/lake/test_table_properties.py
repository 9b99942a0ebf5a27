"""Delta's properties for retention and the change data feed, whether a user or the cleanup has set them."""

import os
import time
from pathlib import Path

import pytest

from commitlake.pipelines.lake.targets import cleanup, replaced, target
from commitlake.pipelines.lake.targets.change_data import changed_rows
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import vacuum
from commitlake.pipelines.maintenance.maintain.targets import _TARGET, TargetDirectory
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.table_commit import set_properties
from tests.lake.marking import expected_rows, marked_table, set_statuses
from tests.lake.scenario import DAY_MS, TOPIC, Scenario
from tests.lake.test_foreign_damage import rows
from tests.lake.test_large_tables import needed_files, no_budget, stored_files  # noqa: F401
from tests.lake.test_other_engines import alter
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow


def test_slow_refresh_survives_a_vacuum(harness, monkeypatch):
    orders = marked_table(harness())
    spark, under_lock, commits = orders.store.spark, target.under_lock, []
    lowered = {cleanup.TOMBSTONE_RETENTION: "interval 2 hours", "commitlake.replacedFileHours": "2"}
    set_properties(spark, orders.to, orders.to, lowered)

    def vacuum_first(*arguments):
        commits.append(arguments)
        if len(commits) == 1:
            for name in (stored := stored_files(orders.to)):
                os.utime(Path(orders.to, name), (time.time() - 3 * 3600,) * 2)
            vacuum(TargetDirectory(spark, orders.to), _TARGET, False, int(time.time() * 1000) + 8 * DAY_MS)
            assert stored_files(orders.to) == stored
            spark.sql(f"VACUUM {delta_table(orders.to)}")  # another tool follows the property
            assert stored_files(orders.to) != stored
        return under_lock(*arguments)

    monkeypatch.setattr(target, "under_lock", vacuum_first)
    set_statuses(orders, {2: "paid"})
    assert (len(commits), rows(orders)) == (2, expected_rows({2: "paid"}))


@pytest.mark.usefixtures("no_budget")
def test_users_retention_overrides_the_budget(harness, monkeypatch):
    orders = marked_table(harness(), deletion_vectors=False)
    alter(orders.store.spark, orders.to, f"SET TBLPROPERTIES ({cleanup.TOMBSTONE_RETENTION} = '30 days')")
    before = stored_files(orders.to)
    set_statuses(orders, {2: "paid"})
    now_ns = time.time_ns()

    def files_after(days):
        with monkeypatch.context() as patch:
            patch.setattr(cleanup, "system_time_ms", lambda: now_ns // 10**6 + days * DAY_MS)
            cleanup.delete_replaced_files(orders.context, is_eager=True)
        return stored_files(orders.to).keys()

    assert files_after(29) >= before.keys()
    assert files_after(31) == needed_files(orders.target)
    assert orders.target.version.table_property(cleanup.TOMBSTONE_RETENTION) == "30 days"


def last_changes(orders):
    reader = orders.store.spark.read.format("delta").option("readChangeFeed", True)
    changes = reader.option("startingVersion", orders.target.version.version).load(orders.to)
    return sorted(map(tuple, changes.select("id", "status", "_change_type").collect()))


@pytest.mark.parametrize("has_vectors", [False, True])
def test_change_data_feed_has_only_the_changed_rows(harness, monkeypatch, has_vectors):
    orders = marked_table(harness(), deletion_vectors=has_vectors)
    alter(orders.store.spark, orders.to, "SET TBLPROPERTIES (delta.enableChangeDataFeed = true)")
    set_statuses(orders, {2: "paid", 3: "gone", 20: "new"})
    assert last_changes(orders) == [
        (2, "new", "update_preimage"),
        (2, "paid", "update_postimage"),
        (3, "new", "delete"),
        (20, "new", "insert"),
    ]
    orders.api.materialize(to=orders.to, rebuild=True)
    assert (last_changes(orders), rows(orders)) == ([], expected_rows({2: "paid", 3: "gone", 20: "new"}))

    assert any(Path(orders.to, "_change_data").glob("*.parquet"))
    monkeypatch.setattr(replaced, "HOUR_MS", 0)
    cleanup.delete_replaced_files(orders.context)
    assert not any(Path(orders.to, "_change_data").glob("*.parquet"))


def test_change_data_counts_equal_rows_and_compares_maps(spark):
    before, after = (
        spark.sql(f"SELECT explode(array({values})) AS n").selectExpr("n", "map('k', n) AS m")
        for values in ("1, 1, 1, 2", "1, 2, 3")
    )
    changes = changed_rows(before, after, ()).select("n", "_change_type").collect()
    assert sorted(map(tuple, changes)) == [(1, "delete"), (1, "delete"), (3, "insert")]


def test_erasure_covers_change_data(harness):
    orders = Scenario(harness(), "id INT, name STRING")
    orders.put({"id": 0, "name": "zqalice"}, {"id": 1, "name": "bob"})
    orders.materialize("--select", "id, name", "--upsert-key", "id", "--partition-by", "name")
    alter(orders.store.spark, orders.to, "SET TBLPROPERTIES (delta.enableChangeDataFeed = true)")
    orders.put({"id": 0, "name": "zqalice"})
    orders.materialize()
    result = orders.api.erase("id = 0", "ticket 1", topic=TOPIC, purge=True)
    assert not any(Path(orders.to).rglob("*zqalice*"))
    assert (result.state, files_with("zqalice", orders.to), orders.values("name")) == (
        "complete",
        [],
        ["bob"],
    )
