"""An input that was put with a batch id is not put again without one."""

import io
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.messaging.produce import put_input
from commitlake.pipelines.storage.log.ingestions import (
    FILE,
    WHOLE,
    WITHDRAWN,
    BatchAppend,
    JournalBatch,
    JournalInput,
    entries_in_effect,
)
from commitlake.schemas import INGESTIONS
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.conftest import CrashAfter
from tests.messaging.produce.puts import expire_first_segment, put, put_error
from tests.messaging.produce.test_ingest_delta import append
from tests.messaging.produce.test_ingest_files import arrive

INCREMENTAL = JournalInput(FILE, "a", "digest", position=0)
NAMED = JournalInput(FILE, "a", "mine", position=WHOLE)
OTHER = replace(NAMED, batch_id="other")
UNSTARTED = JournalBatch("mine", 2, verified_offset=100)
STARTED = replace(UNSTARTED, appends=(BatchAppend(0, 1, 1, 200),))


@pytest.mark.parametrize(
    ("history", "incomplete", "expected"),
    [
        ([INCREMENTAL, NAMED], [], [INCREMENTAL, NAMED]),
        ([INCREMENTAL, NAMED], [STARTED], [INCREMENTAL, NAMED]),
        ([INCREMENTAL, NAMED], [UNSTARTED], [INCREMENTAL]),
        ([NAMED], [replace(UNSTARTED, verified_offset=99)], [NAMED]),
        ([INCREMENTAL, NAMED, replace(NAMED, position=WITHDRAWN)], [], [INCREMENTAL]),
        ([NAMED, OTHER], [STARTED], [OTHER]),
        ([NAMED, NAMED], [], [NAMED]),
    ],
    ids=["complete", "started", "unstarted", "perhaps expired", "withdrawn", "taken over", "recorded twice"],
)
def test_entries_in_effect(
    history: list[JournalInput], incomplete: list[JournalBatch], expected: list[JournalInput]
) -> None:
    assert entries_in_effect(history, incomplete, log_start=100) == expected


@pytest.fixture
def landing(tmp_path: Path) -> Path:
    directory = tmp_path / "landing zone"
    directory.mkdir()
    return directory


@pytest.mark.slow
def test_files_are_not_put_again_without_the_id(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness()
    arrive(landing, "a", "b")
    assert put(store, landing, batch_id="mine") == (2, 0)
    version = store.store.snapshot().version(INGESTIONS)
    assert put(store, landing, batch_id="mine") == (0, 2)
    assert store.store.snapshot().version(INGESTIONS) == version
    arrive(landing, "c")
    assert put(store, landing) == (1, 2)
    assert store.bodies() == ["a", "b", "c"]


@pytest.mark.slow
def test_new_id_puts_again_with_a_warning(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness()
    arrive(landing, "a")
    put(store, landing)
    again = store.job("put_messages", START_MS, "--input", landing, "--batch-id", "again")
    assert (again.result["appended"], "a.jsonl" in again.stderr) == (1, True)
    write_jsonl(landing / "a.jsonl", [{"topic": "T", "body": "corrected"}])
    assert store.job("put_messages", START_MS, "--input", landing, "--batch-id", "corrected").stderr == ""
    assert put(store, landing) == (0, 1)
    assert store.bodies() == ["a", "a", "corrected"]


@pytest.mark.slow
def test_delta_table_continues_after_the_version_put_with_an_id(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    store, table = harness(), tmp_path / "table"
    append(table, "01")
    assert put(store, table, batch_id="backfill") == (2, 0)
    append(table, "2")
    assert put(store, table) == (1, 2)
    assert store.bodies() == ["0", "1", "2"]


@pytest.mark.slow
def test_interrupted_batch_needs_its_id(
    harness: Callable[..., StoreHarness], landing: Path, crash_after: CrashAfter
) -> None:
    store = harness()
    arrive(landing, "a", "b")
    with crash_after(1):
        put(store, landing, batch_id="mine")
    assert put_error(store, landing) == "BATCH_NOT_RESUMABLE"
    assert put(store, landing, batch_id="mine") == (1, 1)
    assert put(store, landing) == (0, 2)
    assert store.bodies() == ["a", "b"]


@pytest.mark.slow
def test_files_of_a_batch_that_appended_nothing_are_new(
    harness: Callable[..., StoreHarness], landing: Path, crash_after: CrashAfter
) -> None:
    store = harness()
    arrive(landing, "a", "b")
    with crash_after(0):
        put(store, landing, batch_id="mine")
    assert put(store, landing / "a.jsonl") == (1, 0)
    assert put(store, store.input({"topic": "T", "body": "c"}), batch_id="mine") == (1, 0)
    assert put(store, landing) == (1, 1)
    assert store.bodies() == ["a", "c", "b"]


@pytest.mark.slow
def test_only_the_winner_of_a_contested_id_is_recorded(
    harness: Callable[..., StoreHarness], landing: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, append_rows = harness(), put_input._put_with_cancellations
    arrive(landing, "a", "b")

    def append_between_the_rivals_steps(*winner: Any) -> put_input.BatchCounts:
        counts = []

        def overtaken(*loser: Any) -> put_input.BatchCounts:
            counts.append(append_rows(*winner))
            return append_rows(*loser)

        monkeypatch.setattr(put_input, "_put_with_cancellations", overtaken)
        assert put_error(store, landing / "b.jsonl", batch_id="mine") == "BATCH_ID_REUSED"
        monkeypatch.setattr(put_input, "_put_with_cancellations", append_rows)
        return counts[0]

    monkeypatch.setattr(put_input, "_put_with_cancellations", append_between_the_rivals_steps)
    assert put(store, landing / "a.jsonl", batch_id="mine") == (1, 0)
    assert put(store, landing) == (1, 1)
    assert store.bodies() == ["a", "b"]


@pytest.mark.slow
def test_record_outlives_retention(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness(mappedFileSizeCommitLog="4096")
    arrive(landing, "a")
    put(store, landing, batch_id="mine")
    expire_first_segment(store)
    assert put(store, landing) == (0, 1)


def test_stdin_beside_a_file_is_not_recorded(
    harness: Callable[..., StoreHarness], landing: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    arrive(landing, "a")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b'{"topic": "T", "body": "piped"}\n')))
    assert put(store, ["-", landing], batch_id="mine") == (2, 0)
    assert put(store, landing) == (0, 1)
    assert store.store.ingestions.where(f"kind = '{FILE}'").count() == 1
