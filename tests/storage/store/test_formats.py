"""Stores written by earlier releases keep working, and those of a newer format are rejected."""

import json
import shlex
import sys
import tarfile
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.format_upgrade import require_format
from commitlake.pipelines.storage.store.format_version import EXTENDED_FORMAT, FORMAT_PROPERTY
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import STORE_SETTINGS
from tests.harness import START_MS, Commitlake
from tests.paths import DATA

RELEASED = DATA / "released"


def test_new_store_has_format_3(store: StoreTables) -> None:
    assert store.format_version == 3


@pytest.mark.slow
def test_raised_format_reaches_slave_and_backup(harness, tmp_path: Path) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})
    slave, backup = tmp_path / "slave", tmp_path / "backup"

    def formats_of_copies() -> list[int]:
        assert master.commitlake("replicate", "--store", slave, "--master", master.store.uri).exit_status == 0
        master.job("backup", START_MS, "--to", backup)
        return [StoreTables(master.store.spark, str(path)).format_version for path in (slave, backup)]

    assert formats_of_copies() == [3, 3]
    assert [require_format(master.store, EXTENDED_FORMAT) for _ in range(2)] == [True, False]
    master.job("settings", START_MS, "set", "fileReservedTime=1")
    assert master.store.format_version == 4
    assert formats_of_copies() == [4, 4]


def test_newer_format_is_rejected(store: StoreTables, commitlake: Commitlake) -> None:
    settings = delta_table(store.path(STORE_SETTINGS))
    store.spark.sql(f"ALTER TABLE {settings} SET TBLPROPERTIES ('{FORMAT_PROPERTY}' = '5')")
    files = set(Path(store.uri).rglob("*.json"))
    with pytest.raises(StoreError) as raised:
        store.messages.count()
    assert raised.value.code == "STORE_FORMAT_UNSUPPORTED"
    for command in (["dispatch"], ["create_store"], ["sql", "SELECT 1"], ["validate", "--repair"]):
        assert commitlake(*command, "--store", store.uri).result["error_code"] == "STORE_FORMAT_UNSUPPORTED"
    assert set(Path(store.uri).rglob("*.json")) == files


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "format_version"), [("6894987", 2), ("6c987a8", 2), ("837cb15", 3), ("d50e76f", 4)]
)
def test_released_store_keeps_working(
    spark: SparkSession,
    commitlake: Commitlake,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    release: str,
    format_version: int,
) -> None:
    case = json.loads((RELEASED / f"store-{release}.json").read_text())
    with tarfile.open(RELEASED / f"store-{release}.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    for name, text in case["files"].items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "fixture_code", raising=False)
    assert StoreTables(spark, "store").format_version == format_version

    for step in case["follow_up"]:
        # The suite's JVM has a different working directory.
        arguments = [
            tmp_path / word if word in case["files"] else word for word in shlex.split(step["command"])
        ]
        run = commitlake(*arguments)
        assert run.exit_status == step["exit"], (step["command"], run.stderr)
        assert {key: run.result[key] for key in step["result"]} == step["result"], step["command"]
        if "rows" in step:
            assert [json.loads(line) for line in run.lines] == step["rows"], step["command"]
