"""A running job merges, checkpoints and cuts the tables that it writes, without holding up its commits."""

import threading
from pathlib import Path

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.maintenance.maintain import tiers
from commitlake.pipelines.maintenance.maintain.checkpoint_interval import INTERVAL
from commitlake.pipelines.maintenance.maintain.checkpoints import write_checkpoint
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.old_files import (
    REDACTION_APP_ID,
    history_before,
    truncate_history,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.table_commit import remove_files, set_properties
from commitlake.pipelines.workflows import housekeeping
from commitlake.pipelines.workflows.housekeeping import Housekeeping, housekeeping_afterwards
from commitlake.schemas import COMMITLOG, CUTS, REJECTED_MESSAGES
from tests.histories import SHORT, commit_versions, in_hours


def replace_rows(store, *numbers):
    for number in numbers:
        commit(store, lambda at, number=number: Plan((at.replace(CUTS, [(number, 0)]),)))


def checkpoints(store, table=CUTS):
    return sorted(int(path.name[:20]) for path in Path(store.path(table)).glob("_delta_log/0*.parquet"))


@pytest.mark.slow
def test_commits_leave_their_checkpoints_to_the_job(store, monkeypatch):
    monkeypatch.setattr(housekeeping, "PASS_SECONDS", 0)
    set_properties(store.spark, store.uri, store.path(CUTS), {INTERVAL: "3"})
    keeper = Housekeeping(Run("job", store.uri), maintains=False, is_repeating=True)
    with keeper.running():
        replace_rows(store, 1)
        keeper.start_due_steps()
        keeper._wait()
        replace_rows(store, 2, 3)
        assert checkpoints(store) == []
        keeper.finish()
        assert checkpoints(store) == [4]
    replace_rows(store, 4, 5)
    assert checkpoints(store) == [4, 6]


@pytest.mark.slow
def test_commit_does_not_wait_for_a_checkpoint(store, monkeypatch):
    replace_rows(store, 1)
    write = DeltaSnapshot.write_checkpoint

    def overtaken(snapshot, *arguments):
        writer = threading.Thread(target=replace_rows, args=(store, 2))
        writer.start()
        writer.join()
        write(snapshot, *arguments)

    monkeypatch.setattr(DeltaSnapshot, "write_checkpoint", overtaken)
    assert write_checkpoint(store, CUTS, 1)
    assert (checkpoints(store), store.snapshot().version(CUTS)) == ([1], 2)


@pytest.mark.slow
def test_late_checkpoint_does_not_bring_back_purged_statistics(store, monkeypatch):
    commit(store, lambda at: Plan((at.append(REJECTED_MESSAGES, [{"batch_id": "secret"}]),)))
    log, write = store.delta(REJECTED_MESSAGES), DeltaSnapshot.write_checkpoint

    def lands_after_an_erasure(snapshot, *arguments):
        monkeypatch.setattr(DeltaSnapshot, "write_checkpoint", write)
        write(snapshot, *arguments)
        late = Path(log.local_log, f"{snapshot.version:020d}.checkpoint.parquet")
        content = late.read_bytes()
        remove_files(log, {file.name for file in snapshot.all_files()}, REDACTION_APP_ID)
        truncate_history(store.spark, log.path, snapshot.version + 1)
        late.write_bytes(content)

    monkeypatch.setattr(DeltaSnapshot, "write_checkpoint", lands_after_an_erasure)
    write_checkpoint(store, REJECTED_MESSAGES, 1)
    assert (history_before(store.spark, log.path, 2), checkpoints(store, REJECTED_MESSAGES)) == ([], [2])


@pytest.mark.slow
def test_only_written_tables_are_merged_and_cut(harness, monkeypatch):
    scenario = harness(**SHORT)
    store = scenario.store
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    monkeypatch.setattr(housekeeping, "system_time_ms", lambda: in_hours(2))
    for _ in range(2):
        scenario.append({})
    with housekeeping_afterwards(Run("job", store.uri), maintains=False):
        replace_rows(store, 1, 2)
    assert len([*Path(store.path(CUTS)).glob("part-*")]) == 1
    assert (store.snapshot().file_count(COMMITLOG), commit_versions(store, COMMITLOG)) == (2, [0, 1, 2])
    with housekeeping_afterwards(Run("job", store.uri), maintains=False):
        scenario.append({})
    assert (store.snapshot().file_count(COMMITLOG), len(scenario.rows())) == (1, 3)


@pytest.mark.slow
@pytest.mark.parametrize("maintains", [False, True])
def test_failure_fails_only_a_job_that_maintains(store, monkeypatch, capsys, maintains):
    monkeypatch.setattr(housekeeping, "cut_history", lambda *_, **__: 1 / 0)
    keeper = Housekeeping(Run("job", store.uri), maintains)
    with keeper.running():
        replace_rows(store, 1)
        keeper.finish()
    assert (keeper.failure is not None) == maintains
    assert "division by zero" in capsys.readouterr().err
