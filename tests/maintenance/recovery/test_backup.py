"""A backup taken during writes is a valid, usable store."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import checkpoint
from commitlake.pipelines.maintenance.recovery import backup as module
from commitlake.pipelines.maintenance.recovery.backup import Backup
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.store.backup_switch import BACKUP_FILE
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE, PROGRESS, QUEUE_BOUNDS, TABLES, Table
from tests.conftest import JobRun
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.maintenance.retention.test_expire import FOUR, messages, old_store
from tests.storage.dispatch.log_rows import append

MESSAGE = {"properties": "UNIQ_KEY\x01u\x02"}
Backed = Callable[..., JobRun]


def offsets(store: StoreTables, table: Table) -> list[int]:
    return sorted(row.physical_offset for row in store.read(table).select("physical_offset").collect())


def statuses(directory: Path) -> str:
    return json.loads((directory / BACKUP_FILE).read_text())["status"]


def copy(store: StoreTables, to: Path) -> module.CopyCounts:
    return Backup(store, str(to), START_MS).copy(lambda _: None)


@pytest.fixture
def filled(harness: Callable[..., StoreHarness]) -> StoreHarness:
    store = harness()
    store.put(START_MS, {"topic": "T", "keys": "k"}, {"topic": "T", "delay_level": 2}, {"topic": "%RETRY%g"})
    store.job("topics", START_MS, "create-group", "g")
    store.job("dispatch", START_MS)
    return store


@pytest.mark.nightly
@pytest.mark.slow
def test_backup_is_a_usable_store_and_is_incremental(filled: StoreHarness, tmp_path: Path) -> None:
    to = tmp_path / "backup"
    first = filled.job("backup", START_MS, "--to", to).result
    assert (first["tables"], first["already"], first["append_seq"]) == (len(TABLES), 0, 0)
    again = filled.job("backup", START_MS, "--to", to).result
    assert (again["bytes"] < first["bytes"], again["append_seq"]) == (True, 0)
    filled.put(START_MS + 1, {"topic": "T"})
    later = filled.job("backup", START_MS, "--to", to).result
    assert later["append_seq"] == 1
    assert 0 < later["files"] < first["files"]

    restored = tmp_path / "restored"
    copied = StoreHarness(filled.commitlake, StoreTables(filled.store.spark, str(to)), tmp_path)
    copied.job("backup", START_MS, "--to", restored)
    harness = StoreHarness(filled.commitlake, StoreTables(filled.store.spark, str(restored)), tmp_path)
    assert harness.job("validate", START_MS, "--full").result["broken"] == 0
    assert harness.rows() == filled.rows()
    harness.put(START_MS + 2, {"topic": "T"})
    assert harness.job("dispatch", START_MS).result["queue_entries"] == 2
    assert harness.deliver(START_MS + 10_000)["delivered"] == 1
    harness.assert_log_invariants()
    onward = harness.job(
        "backup", START_MS, "--to", to
    ).result  # a copy that went on is the same store with more in it
    assert onward["append_seq"] == 3
    other = filled.job("backup", START_MS, "--to", to, exit_status=2)
    assert other.result["error_code"] == "BACKUP_DIVERGED"


@pytest.mark.nightly
@pytest.mark.slow
def test_backup_during_commits_is_crash_consistent(
    store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    append(store, MESSAGE)
    commit(store, plan_dispatch)
    version = Snapshot.version
    moments = iter([PROGRESS, CONSUME_QUEUE, QUEUE_BOUNDS, COMMITLOG])
    moment = next(moments)

    def pinned_and_overtaken(at: Snapshot, table: Table) -> int:
        nonlocal moment
        found = version(at, table)
        if table == moment and table.name not in seen:
            seen.add(table.name)
            moment = next(moments, None)
            with monkeypatch.context() as others:
                others.setattr(Snapshot, "version", version)
                append(store, MESSAGE)
                commit(store, plan_dispatch)
        return found

    seen: set[str] = set()
    monkeypatch.setattr(Snapshot, "version", pinned_and_overtaken)
    planned = Backup(store, str(tmp_path / "backup"), START_MS)
    monkeypatch.undo()
    assert len(seen) == 4
    planned.copy(lambda _: None)
    copied = StoreTables(store.spark, str(tmp_path / "backup"))
    assert planned.append_seq == 3  # all but the append after the log was pinned
    commit(copied, plan_dispatch)
    append(copied, MESSAGE)
    commit(copied, plan_dispatch)
    assert offsets(copied, CONSUME_QUEUE) == offsets(copied, COMMITLOG) == [0, 100, 200, 300, 400]


@pytest.mark.slow
def test_killed_first_backup_is_unusable_until_repeated(
    filled: StoreHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    to = tmp_path / "backup"
    copy_file = Backup.copy_one

    def killed_after(files: int) -> Callable[[Backup, module.BackupFile], bool]:
        left = iter(range(files))

        def copy_or_die(backup: Backup, file: module.BackupFile) -> bool:
            if next(left, None) is None:
                raise StoreError("killed")
            return copy_file(backup, file)

        return copy_or_die

    for files in (3, 30):  # among the data files, and among the logs
        with monkeypatch.context() as killing:
            killing.setattr(Backup, "copy_one", killed_after(files))
            filled.job("backup", START_MS, "--to", to, exit_status=1)
        for job in ("dispatch", "create_store"):
            rejected = filled.commitlake(job, "--store", to)
            assert rejected.exit_status == 2
            assert f"The backup at {to} is not complete" in rejected.stderr
    assert statuses(to) == "copying"
    truncated = next((to / "commitlog").glob("*/*.parquet"), None) or next(
        (to / "commitlog").glob("*.parquet")
    )
    truncated.write_bytes(truncated.read_bytes()[:10])
    filled.job("backup", START_MS, "--to", to)
    assert statuses(to) == "complete"
    assert StoreTables.open(filled.store.spark, str(to)).commitlog.count() == 3


@pytest.mark.slow
def test_backup_from_a_checkpoint_keeps_progress_valid(store: StoreTables, tmp_path: Path) -> None:
    append(store, MESSAGE)
    commit(store, plan_dispatch)
    often = "SET TBLPROPERTIES ('delta.checkpointInterval' = '2')"
    store.spark.sql(f"ALTER TABLE delta.`{store.path(COMMITLOG)}` {often}")
    for _ in range(3):
        append(store, MESSAGE)
    log = "commitlog/_delta_log"
    Path(store.uri, log, f"{0:020d}.json").unlink()  # as Delta does after a month
    assert list(Path(store.uri, log).glob("*4.checkpoint*.parquet"))
    copy(store, tmp_path / "backup")
    copied = StoreTables(store.spark, str(tmp_path / "backup"))
    assert offsets(copied, COMMITLOG) == [0, 100, 200, 300]
    assert commit(copied, plan_dispatch).counts["consume_queue"] == 3
    assert offsets(copied, CONSUME_QUEUE) == [0, 100, 200, 300]


@pytest.mark.slow
def test_existing_files_are_not_copied_again(filled: StoreHarness, tmp_path: Path) -> None:
    """The documented shortcut for large stores: copy the data files first, without the Delta logs."""
    to = tmp_path / "backup"
    shutil.copytree(filled.store.uri, to, ignore=shutil.ignore_patterns("_delta_log"))
    done = filled.job("backup", START_MS, "--to", to).result
    assert 0 < done["already"] < done["files"] + done["already"]
    copied = StoreHarness(filled.commitlake, StoreTables(filled.store.spark, str(to)), tmp_path)
    assert copied.rows() == filled.rows()
    assert copied.job("validate", START_MS, "--full").result["broken"] == 0


def test_plain_copy_of_a_store_is_rejected_as_destination(filled: StoreHarness, tmp_path: Path) -> None:
    shutil.copytree(filled.store.uri, tmp_path / "copy")
    run = filled.job("backup", START_MS, "--to", tmp_path / "copy", exit_status=2)
    assert "is not empty and holds no backup" in run.stderr


@pytest.mark.parametrize(
    ("to", "code"),
    [
        ("store1/inside", "BACKUP_OVERLAPS_STORE"),
        ("", "BACKUP_OVERLAPS_STORE"),
        ("full", "BACKUP_DESTINATION_NOT_EMPTY"),
    ],
)
def test_foreign_directory_is_rejected(store: StoreTables, commitlake: Backed, to: str, code: str) -> None:
    directory = Path(store.uri).parent / to
    (directory.parent / "full").mkdir(exist_ok=True)
    (directory.parent / "full" / "mine.txt").write_text("x")
    run = commitlake("backup", "--store", store.uri, "--to", directory)
    assert run.exit_status == 2
    assert run.result["error_code"] == code


def test_backup_of_another_store_is_not_overwritten(store: StoreTables, tmp_path: Path) -> None:
    copy(store, tmp_path / "backup")
    note = tmp_path / "backup" / BACKUP_FILE
    said = json.loads(note.read_text())
    said["tables"]["commitlog"]["id"] = "another"
    note.write_text(json.dumps(said))
    note.with_name(f".{BACKUP_FILE}.crc").unlink()
    with pytest.raises(BadInput, match="holds a backup of another store"):
        copy(store, tmp_path / "backup")


@pytest.mark.slow
def test_recurring_backup_drops_expired_files_and_old_commits(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    one, to = old_store(harness, *messages(30)), tmp_path / "backup"
    copy(one.store, to)
    first_commit = to / "commitlog" / "_delta_log" / f"{0:020d}.json"
    assert (first_commit.exists(), len(list(to.glob("commitlog/segment=0/*.parquet")))) == (True, 1)
    assert apply_retention(one.store.uri, FOUR, 72).segments > 1
    one.put(FOUR, {"topic": "T"})
    one.job("dispatch", FOUR)
    checkpoint(one.store, COMMITLOG, min_commits=1)
    for _ in range(2):  # the first keeps the commits since the previous backup
        copy(one.store, to)
    assert (first_commit.exists(), list(to.glob("commitlog/segment=0/*"))) == (False, [])
    copied = StoreHarness(one.commitlake, StoreTables(one.store.spark, str(to)), tmp_path)
    assert copied.rows() == one.rows()
    assert copied.job("validate", FOUR, "--full").result["broken"] == 0
