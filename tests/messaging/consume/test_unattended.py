"""Consumers keep making progress with slow, crashing and stateful listeners, and after resets."""

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pyspark.sql import DataFrame

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import ConsumeStatus, Message
from commitlake.pipelines.messaging.consume import run as consumer_run
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob
from commitlake.pipelines.messaging.consume.listeners.distribution import Distribution
from commitlake.pipelines.messaging.consume.operation import ConsumeResult, consume
from commitlake.pipelines.messaging.consume.tasks import task_reader
from commitlake.schemas import CONSUMER_OFFSETS
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.test_consume import fill, offsets
from tests.stored import table_rows

pytestmark = pytest.mark.slow

OK = ConsumeStatus.CONSUME_SUCCESS
CONNECTED = """
import os, sqlite3
from commitlake.pipelines.messaging.consume import ConsumeStatus

DB = sqlite3.connect({path!r}, isolation_level=None, timeout=60)
DB.execute("create table if not exists seen (event)")

def listen(message):
    if message.body == b"poison":
        os._exit(9)
    DB.execute("insert into seen values (?)", (message.body.decode(),))
    return ConsumeStatus.CONSUME_SUCCESS

class Hook:
    def consume_message_sent_back(self, context):
        DB.execute("insert into seen values (?)", (context.status + " " + context.topic,))
"""


def run(
    store: StoreHarness, listener: Any = lambda _: OK, now: int = START_MS, **options: Any
) -> ConsumeResult:
    context = Run("consume", store.store.uri, now, quiet=True)
    return consume(context, group="g", topic="T", listener=listener, **options)


def recording(path: Path, seconds: float) -> Callable[[Message], ConsumeStatus]:
    def listen(message: Message) -> ConsumeStatus:
        time.sleep(seconds)
        with path.open("ab") as file:
            file.write(message.body + b"\n")
        return OK

    return listen


def test_poison_message_is_retried_and_dead_lettered(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "connected_listener.py").write_text(CONNECTED.format(path=str(tmp_path / "seen.db")))
    monkeypatch.syspath_prepend(str(tmp_path))
    options = {
        "listener": "connected_listener:listen",
        "hook": "connected_listener:Hook",
        "max_reconsume_times": 1,
    }
    store = harness()
    fill(store, "a", "poison", "b", "c")
    first = run(store, **options)
    assert (first.consumed, first.failed, first.sent_back) == (3, 1, 1)
    store.deliver(START_MS + 10_000)
    store.job("dispatch", START_MS + 10_000)
    lag = {row.topic: row.lag for row in store.store.consumer_progress.collect() if row.lag}
    assert lag == {"%RETRY%g": 1}
    assert run(store, now=START_MS + 10_000, **options).dead_lettered == 1
    for view in (store.store.retries, store.store.dead_letters):
        (row,) = view.select("group", "original_topic", "body", "error").collect()
        assert row == ("g", "T", b"poison", "Python worker crashed (exit status 9)")
    seen = {event for (event,) in __import__("connected_listener").DB.execute("select * from seen")}
    assert seen == {"a", "b", "c", "SEND_BACK T", "SEND_BACK_TO_DLQ T"}


def test_slow_listener_commits_often_and_repeats_nothing(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, bodies = harness(), [f"{number:03}" for number in range(150)]
    fill(store, *bodies)
    # The run's clock stands still until its first batch ends, so a slow machine cannot use up the time before that.
    with monkeypatch.context() as clock:
        for module in (consumer_run, task_reader):
            clock.setattr(
                module, "time", SimpleNamespace(monotonic=lambda: 9.0 * (tmp_path / "seen").exists())
            )
        stopped = run(store, recording(tmp_path / "seen", 0.1), max_seconds=0.5)
    assert 0 < stopped.consumed == sum(offsets(store).values()) <= 12
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 0.5)
    version = store.store.snapshot().version(CONSUMER_OFFSETS)
    rest = run(store, recording(tmp_path / "seen", 0.1), consume_threads=5)
    assert (stopped.consumed + rest.consumed, rest.filtered) == (150, 0)
    assert store.store.snapshot().version(CONSUMER_OFFSETS) >= version + 3
    assert sorted((tmp_path / "seen").read_text().split()) == bodies


def test_gaps_of_an_interrupted_direct_batch_are_filled_once(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, bodies = harness(), [str(number) for number in range(10)]
    fill(store, *bodies)
    deliver, modes = BatchJob.deliver, []

    def interrupted(self: BatchJob, batch: FetchBatch, *arguments: Any) -> BatchOutcome:
        """In a direct batch, act as if the task that has offset 2 had run out of time."""
        modes.append(arguments[-1] is Distribution.DIRECT)
        if not modes[-1]:
            return deliver(self, batch, *arguments)
        outcome = deliver(self, replace(batch, rows=batch.rows.where("queue_offset != 2")), *arguments)
        return replace(
            outcome, pending=batch.rows.where("queue_offset = 2").select("queue", "queue_offset").toArrow()
        )

    monkeypatch.setattr(BatchJob, "deliver", interrupted)
    monkeypatch.setattr(pacing, "FIRST_ENTRIES", 2)
    monkeypatch.setattr(pacing, "FAST_SECONDS", 60)
    result = run(store, recording(tmp_path / "seen", 0))
    assert (modes, result.consumed, result.filtered, sum(offsets(store).values())) == (
        [False, True, False],
        10,
        0,
        10,
    )
    assert sorted((tmp_path / "seen").read_text().split()) == bodies


def test_reset_moves_broadcasting_clients(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    store, file = harness(), tmp_path / "offsets.json"
    fill(store, "a", "b")
    reset = ("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-timestamp", "-10m")
    for client, arguments in (
        ({"client_id": "c"}, ()),
        ({"client_id": "d", "offsets_file": file}, ("--offsets-file", file)),
    ):
        assert run(store, model="broadcasting", **client).consumed == 2
        store.job(*reset, *arguments)
        assert run(store, model="broadcasting", **client).consumed == 2
    assert {row.client_id for row in table_rows(store.store, "consumer_offsets")} == {"c", "d"}


def test_reset_of_one_queue_keeps_from_last_for_the_others(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    fill(store, "a", "skipped", "c")
    store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--queue-id", 0, "--to-offset", 0)
    assert run(store, from_="last").consumed == 2
    assert offsets(store) == {("T", 0): 2, ("T", 1): 1, ("T", 2): 0, ("T", 3): 0}


def test_dataframe_listener_reads_compressed_text(harness: Callable[..., StoreHarness]) -> None:
    def listen(messages: DataFrame) -> DataFrame:
        return messages.selectExpr("physical_offset", "'RECONSUME_LATER' AS status", "body_text AS error")

    store = harness()
    store.job(
        "put_messages",
        START_MS,
        "--input",
        store.input({"topic": "T", "body": "z" * 5_000}),
        "--compress-over",
        100,
    )
    store.job("dispatch", START_MS)
    assert run(store, listen).sent_back == 1
    assert [row.error for row in table_rows(store.store, "failures")] == ["z" * 2_000]
