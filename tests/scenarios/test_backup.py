"""A backup taken during concurrent puts, dispatches and consumers is a valid, usable store."""

import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from commitlake import Store
from commitlake.pipelines.storage.store.backup_switch import STAGING_DIRECTORY
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.races import in_threads
from tests.scenarios.processes import kill_once, start, wait_for

# The process starts its JVM before the writers compete for the cores, and then waits until its flag is deleted.
AWAITS_ITS_START = """
import pathlib, time, commitlake
commitlake.spark_session()
flag = pathlib.Path({flag!r})
flag.touch()
while flag.exists():
    time.sleep(0.05)
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_backups_during_writes_are_valid_stores(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    listeners = Listeners(tmp_path, monkeypatch)
    source = store.input(*[{"topic": "T", "body": str(n), "keys": f"k{n}"} for n in range(20)])
    to, flag, ended = tmp_path / "backup", tmp_path / "waits", threading.Event()

    def write(name: str) -> None:
        writer, number = Store(store.store.spark, store.store.uri), 0
        while not ended.is_set():
            number += 1
            writer.put_messages(source, batch_id=f"{name}{number}")
            writer.dispatch()
            writer.consume(group="g", topic="T", listener=listeners.name("accept"))

    def back_up() -> int:
        appends = -1
        for backups in range(3):
            while store.store.snapshot().transaction_version(COMMITLOG) < appends + 3:
                assert not ended.wait(0.2), "a writer has failed"
            if backups == 1:  # one that is killed while it copies, wherever it is by then
                flag.unlink()
                kill_once(killed, (to / STAGING_DIRECTORY).exists, with_jvm=True)
            appends = store.job("backup", START_MS, "--to", to).result["append_seq"]
        return appends

    def ending_all(work: Callable[[], int | None]) -> int | None:
        try:
            return work()
        finally:
            ended.set()

    killed = start(
        "backup", "--store", store.store.uri, "--to", to, before=AWAITS_ITS_START.format(flag=str(flag))
    )
    try:
        wait_for(killed, flag, 1)
        threads = partial(write, "a"), partial(write, "b"), back_up
        *_, appends = in_threads(*(partial(ending_all, work) for work in threads))
    finally:
        if killed.poll() is None:
            os.killpg(killed.pid, signal.SIGKILL)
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
