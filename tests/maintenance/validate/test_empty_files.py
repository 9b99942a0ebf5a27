"""The empty files that a power cut leaves in a store that was not flushed are never read as valid, and can be repaired."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.flushing import hadoop_checksum
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table
from commitlake.pipelines.maintenance.recovery.damaged import damaged_tables
from commitlake.pipelines.maintenance.recovery.empty_commits import builds_on_lost_commit
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.direct_reads import read_files
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, EPOCHS, OFFSET_HISTORY, SKIPS
from tests.harness import START_MS, StoreHarness
from tests.maintenance.retention.test_cancellations import append, skip
from tests.maintenance.validate.damages import commits, data_files

QUICK_SUITE = ("--suite", "caches")


def message(body: str) -> dict:
    return {"topic": "T", "queue_id": 0, "body": body}


def bodies(store: StoreHarness) -> list[str]:
    rows = store.store.snapshot().read(COMMITLOG).select("physical_offset", "body").collect()
    return [bytes(row.body).decode() for row in sorted(rows)]


def empty(store: StoreHarness, *files: Path) -> None:
    for file in files:
        file.write_bytes(b"")
    forget_logs(store.store.spark)
    store.store = StoreTables(store.store.spark, store.store.uri)


@contextmanager
def never_flushed(store: StoreHarness, table: str = "") -> Iterator[None]:
    """Empty the files that the block creates, in the store or in one table."""
    root = Path(store.store.uri, table)
    before = set(root.rglob("*"))
    yield
    empty(store, *(path for path in set(root.rglob("*")) - before if path.is_file()))


def txn(name: str, version: int) -> dict:
    return {"txn": {"appId": name, "version": version}}


@pytest.mark.parametrize(
    ("later", "builds_on_it"),
    [
        ([txn("t", 5), {"remove": {"path": "a%20b"}}, {"add": {"path": "c"}}], False),
        ([{"add": {"path": "c"}}, txn("t:g", 0), {"remove": {"path": "c"}}, txn("t:g", 1)], False),
        ([txn("position", 900)], False),
        ([txn("t", 6)], True),
        ([txn("t:g", 1)], True),
        ([{"remove": {"path": "lost"}}], True),
    ],
)
def test_later_commits_show_whether_they_need_the_lost_one(later: list[dict], builds_on_it: bool) -> None:
    assert builds_on_lost_commit("t", {"t": 4}, ["a b"], later) == builds_on_it


def test_only_a_file_of_the_recorded_size_is_read_directly(store: StoreTables) -> None:
    commit(store, lambda at: Plan((at.append(EPOCHS, [(1, 0)]),)))
    path, files = store.path(EPOCHS), store.snapshot().all_files(EPOCHS)
    assert read_files(store.spark, path, EPOCHS, files, None) is not None
    Path(path, files[0].name).write_bytes(b"")
    assert read_files(store.spark, path, EPOCHS, files, None) is None


@pytest.mark.slow
def test_empty_data_file_or_checksum_is_named(harness) -> None:
    store, query = harness(), "SELECT body_text FROM messages WHERE topic = 'T'"
    for body in ("first", "second"):
        store.put(START_MS, message(body))
    file = data_files(Path(store.store.uri), "commitlog")[1]
    content = file.read_bytes()
    empty(store, file, hadoop_checksum(file))
    assert file.name in store.job("sql", START_MS, query, exit_status=1).stderr
    assert file.name in store.job("dispatch", START_MS, exit_status=1).stderr

    file.write_bytes(content)
    assert [each.checksums for each in damaged_tables(store.store)] == [[f"segment=0/{file.name}"]]
    store.job("validate", START_MS, *QUICK_SUITE, "--repair")
    assert bodies(store) == ["first", "second"]


@pytest.mark.slow
def test_group_gets_new_messages_after_the_last_append_was_given_up(harness) -> None:
    store = harness()
    store.put(START_MS, message("old"))
    with never_flushed(store, "commitlog"):
        store.put(START_MS, message("torn"))
        store.job("dispatch", START_MS)
        store.job(
            "reset_offsets", START_MS, "--group", "g", "--topic", "T", "--queue-id", 0, "--to-offset", 2
        )
        old, torn = (skip(row.physical_offset) for row in store.rows())
        append(store.store, SKIPS, old, torn)
    refused = store.job("put_messages", START_MS, "--input", store.input(message("no")), exit_status=1)
    assert "DELTA_COMMIT_EMPTY" in str(refused)
    assert "put them again" in store.job("validate", START_MS, *QUICK_SUITE, "--repair").stderr
    assert [row.next_offset for row in store.store.snapshot().rows(CONSUMER_OFFSETS)] == [1]
    assert [row.next_offset for row in store.store.snapshot().rows(OFFSET_HISTORY)] == [1]
    assert store.store.snapshot().rows(SKIPS) == (old,)
    store.put(START_MS, message("next"))
    store.job("dispatch", START_MS)
    assert bodies(store) == ["old", "next"]
    assert sorted(row.queue_offset for row in store.store.consume_queue.collect()) == [0, 1]


@pytest.mark.slow
def test_repair_clears_a_cut_in_every_table(harness) -> None:
    store = harness()
    store.put(START_MS, message("old"))
    with never_flushed(store):
        store.job("run_cycle", START_MS, "--input", store.input({"topic": "U", "body": "torn"}))
        store.job("settings", START_MS, "set", "maxMessageSize=1000")
        for epoch in range(22):  # more than are listed at once
            commit(store.store, lambda at, epoch=epoch: Plan((at.replace(EPOCHS, [(epoch, 0)]),)))
    store.job("validate", START_MS, "--repair")
    store.put(START_MS, message("new"))
    assert bodies(store) == ["old", "new"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "was_running", [True, False], ids=["continued after the cut", "flushed out of order"]
)
def test_empty_commit_is_given_up_unless_later_ones_need_it(harness, was_running: bool) -> None:
    store = harness()

    def replace_epoch(epoch: int) -> None:
        commit(store.store, lambda at: Plan((at.replace(EPOCHS, [(epoch, 0)]),)))

    replace_epoch(1)
    root = Path(store.store.uri)
    if was_running:  # as an earlier release continued, reading the commit as no change
        lost = root / "epochs" / "_delta_log" / f"{2:020}.json"
        lost.write_text('{"commitInfo": {}}\n')
    else:
        replace_epoch(2)
        lost = commits(root, "epochs")[-1]
    replace_epoch(3)
    empty(store, *lost.parent.glob(f"*{2:020}*"))
    store.job("validate", START_MS, *QUICK_SUITE, "--repair", exit_status=0 if was_running else 3)
    if was_running:
        assert [row.epoch for row in store.store.snapshot().rows(EPOCHS)] == [3]


@pytest.mark.slow
def test_repair_returns_to_the_files_that_a_compaction_replaced(harness) -> None:
    store = harness()
    for body in ("a", "b"):
        store.put(START_MS, message(body))
    assert compact_table(store.store, COMMITLOG) == 2
    empty(store, data_files(Path(store.store.uri), "commitlog")[-1])
    store.job("validate", START_MS, *QUICK_SUITE, "--repair")
    store.put(START_MS, message("c"))
    assert bodies(store) == ["a", "b", "c"]
