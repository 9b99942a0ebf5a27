"""Another tool's write to a store is refused by the table, or stops the jobs until a repair has undone it."""

import duckdb
import polars as pl
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import DeltaError

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.storage.store import commit_safety
from commitlake.pipelines.storage.store.foreign_changes import ForeignChange, first_foreign_change
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, PARKED, PROGRESS, TOPICS
from tests.harness import START_MS
from tests.storage.store.test_formats import unpack_release  # noqa: F401
from tests.stored import table_rows

CONSUME = (
    "--group",
    "g",
    "--topic",
    "T",
    "--from",
    "first",
    "--listener",
    "tests.storage.store.listeners:accept",
)
INSERT = "INSERT INTO {} (topic, body) VALUES ('orders', X'78')"


def commit(operation, changes_rows=True, app_id=None, **parameters):
    actions = [{"commitInfo": {"operation": operation, "operationParameters": parameters}}]
    actions.append({"add": {"path": "a.parquet", "dataChange": changes_rows}})
    return actions + ([{"txn": {"appId": app_id, "version": 0}}] if app_id else [])


OWN, OF_GROUP = commit("WRITE", app_id="topics"), commit("WRITE", app_id="topics:g")
UPDATE, OPTIMIZE = commit("UPDATE"), commit("OPTIMIZE", changes_rows=False)


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ([OWN, OF_GROUP, OPTIMIZE], None),
        ([OWN, UPDATE, OPTIMIZE], ForeignChange(1, "UPDATE")),
        ([OWN, commit("DELETE"), UPDATE], ForeignChange(1, "DELETE")),
        ([OWN, commit("WRITE", app_id="a stream")], ForeignChange(1, "WRITE")),
        ([UPDATE, OWN], None),
        ([OWN, OWN, commit("RESTORE", version="0")], None),
        ([OWN, UPDATE, commit("RESTORE", version=0)], None),
        ([OWN, UPDATE, UPDATE, commit("RESTORE", version=1)], ForeignChange(1, "UPDATE")),
        ([OWN, UPDATE, OWN, commit("RESTORE", version=1)], ForeignChange(1, "UPDATE")),
        ([OWN, UPDATE, commit("RESTORE", version=None, timestamp="2027-01-01")], ForeignChange(1, "UPDATE")),
    ],
)
def test_first_foreign_change(history, expected):
    commits = [DeltaCommit(version, actions) for version, actions in enumerate(history)]
    assert first_foreign_change("topics", reversed(commits)) == expected


def assert_refuses_insert(spark, table):
    with pytest.raises(Exception, match="only_commitlake_may_append"):
        spark.sql(INSERT.format(table))


def test_log_refuses_an_insert_and_stays_readable(harness):
    running = harness()
    running.put(START_MS, {"topic": "T", "body": "a"})
    path = running.store.path(COMMITLOG)
    assert_refuses_insert(running.store.spark, delta_table(path))
    empty = pa.table(DeltaTable(path).scan()).schema
    with pytest.raises(DeltaError):
        write_deltalake(path, pa.Table.from_pylist([{"topic": "T"}], empty), mode="append")

    log = DeltaTable(path).to_pyarrow_dataset()  # noqa: F841
    assert duckdb.sql("SELECT body FROM log").fetchall() == [(b"a",)]
    assert pl.read_delta(path)["body"].to_list() == [b"a"]


def test_earlier_log_gets_the_constraint_with_its_next_append(harness):
    running = harness()
    store = running.store
    set_properties(
        store.spark, store.uri, store.path(COMMITLOG), dict.fromkeys(COMMITLOG.constraint_properties)
    )
    running.put(START_MS, {"topic": "T", "body": "a"})
    assert_refuses_insert(store.spark, delta_table(store.path(COMMITLOG)))


@pytest.mark.slow
@pytest.mark.parametrize("release", ["6894987", "d1cda8d"])
def test_registered_log_of_a_release_refuses_an_insert(spark, commitlake, unpack_release, release):  # noqa: F811
    unpack_release(release)
    try:
        assert commitlake("register", "--store", "store", "--database", "released").exit_status == 0
        assert_refuses_insert(spark, "released.commitlog")
        assert pl.read_delta("store/commitlog").height == spark.table("released.commitlog").count()
    finally:
        spark.sql("DROP DATABASE IF EXISTS released CASCADE")


@pytest.mark.slow
def test_earlier_store_is_registered_without_write_access(store, commitlake, monkeypatch):
    unset = dict.fromkeys(COMMITLOG.constraint_properties)
    set_properties(store.spark, store.uri, store.path(COMMITLOG), unset)
    monkeypatch.setattr(commit_safety, "unsafe_commit_reason", lambda spark, uri: "it is read-only")
    try:
        run = commitlake("register", "--store", store.uri, "--database", "read_only")
        assert (run.exit_status, "after its next append" in run.stderr) == (0, True)
    finally:
        store.spark.sql("DROP DATABASE IF EXISTS read_only CASCADE")


@pytest.mark.slow
def test_jobs_stop_until_a_repair_undoes_the_changes(harness):
    running = harness()
    store, sql = running.store, running.store.spark.sql
    running.put(START_MS, {"topic": "T", "body": "a"})
    running.job("dispatch", START_MS)
    running.job("consume", START_MS, *CONSUME)
    tables = (COMMITLOG, CONSUMER_OFFSETS, TOPICS)
    before = [sorted(map(str, table_rows(store, table.name))) for table in tables]
    log, offsets, topics = (delta_table(store.path(table)) for table in tables)
    put = ("put_messages", START_MS, "--input", running.input({"topic": "T", "body": "b"}))

    for statement, job in (
        (f"UPDATE {offsets} SET next_offset = 0", ("consume", START_MS, *CONSUME)),
        (f"DELETE FROM {topics} WHERE topic = 'T'", put),
        (f"INSERT INTO {log} SELECT * FROM {log}", ("dispatch", START_MS)),
    ):
        sql(statement)
        assert running.job(*job, exit_status=1).result["error_code"] == "TABLE_MODIFIED"
    assert running.job("maintain", START_MS, exit_status=1).result["error_code"] == "TABLE_MODIFIED"
    running.run("maintain", START_MS, "--purge")
    assert running.job("validate", START_MS, exit_status=3).result["damaged_files"] == 3

    assert running.job("validate", START_MS, "--repair").result["broken"] == 0
    assert [sorted(map(str, table_rows(store, table.name))) for table in tables] == before
    running.job(*put)
    running.job("dispatch", START_MS)
    assert running.job("consume", START_MS, *CONSUME).result["consumed"] == 1


@pytest.mark.slow
def test_change_that_cannot_be_undone_is_kept_only_on_request(harness):
    running = harness()
    running.put(START_MS, {"topic": "T", "body": "a"})
    topics = DeltaTable(running.store.path(TOPICS))
    topics.update(new_values={"read_queue_nums": 8}, predicate="topic = 'T'")
    topics.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)

    assert running.job("validate", START_MS, "--repair", exit_status=3).result["damaged_files"] == 1
    running.job("validate", START_MS, "--cut-damaged")
    assert [row.read_queue_nums for row in running.store.snapshot().rows(TOPICS) if row.topic == "T"] == [8]


@pytest.mark.slow
@pytest.mark.parametrize("has_progress", [True, False])
def test_changed_derived_table_is_rebuilt(harness, has_progress):
    running = harness()
    store = running.store
    running.put(START_MS, {"topic": "T", "body": "a", "delay_ms": 60_000})
    running.job("dispatch", START_MS)
    parked = table_rows(store, PARKED.name)
    store.spark.sql(f"UPDATE {delta_table(store.path(PARKED))} SET due_ms = 0")
    if not has_progress:
        store.spark.sql(f"UPDATE {delta_table(store.path(PROGRESS))} SET append_seq = 99")

    assert running.deliver(START_MS)["delivered"] == 0
    running.job("dispatch", START_MS)
    assert table_rows(store, PARKED.name) == parked
    assert running.deliver(START_MS + 61_000)["delivered"] == 1
