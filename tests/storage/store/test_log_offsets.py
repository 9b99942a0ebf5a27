"""Log offsets come from the queue bounds plus later appends."""

import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table
from commitlake.pipelines.maintenance.validate.caches import plan_bounds
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import (
    APPENDS_BETWEEN_BOUNDS,
    LogOffsets,
    bounds_write,
    read_log_offsets,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, Table
from tests.conftest import JobRun, write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.storage.dispatch.log_rows import append


def test_empty_store_starts_at_byte_0(store: StoreTables) -> None:
    assert read_log_offsets(store.snapshot()) == LogOffsets(-1, 0, 0, 0, {}, {}, -1)


def test_offsets_from_bounds_and_appends_agree(
    commitlake: Callable[..., JobRun], store: StoreTables, tmp_path: Path
) -> None:
    source = write_jsonl(tmp_path / "a.jsonl", [{"topic": "T", "body": str(n)} for n in range(5)])
    for number in range(2):
        commitlake(
            "put_messages",
            "--store",
            store.uri,
            "--input",
            source,
            "--batch-id",
            number,
            "--now",
            1000 - number,
        )
    before = read_log_offsets(store.snapshot())
    assert before.bounds_append_seq == -1
    assert before.last_store_timestamp == 1000
    assert sum(before.next_queue_offsets.values()) == 10
    commit(store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    assert read_log_offsets(store.snapshot()) == replace(before, bounds_append_seq=before.append_seq)


@pytest.mark.slow
def test_bounds_ahead_of_the_log_block_appends(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    """A store copied in name order has a log older than its bounds, which would reuse offsets."""
    first = harness()
    first.put(START_MS, {"topic": "T", "queue_id": 0, "body": "kept"})
    shutil.copytree(first.store.path(COMMITLOG), tmp_path / "older")
    first.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": "lost"}] * 3)
    first.put(START_MS, {"topic": "lost", "queue_id": 0})
    commit(first.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    copy = StoreHarness(first.commitlake, StoreTables(first.store.spark, str(tmp_path / "copy")), tmp_path)
    shutil.copytree(first.store.uri, copy.store.uri)
    shutil.rmtree(copy.store.path(COMMITLOG))
    shutil.copytree(tmp_path / "older", copy.store.path(COMMITLOG))

    source = copy.input({"topic": "T", "queue_id": 0, "body": "new"})
    rejected = copy.job("put_messages", START_MS, "--input", source, exit_status=1)
    assert "queue_bounds is as of append 2, but the log's last append is 0" in rejected.stderr
    assert "validate" in rejected.stderr
    assert [bytes(row.body) for row in copy.rows()] == [b"kept"]

    copy.job("validate", START_MS, "--suite", "caches", "--repair")
    for number in range(4):
        copy.job("put_messages", START_MS, "--input", source, "--batch-id", f"b{number}")
    copy.assert_log_invariants()
    assert [row.queue_offset for row in copy.rows()] == list(range(5))


def test_bounds_newer_than_the_snapshot_are_a_concurrent_append(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T"})
    at = store.store.snapshot()
    assert at.transaction_version(COMMITLOG) == 0  # pinned: another writer comes now
    store.put(START_MS, {"topic": "T"})
    commit(store.store, lambda now: Plan((bounds_write(now, read_log_offsets(now)),)))
    assert read_log_offsets(at).bounds_append_seq == 1
    with pytest.raises(CommitConflictError):
        commit(store.store, lambda _: Plan((at.append(COMMITLOG, at.read(COMMITLOG)),)), attempts=1)


@pytest.mark.slow
@pytest.mark.quick
def test_restored_log_is_rejected_until_its_rows_return(store: StoreTables) -> None:
    versions = []
    for _ in range(3):
        append(store, {})
        versions.append(store.snapshot().version(COMMITLOG))
    late = store.snapshot()
    beside = late.append(COMMITLOG, late.read(COMMITLOG).limit(1))  # another writer, which is about to commit
    assert compact_table(store, COMMITLOG) == 3
    restore(store, COMMITLOG, versions[2])  # to before the packing: no row is lost
    assert read_log_offsets(store.snapshot()).next_offset == 300
    restore(store, COMMITLOG, versions[1])
    with pytest.raises(
        StoreError, match=r"The log has lost rows: .* a RESTORE, .* VERSION AS OF (\d+)"
    ) as rejected:
        read_log_offsets(store.snapshot())
    with pytest.raises(StoreError, match="The log has lost rows"):
        commit(store, lambda _: Plan((beside,)), attempts=1)
    with pytest.raises(StoreError, match="The log has lost rows"):  # which would record the earlier end
        plan_bounds(store.snapshot(), store.settings)
    (before,) = re.findall(r"VERSION AS OF (\d+)", str(rejected.value))
    restore(store, COMMITLOG, int(before))
    assert read_log_offsets(store.snapshot()).next_offset == 300
    append(store, {})
    assert read_log_offsets(store.snapshot()).next_offset == 400


def test_bounds_never_run_ahead_during_concurrent_appends(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(store, {})
    at, look = store.snapshot(), Snapshot.lost_rows

    def beside_an_append(*arguments: Any) -> Any:
        monkeypatch.setattr(Snapshot, "lost_rows", look)
        found = look(*arguments)
        append(store, {})
        commit(store, lambda now: Plan((bounds_write(now, read_log_offsets(now)),)))
        return found

    monkeypatch.setattr(Snapshot, "lost_rows", beside_an_append)
    log_offsets = read_log_offsets(at)
    assert Snapshot.lost_rows is look
    assert (log_offsets.append_seq, log_offsets.next_offset) == (0, 100)


def restore(store: StoreTables, table: Table, version: int) -> None:
    store.spark.sql(f"RESTORE TABLE {delta_table(store.path(table))} TO VERSION AS OF {version}")


def test_open_and_rolled_back_rows_take_no_queue_offset(store: StoreTables) -> None:
    append(
        store,
        {"queue_offset": 7},
        {"queue_id": 1, "queue_offset": 40, "sys_flag": 4},
        {"queue_id": 2, "queue_offset": 41, "sys_flag": 12},
        {"queue_offset": 8, "sys_flag": 8},
    )
    log_offsets = LogOffsets(0, 0, 400, 2_000, {("orders", 0): 9}, {("orders", 0): 7})
    assert read_log_offsets(store.snapshot()) == log_offsets


def test_later_appends_extend_bounds_and_any_writer_updates_them(
    store: StoreTables,
) -> None:
    append(store, {"queue_offset": 7}, {"queue_offset": 8})
    at = store.snapshot()
    late = bounds_write(at, read_log_offsets(at))
    append(store, {"queue_offset": 9, "store_timestamp": 1_500})
    commit(store, lambda now: Plan((bounds_write(now, read_log_offsets(now)),)))
    commit(store, lambda _: Plan((late,)), attempts=1)
    append(store, {"queue_offset": 10, "store_timestamp": 1_500}, {"queue_id": 1, "queue_offset": 3})
    starts, ends = {("orders", 0): 7, ("orders", 1): 3}, {("orders", 0): 11, ("orders", 1): 4}
    assert read_log_offsets(store.snapshot()) == LogOffsets(
        2, 0, 500, 2_000, ends, starts, bounds_append_seq=1
    )


@pytest.mark.slow
def test_append_updates_the_bounds(
    commitlake: Callable[..., JobRun], store: StoreTables, tmp_path: Path
) -> None:
    source = write_jsonl(tmp_path / "a.jsonl", [{"topic": "T", "body": ""}])
    for number in range(APPENDS_BETWEEN_BOUNDS + 1):
        run = commitlake("put_messages", "--store", store.uri, "--input", source, "--batch-id", number)
        assert run.exit_status == 0, run.stderr
    log_offsets = read_log_offsets(store.snapshot())
    assert log_offsets.append_seq - log_offsets.bounds_append_seq < APPENDS_BETWEEN_BOUNDS
    assert sum(log_offsets.next_queue_offsets.values()) == APPENDS_BETWEEN_BOUNDS + 1
