"""After a power cut, a store continues by itself with every acknowledged message, and so does a backup."""

import random
from pathlib import Path

import pytest

from commitlake import Producer
from commitlake.pipelines.maintenance.maintain import compact_and_vacuum
from commitlake.pipelines.maintenance.recovery.backup import Backup
from commitlake.pipelines.maintenance.recovery.damaged import damaged_tables
from commitlake.pipelines.storage.store import backup_switch, table_commit
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, CUTS
from tests.harness import START_MS, StoreHarness
from tests.scenarios.power_cuts import watched_disk

pytestmark = pytest.mark.slow


def is_checksum(path: Path) -> bool:
    return path.name.startswith(".")


def reopened(store: StoreHarness, directory: Path) -> StoreHarness:
    return StoreHarness(
        store.commitlake, StoreTables.open(store.store.spark, str(directory)), store.directory
    )


def bodies(store: StoreHarness) -> list[str]:
    rows = store.store.snapshot().read(COMMITLOG).select("physical_offset", "body").collect()
    return [bytes(row.body).decode() for row in sorted(rows)]


def test_acknowledged_messages_survive(harness, tmp_path, monkeypatch) -> None:
    store, cuts, commit_after = harness(), [], table_commit.commit_after

    def cut_before_the_acknowledgement(*arguments):
        commit_after(*arguments)
        if arguments[1].path.endswith("/commitlog"):
            cuts.append(disk.cut(tmp_path / "during"))

    with watched_disk(store.store.spark, Path(store.store.uri)) as disk:
        Producer(tmp_path / "inbox").send("T", "drained")
        store.job("run_cycle", START_MS, "--inbox", tmp_path / "inbox")
        with monkeypatch.context() as patch:
            patch.setattr(table_commit, "commit_after", cut_before_the_acknowledgement)
            store.put(START_MS, {"topic": "T", "body": "put"})
        chance = random.Random(1)
        cuts.append(disk.cut(tmp_path / "names", loses_names=True))
        cuts.append(disk.cut(tmp_path / "some", lambda _: chance.random() < 0.5))
    after = [reopened(store, directory) for directory in cuts]
    assert [bodies(each) for each in after] == [["drained", "put"]] * 3
    assert [damaged_tables(each.store) for each in after] == [[]] * 3
    after[0].job("run_cycle", START_MS, "--input", store.input({"topic": "T", "body": "next"}))
    assert bodies(after[0]) == ["drained", "put", "next"]
    assert after[0].store.snapshot().read(CONSUME_QUEUE).count() == 3


def test_compaction_and_checkpoint_survive_before_their_writer_flushes(
    store: StoreTables, tmp_path, monkeypatch
) -> None:
    def append(tables: StoreTables, number: int) -> list[int]:
        commit(tables, lambda at: Plan((at.append(CUTS, [(number, 0)]),)))
        return sorted(row.append_seq for row in tables.cuts.collect())

    for number in range(2):
        commit(store, lambda at, number=number: Plan((at.append(CUTS, [(number, 0)]),)))
    monkeypatch.setattr(table_commit, "flush_files", lambda *_, **__: None)
    with watched_disk(store.spark, Path(store.uri)) as disk:
        assert compact_and_vacuum.compact_table(store, CUTS) == 2
        store.delta(CUTS).update().write_checkpoint()
        cuts = [disk.cut(tmp_path / "all"), disk.cut(tmp_path / "checksums", is_checksum)]
    # Nothing has flushed the checkpoint, so the store continues although a cut can reach it.
    assert [next(each.glob("cuts/_delta_log/*.parquet")).stat().st_size > 0 for each in cuts] == [False, True]
    assert [append(StoreTables(store.spark, str(each)), 2) for each in cuts] == [[0, 1, 2]] * 2


def test_backup_is_the_previous_or_the_next_one(harness, tmp_path, monkeypatch) -> None:
    store, to, cuts, complete = harness(), tmp_path / "backup", [], backup_switch._complete

    def cut_after_the_switch_is_committed(*arguments):
        cuts.append(disk.cut(tmp_path / "during"))
        cuts.append(disk.cut(tmp_path / "during-names", loses_names=True))
        complete(*arguments)

    store.put(START_MS, {"topic": "T", "body": "old"})
    Backup(store.store, str(to), START_MS).copy(lambda _: None)
    store.put(START_MS, {"topic": "T", "body": "recent"})
    with watched_disk(store.store.spark, to) as disk, monkeypatch.context() as patch:
        patch.setattr(backup_switch, "_complete", cut_after_the_switch_is_committed)
        Backup(store.store, str(to), START_MS).copy(lambda _: None)
        cuts.append(disk.cut(tmp_path / "after", loses_names=True))
    assert [bodies(reopened(store, directory)) for directory in cuts] == [["old", "recent"]] * 3
