"""A commit follows a compatible winner with the same files, and keeps the checks of Delta's own writer."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.storage.store import table_commit
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.old_files import FENCE_PROPERTY, history_before, truncate_history
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import incompatibility, set_properties
from commitlake.pipelines.storage.store.tables import create_missing
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, CUTS, INGESTIONS, JOB_RUNS
from tests.storage.store.test_snapshot import expect_jobs


def write(store, plan, attempts=1):
    return commit(store, lambda at: Plan((plan(at),)), attempts)


def append_rows(store, *numbers):
    return write(store, lambda at: at.append(CUTS, [(number, 0) for number in numbers]))


def append_offset(store, group):
    return write(store, lambda at: at.append(CONSUMER_OFFSETS, [(group, "T", 0, "", 1, 0, 0)], key=group))


def data_files(store, table):
    return {path.name for path in Path(store.path(table)).rglob("part-*.parquet")}


def before_next_commit(monkeypatch, winner):
    """Run `winner` once, after the next commit has written its files and checked the latest version."""
    commit_after = table_commit.commit_after

    def overtaken(*arguments):
        monkeypatch.setattr(table_commit, "commit_after", commit_after)
        winner()
        commit_after(*arguments)

    monkeypatch.setattr(table_commit, "commit_after", overtaken)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("action", "is_compatible"),
    [
        ({"add": {"path": "new"}}, True),
        ({"remove": {"path": "other"}}, True),
        ({"txn": {"appId": "other", "version": 3}}, True),
        ({"remove": {"path": "g%3Da/mine"}}, False),
        ({"txn": {"appId": "mine", "version": 3}}, False),
        ({"metaData": {}}, False),
        ({"protocol": {}}, False),
    ],
)
def test_compatibility_of_a_winner(action, is_compatible):
    assert (incompatibility(["mine"], ["g=a/mine"], [DeltaCommit(1, [action])]) is None) == is_compatible


def test_files_are_reused_after_a_compatible_winner(store, monkeypatch):
    before_next_commit(monkeypatch, lambda: append_offset(store, "winner"))
    assert append_offset(store, "late").lost_races == 0
    assert sorted(row.group for row in store.snapshot().rows(CONSUMER_OFFSETS)) == ["late", "winner"]
    assert len(data_files(store, CONSUMER_OFFSETS)) == 2


def fence(store):
    set_properties(store.spark, store.uri, store.path(CUTS), {FENCE_PROPERTY: "new"})


@pytest.mark.parametrize("winner", [lambda store: append_rows(store, 1), fence], ids=["append", "fence"])
def test_loser_leaves_no_file(store, monkeypatch, winner):
    before_next_commit(monkeypatch, lambda: winner(store))
    with pytest.raises(CommitConflictError):
        append_rows(store, 99)
    assert 99 not in [row.append_seq for row in store.snapshot().rows(CUTS)]
    assert data_files(store, CUTS) == {file.name for file in store.snapshot().all_files(CUTS)}


@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted by a VACUUM", "a week old"])
def test_slow_writer_writes_its_files_again(store, monkeypatch, is_deleted):
    def delayed(table, change, *arguments):
        monkeypatch.undo()
        if is_deleted:
            Path(table.path, change.added[0].name).unlink()
        else:
            change = replace(change, begun_ms=change.begun_ms - 7 * 86_400_000)
        return table_commit.commit_change(table, change, *arguments)

    monkeypatch.setattr("commitlake.pipelines.storage.store.commit.commit_change", delayed)
    assert write(store, lambda at: at.append(CUTS, [(7, 0)]), attempts=2).lost_races == 1
    assert DeltaTable(store.path(CUTS)).to_pyarrow_table()["append_seq"].to_pylist() == [7]


def test_writer_conflicts_if_the_winners_history_was_deleted(store, monkeypatch):
    def purge_first(table, change, *arguments):
        monkeypatch.undo()
        purge_history(store)
        return table_commit.commit_change(table, change, *arguments)

    monkeypatch.setattr("commitlake.pipelines.storage.store.commit.commit_change", purge_first)
    with pytest.raises(CommitConflictError, match="history"):
        append_offset(store, "late")
    assert sorted(row.group for row in store.snapshot().rows(CONSUMER_OFFSETS)) == ["a", "b"]


def purge_history(store):
    """Commit for two other groups, and delete the commit files before the second."""
    for group in ("a", "b"):
        append_offset(store, group)
    table = store.delta(CONSUMER_OFFSETS)
    truncate_history(store.spark, table.path, table.newest().version)


def groups_for_other_readers(store):
    return sorted(DeltaTable(store.path(CONSUMER_OFFSETS)).to_pyarrow_table()["group"].to_pylist())


def test_commit_into_deleted_history_is_repeated(store, monkeypatch):
    before_next_commit(monkeypatch, lambda: purge_history(store))
    committed = write(
        store, lambda at: at.append(CONSUMER_OFFSETS, [("late", "T", 0, "", 1, 0, 0)], key="late"), attempts=2
    )
    assert groups_for_other_readers(store) == ["a", "b", "late"]
    assert (committed.lost_races, len(data_files(store, CONSUMER_OFFSETS))) == (1, 3)
    assert history_before(store.spark, store.path(CONSUMER_OFFSETS), 2) == []


def test_commit_counts_if_history_is_deleted_after_it(store, monkeypatch):
    commit_after = table_commit.commit_after

    def commit_then_purge(*arguments):
        monkeypatch.setattr(table_commit, "commit_after", commit_after)
        commit_after(*arguments)
        purge_history(store)

    monkeypatch.setattr(table_commit, "commit_after", commit_then_purge)
    append_offset(store, "early")
    assert groups_for_other_readers(store) == ["a", "b", "early"]


@pytest.mark.parametrize("zone", ["UTC", "Asia/Shanghai"])
def test_bookkeeping_runs_no_spark_job(store, monkeypatch, zone):
    store = StoreTables(cloned(store.spark), store.uri)
    store.spark.conf.set("spark.sql.session.timeZone", zone)
    monkeypatch.setattr("commitlake.pipelines.storage.store.commit.under_lock", lambda _, __, work: work())
    append_rows(store, 0)
    with expect_jobs(store.spark, 0):
        append_rows(store, 1)
        write(store, lambda at: at.replace(CUTS, [(7, 7)]))
        assert [tuple(row) for row in store.snapshot().rows(CUTS)] == [(7, 7)]
    assert next(DeltaTable(store.path(CUTS)).history(1))["operationMetrics"]["numOutputRows"] in (1, "1")


@pytest.mark.parametrize(
    ("table", "rows"),
    [
        (JOB_RUNS, [("job", "id", 5, 0.25, "ok", "secret " * 20), ("你好", "id", -1, 2.0, None, "short")]),
        (INGESTIONS, [{"seq": 1, "kind": "file", "name": "a", "fingerprint": "not indexed"}]),
    ],
    ids=["default columns", "listed columns"],
)
def test_driver_and_spark_write_the_same_statistics(store, table, rows):
    def statistics(written):
        append = store.snapshot().append_unnumbered if table is JOB_RUNS else store.snapshot().append
        write(store, lambda _: append(table, written))
        (added,) = (each["add"] for each in store.delta(table).newest().last_commit.actions if "add" in each)
        stats = json.loads(added["stats"])
        # Delta's releases end a truncated maximum with different characters.
        return {**stats, "maxValues": {name: str(value)[:32] for name, value in stats["maxValues"].items()}}

    assert statistics(rows) == statistics(frame_of(store.spark, rows, table.columns).coalesce(1))


def test_replacement_keeps_the_other_rows_of_a_file(store):
    for numbers in ((1, 2, 3), (4,), (0, 9)):
        append_rows(store, *numbers)
    committed = write(store, lambda at: at.replace(CUTS, [(5, 0)], between("append_seq", 3, 6)))
    assert committed.counts == {"cuts": 1}
    assert sorted(row.append_seq for row in store.cuts.collect()) == [0, 1, 2, 5, 9]


def test_rows_of_another_type_are_rejected(store):
    rows = store.spark.sql("SELECT '1' AS append_seq, 0L AS physical_offset")
    with pytest.raises(StoreError) as raised:
        write(store, lambda at: at.append(CUTS, rows))
    assert (raised.value.code, data_files(store, CUTS)) == ("TABLE_SCHEMA_MISMATCH", set())


def test_added_constraint_applies_to_rows_from_the_driver(store):
    store.spark.sql(
        f"ALTER TABLE delta.`{store.path(CUTS)}` ADD CONSTRAINT known CHECK (append_seq IS NOT NULL)"
    )
    append_rows(store, 1)
    with pytest.raises(Exception, match="DELTA_VIOLATE_CONSTRAINT"):
        append_rows(store, None)
    assert [row.append_seq for row in store.snapshot().rows(CUTS)] == [1]


def test_append_only_table_keeps_its_rows(store):
    write(store, lambda at: at.append(COMMITLOG, [{"segment": 0, "physical_offset": 0}]))
    with pytest.raises(Exception, match="DELTA_CANNOT_MODIFY_APPEND_ONLY"):
        write(store, lambda at: at.replace(COMMITLOG, []))
    assert store.snapshot().file_count(COMMITLOG) == 1


def test_table_is_not_created_over_data_files(store):
    append_rows(store, 1)
    store.remove(f"{store.path(CUTS)}/_delta_log")
    with pytest.raises(StoreError) as raised:
        create_missing(store, [CUTS])
    assert raised.value.code == "TABLE_LOST"


def test_table_with_many_files_is_listed_without_a_spark_job(store):
    def listed():
        with expect_jobs(store.spark, 0):
            at = store.snapshot()
            names = {file.name for file in at.listed_files(CONSUMER_OFFSETS)}
            assert [row.next_offset for row in at.rows(CONSUMER_OFFSETS, group="g7")] == [7]
        assert names == {
            uri.partition("consumer_offsets/")[2]
            for uri in DeltaTable(store.path(CONSUMER_OFFSETS)).file_uris()
        }
        return len(names)

    rows = [(f"g{number}", "T", 0, "", number, 0, 0) for number in range(60)]
    write(store, lambda at: at.append(CONSUMER_OFFSETS, rows, key="*"))
    assert listed() == 60  # from the commits
    write(store, lambda at: at.replace_partitions(CONSUMER_OFFSETS, [], {"group": ["g0", "g1"]}, key="*"))
    assert listed() == 58  # from the previous version
    store.delta(CONSUMER_OFFSETS).newest().write_checkpoint()
    append_offset(store, "new")
    forget_logs(store.spark)
    assert listed() == 59  # from the checkpoint


def test_files_of_a_replaced_table_are_not_those_remembered(new_store):
    def names(of):
        return {file.name for file in of.snapshot().listed_files(CONSUMER_OFFSETS)}

    store, other = new_store(), new_store()
    rows = [(f"g{number}", "T", 0, "", number, 0, 0) for number in range(60)]
    for each in (store, other):  # the same version, number of files and size
        write(each, lambda at: at.append(CONSUMER_OFFSETS, rows, key="*"))
    before, after = names(store), names(other)
    shutil.rmtree(store.path(CONSUMER_OFFSETS))
    shutil.copytree(other.path(CONSUMER_OFFSETS), store.path(CONSUMER_OFFSETS))
    assert names(store) == after != before
