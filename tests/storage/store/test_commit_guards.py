"""No commit takes a version whose commit file was lost, so a repair can still restore that commit."""

import json
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.flushing import hadoop_checksum
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table, vacuum
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.table_commit import remove_files, set_properties
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import COMMITLOG, CUTS, JOB_RUNS
from tests.harness import START_MS


def lose_last_commit(store, table):
    lost = Path(store.path(table), "_delta_log", commit_file(store.delta(table).update().version))
    lost.unlink()
    forget_logs(store.spark)
    return lost


def append(store, table):
    if table.numbered_by == "nothing":
        commit(store, lambda at: Plan((at.append_unnumbered(table, [{"job": "put"}]),)))
    else:
        commit(store, lambda at: Plan((at.append(table, [{"append_seq": 1}]),)))


@pytest.mark.parametrize("table", [CUTS, JOB_RUNS], ids=lambda table: table.name)
def test_no_kind_of_commit_takes_a_lost_version(store, table):
    for _ in range(3):
        append(store, table)
    lost = lose_last_commit(store, table)
    files = set(Path(store.path(table)).glob("*.parquet"))

    for change in (
        lambda: append(store, table),
        lambda: compact_table(store, table),
        lambda: set_properties(store.spark, store.uri, store.path(table), {"commitlake.fence": "1"}),
        lambda: remove_files(store.delta(table), {file.name for file in files}, None),
        lambda: vacuum(store, table, dry_run=False, now_ms=system_time_ms() + 30 * 86_400_000),
    ):
        with pytest.raises(StoreError) as raised:
            change()
        assert raised.value.code == "DELTA_COMMIT_MISSING"
    assert not lost.exists()
    assert set(Path(store.path(table)).glob("*.parquet")) == files


@pytest.mark.slow
def test_lost_append_survives_maintenance(harness):
    running = harness()
    for body in "abc":
        running.put(START_MS, {"topic": "T", "body": body})
    lose_last_commit(running.store, COMMITLOG)

    assert running.job("maintain", START_MS, exit_status=1).result["error_code"] == "DELTA_COMMIT_MISSING"
    running.job("validate", START_MS, "--repair")
    running.job("maintain", START_MS)
    assert running.bodies() == ["a", "b", "c"]


@pytest.mark.slow
def test_lost_compaction_is_restored_as_a_compaction(harness):
    running = harness()
    store = running.store
    for _ in range(2):
        append(store, CUTS)
    store.spark.sql(f"OPTIMIZE {delta_table(store.path(CUTS))}")
    lose_last_commit(store, CUTS)

    assert "another tool" not in running.run("validate", START_MS, "--repair").stderr
    assert not store.delta(CUTS).update().last_commit.changes_rows
    assert (store.snapshot().file_count(CUTS), len(store.snapshot().rows(CUTS))) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("has_data_file", "rows"), [(True, 2), (False, 1)])
def test_lost_record_of_a_run_never_blocks_its_table(harness, has_data_file, rows):
    running = harness()
    store = running.store
    for _ in range(2):
        append(store, JOB_RUNS)
    last = store.delta(JOB_RUNS).update().last_commit
    lost = lose_last_commit(store, JOB_RUNS)
    # As for a table of more than 50 files.
    checksum = json.loads(lost.with_suffix(".crc").read_text())
    del checksum["allFiles"]
    lost.with_suffix(".crc").write_text(json.dumps(checksum))
    hadoop_checksum(lost.with_suffix(".crc")).unlink(missing_ok=True)
    if not has_data_file:
        (name,) = (action["add"]["path"] for action in last.actions if "add" in action)
        Path(store.path(JOB_RUNS), name).unlink()

    running.job("validate", START_MS, "--repair", "--suite", "settings")
    append(store, JOB_RUNS)
    assert store.job_runs.where("job = 'put'").count() == rows + 1
