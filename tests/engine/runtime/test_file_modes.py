"""Files with messages follow the umask, and a new top directory is closed to other users."""

import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.runtime.file_modes import follow_umask, process_umask
from commitlake.pipelines.lake.operation import materialize_topic
from commitlake.pipelines.lake.topics.planning import RefreshRequest

TOPS = ("store", "backup", "slave", "table", "lake", "export", "rows")


@pytest.fixture
def set_umask(spark: SparkSession) -> Iterator[Callable[[int], object]]:
    before = process_umask()
    yield os.umask
    os.umask(before)
    follow_umask(spark)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def write_everything(spark: SparkSession, root: Path) -> None:
    store = Store.create(spark, root / "store", settings={"mappedFileSizeCommitLog": 4096})
    store.send("T", '{"id": 1}', keys="k")
    store.dispatch()
    store.set_body_schema("T", "id INT")
    store.materialize(topic="T", to=str(root / "table"))
    run = Run("sync", store.uri)
    with run.at_end:
        materialize_topic(run, str(root / "lake" / "T"), RefreshRequest("T", lake=str(root / "lake")))
    store.backup(str(root / "backup"))
    Store(spark, root / "slave").replicate(master=store.uri)
    store.export_store(str(root / "export"))
    store.export_store(str(root / "rows"), format="jsonl")
    store.report(out=root / "report.html")


@pytest.mark.slow
def test_every_file_follows_the_umask(spark: SparkSession, set_umask, tmp_path: Path) -> None:
    set_umask(0o077)
    write_everything(spark, tmp_path)
    # The suite's JVM started under another umask, which applies to the empty files that it locks.
    files = [path for path in tmp_path.rglob("*") if path.is_dir() or path.stat().st_size]
    assert {path.name for path in tmp_path.iterdir()} >= {*TOPS, "report.html"}
    assert [path for path in files if mode_of(path) & 0o077] == []


@pytest.mark.slow
def test_new_top_directories_are_closed_to_others(spark: SparkSession, set_umask, tmp_path: Path) -> None:
    set_umask(0o002)
    (tmp_path / "backup").mkdir()
    write_everything(spark, tmp_path)
    modes = {name: mode_of(tmp_path / name) for name in TOPS}
    assert modes == {**dict.fromkeys(TOPS, 0o770), "backup": 0o775}
    # Opening a top directory is enough to share its content.
    assert mode_of(tmp_path / "lake" / "T") == 0o775
    assert {mode_of(file) for file in (tmp_path / "store").glob("commitlog/*/*.parquet")} == {0o664}
