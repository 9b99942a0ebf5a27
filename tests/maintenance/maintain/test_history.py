"""`historyReservedTime` deletes old versions and replaced files, and nothing else."""

import os
import re
import shutil
from pathlib import Path

import duckdb
import pytest
from deltalake import DeltaTable
from pyspark.errors import AnalysisException

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.spark_internals.delta_checkpoints import DeltaCheckpoint
from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import HISTORY_PROPERTY, LogFile, forget_logs
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.maintenance.maintain import history, tiers
from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import vacuum
from commitlake.pipelines.maintenance.maintain.history import cut_history, expired_commits, first_checkpoint
from commitlake.pipelines.maintenance.maintain.purge import Purge
from commitlake.pipelines.replication.replicate.master_settings import adopted
from commitlake.pipelines.storage.rocketmq.settings import Settings, setting_violation
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.connect import TIME_TRAVEL_LIMIT
from commitlake.pipelines.storage.store.history import (
    TOMBSTONE_RETENTION,
    property_changes,
    record_history,
    requested_seconds,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.planned import expect_no_rows_lost
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import COMMITLOG, CUTS
from tests.harness import START_MS
from tests.histories import SHORT, checkpoint_twice, commit_versions, cut_everything, in_hours
from tests.stored import table_rows

OURS = {HISTORY_PROPERTY: "3600", TOMBSTONE_RETENTION: "interval 3600 seconds"}


def replace_rows(store, *numbers):
    for number in numbers:
        commit(store, lambda at, number=number: Plan((at.replace(CUTS, [(number, 0)]),)))


def data_files(store, table=CUTS):
    return {path.name for path in Path(store.path(table)).rglob("part-*.parquet")}


def backdate(store, table, versions, hours):
    for version in versions:
        os.utime(Path(store.path(table), "_delta_log", commit_file(version)), (in_hours(-hours) / 1_000,) * 2)
    forget_logs(store.spark)


@pytest.mark.parametrize(
    ("text", "is_valid"),
    [("1", True), ("0.25", True), (".5", True), ("720", True), ("0", False), ("0,5", False), ("1h", False),
     ("nan", False), ("1e1", False), ("-1", False), ("721", False)],
)  # fmt: skip
def test_setting_takes_hours_with_a_fraction(text, is_valid):
    assert (setting_violation("historyReservedTime", text) is None) == is_valid


@pytest.mark.parametrize(("hours", "warns"), [("0.99", True), ("1", False)])
def test_history_below_an_hour_warns(hours, warns):
    assert bool(Settings.of({"historyReservedTime": hours}).history_warnings) == warns


@pytest.mark.parametrize(
    ("settings", "properties", "changes"),
    [
        ({}, {}, {}),
        (SHORT, {}, OURS),
        (SHORT, OURS, {}),
        ({"historyReservedTime": "2"}, OURS, {HISTORY_PROPERTY: "7200", TOMBSTONE_RETENTION: "interval 7200 seconds"}),
        ({}, OURS, dict.fromkeys(OURS)),
        (SHORT, {TOMBSTONE_RETENTION: "interval 3 days"}, {}),
        (SHORT, {**OURS, TOMBSTONE_RETENTION: "interval 3 days"}, {HISTORY_PROPERTY: None}),
        ({}, {**OURS, TOMBSTONE_RETENTION: "interval 3 days"}, {HISTORY_PROPERTY: None}),
        (SHORT, {**OURS, "delta.logRetentionDuration": "interval 60 days"}, dict.fromkeys(OURS)),
        (SHORT, {"delta.enableExpiredLogCleanup": "FALSE"}, {}),
    ],
)  # fmt: skip
def test_properties_follow_the_setting_unless_a_user_has_set_them(settings, properties, changes):
    assert property_changes(requested_seconds(Settings.of(settings)), properties) == changes


@pytest.mark.parametrize(
    ("own", "masters", "expected"), [("1", "2", "2"), ("2", "1", "2"), (None, "1", None), ("24", None, "24")]
)
def test_promotion_never_shortens_the_history(own, masters, expected):
    both = (Settings.of({} if each is None else {"historyReservedTime": each}) for each in (own, masters))
    assert adopted(*both).given.get("historyReservedTime") == expected


@pytest.mark.parametrize(
    ("own", "masters", "expected"), [("0", "24", "24"), (None, "24", None), ("0", "-1", "-1")]
)
def test_promotion_never_shortens_the_wait_for_groups(own, masters, expected):
    both = (Settings.of({} if each is None else {"unreadReservedTime": each}) for each in (own, masters))
    assert adopted(*both).given.get("unreadReservedTime") == expected


@pytest.mark.parametrize(("before_ms", "expected"), [(9, []), (10, [4]), (25, [4, 5]), (99, [4, 5, 6])])
def test_version_that_was_the_latest_at_the_limit_is_the_last_expired(before_ms, expected):
    files = {commit_file(version): LogFile(1, 10 * (version - 3)) for version in (4, 5, 6)}
    assert list(expired_commits(files, range(4, 7), before_ms)) == expected


@pytest.mark.parametrize(
    ("limit", "damaged", "expected"),
    [(99, (), (20, 30)), (19, (), (10, 30)), (9, (), None), (99, (30,), (10, 20)), (99, (20,), (10, 30)),
     (99, (10, 20), None)],
)  # fmt: skip
def test_log_starts_at_an_intact_checkpoint_before_the_last(limit, damaged, expected):
    checkpoints = [DeltaCheckpoint(version, {}, None, False) for version in (30, 20, 10)]
    chosen = first_checkpoint(checkpoints, limit, lambda each: each.version not in damaged)
    assert (chosen and tuple(each.version for each in chosen)) == expected


def test_default_week_is_not_cut(store):
    replace_rows(store, 1, 2)
    assert cut_history(store, CUTS, in_hours(1_000)).freed_bytes == 0
    assert (len(data_files(store)), HISTORY_PROPERTY in store.delta(CUTS).newest().properties) == (2, False)


def test_cut_keeps_the_versions_within_the_history_and_uncommitted_files(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2, 3, 4)
    uncommitted = Path(store.path(CUTS), "part-uncommitted.parquet")
    uncommitted.touch()
    os.utime(uncommitted, (0, 0))
    backdate(store, CUTS, range(4), hours=2)
    planned = cut_history(store, CUTS, in_hours(0), dry_run=True)
    assert len(data_files(store)) == 5
    cut = cut_history(store, CUTS, in_hours(0))
    assert (cut.through, cut.freed_bytes, len(data_files(store))) == (3, planned.freed_bytes, 3)
    assert uncommitted.exists()
    assert cut_history(store, CUTS, in_hours(0)).freed_bytes == 0 < cut.freed_bytes
    assert DeltaTable(store.path(CUTS), version=3).to_pyarrow_table()["append_seq"].to_pylist() == [3]


@pytest.mark.slow
def test_time_travel_works_within_the_history_and_names_the_setting_before_it(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2, 3)
    for version, hours in enumerate((5, 4, 2)):
        backdate(store, CUTS, [version], hours)
    cut_history(store, CUTS, in_hours(0))

    def rows_at(hours):
        past = StoreTables(store.spark, store.uri)
        past.as_of_ms = in_hours(-hours)
        return [row.append_seq for row in past.cuts.collect()]

    assert rows_at(1.5) == [2]
    with pytest.raises(BadInput, match=r"starts at \d{4}-.*historyReservedTime") as raised:
        rows_at(3)
    assert raised.value.code == "AS_OF_TOO_EARLY"


@pytest.mark.slow
def test_cut_log_starts_at_a_checkpoint_and_other_readers_open_it(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2, 3)
    cut_everything(store, [CUTS])
    replace_rows(store, 4)
    assert commit_versions(store, CUTS)[0] == 3
    assert not [name for name in os.listdir(f"{store.path(CUTS)}/_delta_log") if f"{2:020d}" in name]
    assert [tuple(row) for row in table_rows(store, "cuts")] == [(4, 0)]
    assert duckdb.from_arrow(DeltaTable(store.path(CUTS)).to_pyarrow_dataset()).fetchall() == [(4, 0)]
    forget_logs(store.spark)
    assert store.snapshot().transaction_version(CUTS) == 3


@pytest.mark.slow
def test_unsetting_restores_the_properties(new_store):
    store = new_store(**SHORT)
    before = dict(store.delta(CUTS).newest().properties)
    replace_rows(store, 1, 2)
    cut_history(store, CUTS, in_hours(2))
    assert store.delta(CUTS).newest().properties == before | OURS
    Store(store.spark, store.uri).change_settings({"historyReservedTime": 2.5})
    assert store.delta(CUTS).newest().properties[HISTORY_PROPERTY] == "9000"
    Store(store.spark, store.uri).change_settings({"historyReservedTime": None})
    assert store.delta(CUTS).newest().properties == before


def test_history_beyond_the_week_is_recorded_before_anything_expires(new_store):
    store = new_store(historyReservedTime="720")
    cut_history(store, CUTS, in_hours(0))
    assert store.delta(CUTS).newest().removed_file_retention_ms == 720 * 3_600_000


def test_users_retention_wins(new_store):
    store = new_store(**SHORT)
    set_properties(store.spark, store.uri, store.path(CUTS), {TOMBSTONE_RETENTION: "interval 3 days"})
    replace_rows(store, 1, 2)
    cut_history(store, CUTS, in_hours(2))
    assert len(data_files(store)) == 2


@pytest.mark.slow
def test_restored_file_stays(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2)
    store.spark.sql(f"RESTORE TABLE delta.`{store.path(CUTS)}` TO VERSION AS OF 1")
    cut_history(store, CUTS, in_hours(2))
    assert ([row.append_seq for row in table_rows(store, "cuts")], len(data_files(store))) == ([1], 1)


@pytest.mark.slow
def test_damaged_checkpoint_is_not_the_first(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2)
    checkpoint_twice(store, CUTS)
    Path(store.path(CUTS), "_delta_log", checkpoint_file(2)).write_bytes(b"PAR1")
    cut_history(store, CUTS, in_hours(2))
    assert commit_versions(store, CUTS)[0] == 0


@pytest.mark.slow
def test_interrupted_cut_is_completed_by_the_next(new_store, monkeypatch):
    store, delete = new_store(**SHORT), history.delete_in_bulk
    replace_rows(store, 1, 2, 3, 4)
    checkpoint_twice(store, CUTS)

    def killed_after_one_file(spark, directory, names):
        if existing := [name for name in names if Path(directory, name).exists()]:
            delete(spark, directory, existing[:1])
            raise SystemExit(9)
        return []

    monkeypatch.setattr(history, "delete_in_bulk", killed_after_one_file)
    kills = 0
    while True:
        try:
            cut_history(store, CUTS, in_hours(2))
            break
        except SystemExit:
            kills += 1
            assert [row.append_seq for row in table_rows(store, "cuts")] == [4]
    assert (kills, commit_versions(store, CUTS)[0], len(data_files(store))) == (7, 4, 1)


@pytest.mark.slow
def test_process_follows_checkpoints_that_another_has_written_and_cut(new_store, tmp_path):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2, 3)
    # Another process's work on a copy leaves this one's cached snapshot alone.
    shutil.copytree(store.uri, tmp_path / "other")
    other = StoreTables(store.spark, str(tmp_path / "other"))
    log = Path(store.path(CUTS), "_delta_log")
    for version in (2, 3):
        other.delta(CUTS).at_version(version).write_checkpoint()
        shutil.copy(Path(other.path(CUTS), "_delta_log", checkpoint_file(version)), log)
    for version in (0, 1):
        (log / commit_file(version)).unlink()
    assert store.delta(CUTS).newest().checkpoint_version == 3


@pytest.mark.slow
def test_log_keeps_the_commit_of_its_last_append(harness, monkeypatch):
    scenario = harness(**SHORT)
    for _ in range(3):
        scenario.append({})
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    tiers.merge_small_files(scenario.store, COMMITLOG)
    cut_everything(scenario.store, [COMMITLOG])
    assert (commit_versions(scenario.store, COMMITLOG)[0], len(data_files(scenario.store, COMMITLOG))) == (
        0,
        1,
    )
    scenario.append({})
    cut_everything(scenario.store, [COMMITLOG])
    assert commit_versions(scenario.store, COMMITLOG)[0] == 7
    assert scenario.put(START_MS, {"topic": "T"})["appended"] == 1
    assert len(scenario.rows()) == 5


@pytest.mark.slow
def test_files_that_a_repair_needs_stay(harness, monkeypatch):
    scenario = harness(**SHORT)
    store = scenario.store
    for _ in range(2):
        scenario.append({})
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    tiers.merge_small_files(store, COMMITLOG)
    (output,) = store.snapshot().all_files(COMMITLOG)
    Path(store.path(COMMITLOG), output.name).write_bytes(b"")
    assert "damaged" in cut_history(store, COMMITLOG, in_hours(2)).warning
    scenario.job("validate", START_MS, "--repair", "--suite", "log")
    assert len(scenario.rows()) == 2


@pytest.mark.slow
def test_printed_restore_works_after_the_history_has_passed(harness):
    scenario = harness(**SHORT)
    store, session = scenario.store, cloned(scenario.store.spark)
    session.conf.unset(TIME_TRAVEL_LIMIT)  # as in a user's own session
    for _ in range(2):
        scenario.append({})
    record_history(store, COMMITLOG, 3_600)
    table = f"delta.`{store.path(COMMITLOG)}`"
    session.sql(f"ALTER TABLE {table} SET TBLPROPERTIES ('delta.appendOnly' = 'false')")
    session.sql(f"DELETE FROM {table} WHERE append_seq = 1")
    backdate(store, COMMITLOG, commit_versions(store, COMMITLOG), hours=2)
    assert cut_history(store, COMMITLOG, in_hours(0)).warning is not None
    Purge(Run("maintain", store.uri, quiet=True), dry_run=False).of_store([COMMITLOG])
    assert len(data_files(store, COMMITLOG)) == 2

    with pytest.raises(StoreError) as raised:
        expect_no_rows_lost(store.snapshot())
    *settings, restore = re.search(
        r"`(SET [^`]+)` and then `(RESTORE .* OF \d+)`", str(raised.value)
    ).groups()
    with pytest.raises(AnalysisException, match="TIME_TRAVEL_BEYOND"):
        session.sql(restore)
    for statement in (*settings, restore):
        session.sql(statement)
    assert scenario.put(START_MS, {"topic": "T"})["appended"] == 1
    assert len(scenario.rows()) == 3


@pytest.mark.slow
def test_vacuum_deletes_week_old_uncommitted_files_of_a_cut_table(new_store):
    store = new_store(**SHORT)
    replace_rows(store, 1, 2)
    cut_everything(store, [CUTS])
    for name, days in (("part-old.parquet", 8), ("part-recent.parquet", 6)):
        Path(store.path(CUTS), name).write_bytes(b"12345")
        os.utime(Path(store.path(CUTS), name), (in_hours(-24 * days) / 1_000,) * 2)
    # A week later, the first commit is as recent as the history.
    backdate(store, CUTS, commit_versions(store, CUTS), hours=-24 * 8)
    assert vacuum(store, CUTS, dry_run=False, now_ms=in_hours(24 * 8)) == 5
    assert "part-recent.parquet" in data_files(store)


@pytest.mark.slow
def test_maintain_cuts_the_history(harness):
    scenario = harness(**SHORT)
    replace_rows(scenario.store, 1, 2, 3)
    backdate(scenario.store, CUTS, range(4), hours=2)
    assert scenario.job("maintain", START_MS).result["bytes_freed"] > 0
    assert len(data_files(scenario.store)) == 1
