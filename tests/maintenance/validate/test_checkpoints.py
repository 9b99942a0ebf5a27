"""A store is valid, and can be backed up, with the checkpoints that other tools write."""

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.recovery.damaged import damaged_tables
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.lake import trino


@pytest.mark.slow
def test_store_with_v2_checkpoints_is_intact_and_so_is_its_backup(harness, tmp_path):
    source = harness()
    spark, log = source.store.spark, source.store.path(COMMITLOG)
    source.append({})
    properties = "delta.checkpointPolicy = 'v2', delta.checkpointInterval = 1"
    spark.sql(f"ALTER TABLE {delta_table(log)} SET TBLPROPERTIES ({properties})")
    assert source.store.delta(COMMITLOG).update().checkpoint()[1][0][0].endswith(".json")
    assert damaged_tables(source.store) == []

    Store(spark, source.store.uri).backup(str(tmp_path / "backup"))
    backup = StoreTables(spark, str(tmp_path / "backup"))
    assert (damaged_tables(backup), backup.commitlog.count()) == ([], 1)
    assert trino.latest_version(tmp_path / "backup" / "commitlog") == backup.delta(COMMITLOG).update().version
