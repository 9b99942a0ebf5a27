"""Python reads a Delta log on a local disk, and Hadoop any other. Both find the same damage."""

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from commitlake.pipelines.engine.spark_internals.delta_files import LogDamage, TableFiles
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, has_commit


@pytest.mark.parametrize("reader", ["python", "hadoop"])
def test_truncated_and_missing_log_files_are_found(spark, tmp_path, monkeypatch, reader):
    if reader == "hadoop":
        monkeypatch.setattr(TableLog, "local_log", None)
    path, log = str(tmp_path), tmp_path / "_delta_log"
    for version in range(4):
        write_deltalake(path, pa.table({"id": [version]}), mode="append")
        if version == 1:
            DeltaTable(path).create_checkpoint()
    assert (TableFiles(spark, path).checkpoint, TableFiles(spark, path).log_damage()) == (1, [])

    checkpoint, missing, truncated = f"{1:020d}.checkpoint.parquet", f"{2:020d}.json", f"{3:020d}.json"
    (log / missing).unlink()
    for name in (checkpoint, truncated):
        (log / name).write_bytes((log / name).read_bytes()[:-10])
    assert TableFiles(spark, path).log_damage() == [
        LogDamage(checkpoint, "is truncated"),
        LogDamage(missing, "is missing", 2),
        LogDamage(truncated, "is truncated", 3),
    ]
    assert [has_commit(spark, path, version) for version in (1, 2)] == [True, False]
