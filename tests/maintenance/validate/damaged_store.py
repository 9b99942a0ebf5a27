"""A store for tests to damage, and the commands that examine it."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.validate import operation
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.conftest import JobRun, MadeOnce, run_job, write_jsonl
from tests.harness import START_MS
from tests.maintenance.validate.damages import (
    Damage,
)

# A segment holds two appends: the third begins the second one.
SEGMENT_BYTES = 2_500


def job(store: Path, name: str, *arguments: Any, exit_status: int = 0) -> JobRun:
    done = run_job(
        [name, "--store", str(store), "--now", str(START_MS + 60_000), "--quiet", *map(str, arguments)]
    )
    assert done.exit_status == exit_status, done.stderr
    for word in ("Exception", "Traceback", "org.apache", "java."):
        assert word not in done.stderr, done.stderr
    return done


def findings(done: JobRun) -> dict[str, Any]:
    told = {found["expectation"]: found for found in map(json.loads, done.lines)}
    return {sentence: found["complaints"] for sentence, found in told.items() if found["broken"]}


def validate(store: Path, *arguments: str, exit_status: int = 0) -> dict[str, Any]:
    return findings(job(store, "validate", "--output", "json", *arguments, exit_status=exit_status))


def complaints(store: Path, *arguments: str) -> list[str]:
    """Return the file violations that `validate` reports. It checks nothing else if there are any."""
    (said,) = validate(store, *arguments, exit_status=3).values()
    return list(said)


def cut_damaged(store: Path | str, now_ms: int = START_MS + 60_000) -> None:
    """Discard damaged files as `validate --cut-damaged` does, without the suites that it runs afterwards."""
    run = Run("validate", str(store), now_ms, quiet=True)
    with run.at_end:
        assert operation._check_files(run, repair=False, discard=True) == ([], True)


@pytest.fixture(scope="session")
def whole(spark: SparkSession, store_template: Callable[..., Path], made_once: MadeOnce) -> Path:
    """Four dispatched and consumed appends of eight messages in two queues. The third append has its own file."""
    template = store_template(mappedFileSizeCommitLog=str(SEGMENT_BYTES))
    return (
        made_once("whole", lambda directory: fill(spark, shutil.copytree(template, directory / "store")))
        / "store"
    )


def fill(spark: SparkSession, store: Path) -> None:
    for number in range(4):
        rows = [
            {"topic": "orders", "queue_id": row % 2, "keys": f"k{number}-{row}", "body": f"{number}-{row}"}
            for row in range(8)
        ]
        source = write_jsonl(store.parent / f"{number}.jsonl", rows)
        job(store, "put_messages", "--input", source)
        if number == 1:
            job(store, "reset_offsets", "--group", "g", "--topic", "orders", "--to-offset", 0)
    job(store, "dispatch")
    for queue_id in (0, 1):
        reset = ("--group", "g", "--topic", "orders", "--queue-id", queue_id, "--to-offset", 3)
        job(store, "reset_offsets", *reset)
    log = StoreTables(spark, str(store)).delta(COMMITLOG)
    log.update()
    log.delta_log.checkpoint()


@pytest.fixture
def damaged(spark: SparkSession, whole: Path, tmp_path: Path) -> Callable[..., Path]:
    def copy_with(damage: Damage) -> Path:
        store = tmp_path / "store [1]"  # which Spark could take for a pattern
        shutil.copytree(whole, store)
        damage(store)
        return store

    return copy_with
