"""Which commands are small, judged by files alone."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from commitlake.jobs.launch.cli import run as run_command
from commitlake.jobs.launch.size_of_work import MODERATE_BYTES, SMALL_BYTES, Workload, is_moderate, is_small
from commitlake.pipelines.errors import BadInput


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A store of a large log, all of it dispatched; its files are holes."""
    store = tmp_path / "store"
    for name in ("commitlog/segment=0", "parked", "progress/_delta_log", "commitlog/_delta_log"):
        (store / name).mkdir(parents=True)
    commits = {0: 500_000, 1: 2_000_000}
    for number, timestamp in commits.items():
        actions = [{"protocol": {}}, {"commitInfo": {"timestamp": timestamp}}]
        log = store / "progress" / "_delta_log" / f"{number:020d}.json"
        log.write_text("\n".join(map(json.dumps, actions)))
    large(store / "commitlog/segment=0/part.parquet")
    for folder in (store / "commitlog/segment=0", store / "commitlog"):
        os.utime(folder, (1_000, 1_000))
    return store


def large(file: Path, size: int = SMALL_BYTES + 1) -> None:
    with file.open("wb") as out:
        out.truncate(size)


def test_metadata_jobs_are_always_small(store: Path) -> None:
    assert is_small("query", str(store), {"key": "k"})
    assert not is_small("sql", str(store), {"statement": "SELECT 1"})
    assert not is_small("validate", str(store), {})


def test_cycle_that_may_maintain_a_large_store_keeps_the_settings_for_large_data(store: Path) -> None:
    assert Workload.of("run_cycle", str(store), {"maintain": True}) == Workload(is_small=False, is_short=True)
    assert Workload.of("run_cycle", str(store), {"maintain": False}) == Workload(is_small=True, is_short=True)


def test_tick_is_small_with_little_new_or_pending_work(store: Path, tmp_path: Path) -> None:
    options: dict[str, Any] = {"input_": None, "every": None}
    for job in ("dispatch", "deliver", "put_messages", "run_cycle"):
        assert is_small(job, f"file://{store}", options), job
    assert not is_small("dispatch", str(store), {"rebuild": True})
    source = tmp_path / "input.jsonl"
    large(source)
    assert not is_small("put_messages", str(store), {"input_": str(source)})
    assert not is_small("put_messages", str(store), {"input_": source.as_uri()})
    large(source, 100)
    assert is_small("put_messages", str(store), {"input_": str(source)})
    large(store / "parked/part.parquet")
    assert not is_small("deliver", str(store), options)
    large(store / "parked/part.parquet", 100)
    large(store / "commitlog/segment=0/new.parquet")
    assert not is_small("dispatch", str(store), options)


def test_remote_store_has_unknown_size(store: Path) -> None:
    assert not is_small("dispatch", "s3a://bucket/store", {})
    assert not is_small("put_messages", str(store), {"input_": "hdfs:///in"})


def test_file_times_of_a_copied_store_are_not_trusted(store: Path) -> None:
    for folder in (store / "commitlog/segment=0", store / "commitlog"):
        os.utime(folder, (3_000, 3_000))
    assert not is_small("dispatch", str(store), {})


def test_query_of_a_moderate_store_uses_the_quick_compiler(store: Path) -> None:
    assert is_moderate("sql", str(store), {"statement": "SELECT 1"})
    assert not is_moderate("sql", str(store), {"statement": "SELECT count(*) FROM lake.orders"})
    assert not is_moderate("export_store", str(store), {})
    large(store / "commitlog/segment=0/part.parquet", MODERATE_BYTES + 1)
    assert not is_moderate("sql", str(store), {"statement": "SELECT 1"})


def test_small_store_makes_every_job_small(tmp_path: Path) -> None:
    for job in ("sql", "report", "validate", "import_store", "consume"):
        assert is_small(job, str(tmp_path / "none"), {"from_": "no such thing", "listener": "module:name"}), (
            job
        )


@pytest.mark.parametrize(
    ("command", "is_long_running"),
    [
        (["report", "--out", "page.html"], False),
        (["report", "--watch"], True),
        (["ui"], True),
        (["run_cycle"], False),
        (["run_cycle", "--every", "5"], True),
        (["shell"], True),
        (["deliver"], False),
    ],
)
def test_only_long_running_commands_use_the_optimizing_compiler(
    command: list[str], is_long_running: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[bool] = []

    def session(*_: Any, is_short: bool, **__: Any) -> None:
        asked.append(is_short)
        raise BadInput("no session is started")

    monkeypatch.setattr("commitlake.jobs.launch.run.session", session)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        run_command([*command, "--store", str(tmp_path / "store")])
    assert asked[0] is not is_long_running
