"""A backup taken during concurrent puts, dispatches and consumers is a valid, usable store."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.storage.store.backup_switch import STAGING_DIRECTORY
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.scenarios.processes import kill_once, start

WRITER = """
from itertools import count
from commitlake.jobs.launch.cli import run

def job(*arguments):
    try:
        run([*arguments, "--store", {store!r}, "--quiet"])
    except SystemExit as ended:
        assert ended.code == 0, arguments

for n in count():
    job("put_messages", "--input", {source!r}, "--batch-id", {name!r} + str(n))
    job("dispatch")
    job("consume", "--group", "g", "--topic", "T", "--listener", "listeners_of_a_test:accept")
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_backups_during_writes_are_valid_stores(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    listeners = Listeners(tmp_path, monkeypatch)
    source = store.input(*[{"topic": "T", "body": str(n), "keys": f"k{n}"} for n in range(20)])
    writers = [
        subprocess.Popen(
            [
                sys.executable,
                "-c",
                WRITER.format(store=store.store.uri, source=str(source), name=name),
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": f"{os.getcwd()}:{tmp_path}"},
        )
        for name in ("a", "b")
    ]
    to = tmp_path / "backup"
    try:
        appends = -1
        for backups in range(3):
            while store.store.snapshot().transaction_version(COMMITLOG) < appends + 3:
                assert all(writer.poll() is None for writer in writers)
                time.sleep(0.2)
            if backups == 1:  # one that is killed while it copies, wherever it is by then
                killed = start("backup", "--store", store.store.uri, "--to", to)
                kill_once(killed, (to / STAGING_DIRECTORY).exists, with_jvm=True)
            appends = store.job("backup", START_MS, "--to", to).result["append_seq"]
        assert all(writer.poll() is None for writer in writers)
    finally:
        for writer in writers:
            os.killpg(writer.pid, signal.SIGKILL)
            writer.wait()
    copied = StoreHarness(store.commitlake, StoreTables(store.store.spark, str(to)), tmp_path)
    assert copied.rows() == store.rows()[: 20 * (appends + 1)]
    assert copied.job("validate", START_MS, "--full").result["broken"] == 0
    copied.put(START_MS, {"topic": "T"})
    copied.job("dispatch", START_MS)
    listeners.handed()
    consumed = copied.job(
        "consume", START_MS, "--group", "all", "--topic", "T", "--listener", listeners.name("accept")
    ).result["consumed"]
    assert consumed == copied.store.commitlog.count() == 20 * (appends + 1) + 1
