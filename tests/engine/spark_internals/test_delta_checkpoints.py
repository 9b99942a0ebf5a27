"""Every kind of checkpoint is recognized, named in the hint, and deleted with its history."""

import json

import pytest

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import checkpoints_among
from commitlake.pipelines.engine.spark_internals.delta_files import TableFiles
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, forget_logs
from commitlake.pipelines.engine.spark_internals.sessions import cloned, make_active
from commitlake.pipelines.storage.store.old_files import truncate_history
from tests.maintenance.erase.scan import files_with

V2 = {"spark.databricks.delta.properties.defaults.checkpointPolicy": "v2"}
KINDS = {
    "parts": {"spark.databricks.delta.checkpoint.partSize": "1"},
    "v2 json": V2,
    "v2 parquet": V2 | {"spark.databricks.delta.checkpointV2.topLevelFileFormat": "parquet"},
}


@pytest.mark.quick
def test_files_are_grouped_by_checkpoint():
    names = [
        f"{1:020}.checkpoint.parquet",
        f"{2:020}.checkpoint.{1:010}.{2:010}.parquet",
        f"{2:020}.checkpoint.{2:010}.{2:010}.parquet",
        f"{3:020}.checkpoint.80a083e8-7026-4e79-81be-64bd76c43a11.json",
        f"{3:020}.json",
        f".{3:020}.checkpoint.parquet.crc",
    ]
    found = checkpoints_among(dict.fromkeys(names, 1))
    assert [(each.version, len(each.sizes), each.parts, each.has_uuid) for each in found] == [
        (3, 1, None, True),
        (2, 2, 2, False),
        (1, 1, None, False),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_truncated_history_has_a_hint_and_no_old_statistics(spark, tmp_path, kind):
    session, path, log = cloned(spark), str(tmp_path), tmp_path / "_delta_log"
    retention = {
        "spark.databricks.delta.properties.defaults.deletedFileRetentionDuration": "interval 0 seconds"
    }
    for name, value in (KINDS[kind] | retention).items():
        session.conf.set(name, value)
    make_active(session)
    try:
        session.sql("SELECT 'zqalice' AS name").write.format("delta").save(path)
        TableLog(session, path).update().write_checkpoint()
        session.sql("SELECT 'bob' AS name FROM range(0, 2, 1, 2)").write.format("delta").save(
            path, mode="overwrite"
        )
        truncate_history(session, path, 1)
    finally:
        make_active(spark)
    assert files_with("zqalice", log) == []
    hint, files = json.loads((log / "_last_checkpoint").read_text()), TableFiles(spark, path)
    assert (hint["version"], "parts" in hint, "v2Checkpoint" in hint) == (1, kind == "parts", kind != "parts")
    assert (hint["size"] >= 3, files.checkpoint, files.log_damage()) == (True, 1, [])
    forget_logs(spark)
    assert spark.read.format("delta").load(path).collect() == [("bob",)] * 2

    (log / max([*files.latest_checkpoint.sizes, *files.sidecars(files.latest_checkpoint)])).unlink()
    assert "missing" in TableFiles(spark, path).log_damage()[0].wrong
