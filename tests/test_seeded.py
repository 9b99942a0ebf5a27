"""A seeded store equals one that a real put and dispatch have filled."""

import json
import re
from pathlib import Path

import pytest

from commitlake import Store
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.storage.store.planned import plan_of
from tests.harness import START_MS
from tests.messaging.consume.listeners import Listeners
from tests.seeded import seed
from tests.stored import log_records, table_rows

ROWS = [
    {"topic": "T", "queue_id": 1, "body": "é" * 1_500, "tags": "a", "keys": "k l", "properties": {"n": "1"}},
    {"topic": "New", "queue_id": 3, "body": "x" * 1_500, "tags": "", "keys": "k"},
    {"topic": "T", "queue_id": 0, "body": "plain"},
    {"topic": "T", "queue_id": 1, "body": "again", "keys": "k", "properties": {"a": "1", "z": "2"}},
]
SCHEMA = "topic STRING, queue_id INT, body STRING, tags STRING, keys STRING, properties MAP<STRING, STRING>"
RANDOM_ID = re.compile(r"[0-9A-Fa-f]{32}(?![0-9A-Fa-f])")


def commits(store, table):
    files = sorted(Path(store.uri, table).glob("_delta_log/[0-9]*.json"))
    return [DeltaCommit.parse(int(file.stem), file.read_text()) for file in files]


def history(store, table):
    """Return what jobs read from each commit of a table, without the statistics that depend on random ids."""
    found = []
    for commit in commits(store, table):
        files = []
        for file in (action["add"] for action in commit.actions if "add" in action):
            stats = json.loads(file["stats"])
            for side in ("minValues", "maxValues"):
                random = {"append_id", "key_hash", "table_id", "log_id", "log_commit"}
                stats[side] |= dict.fromkeys(random & stats[side].keys())
            files.append((file["partitionValues"].get("segment"), stats))
        info = commit.info
        write = (info.operation, info.rows, plan_of(info.token), commit.changes_rows, commit.is_by_spark)
        versions = {app_id: commit.transaction_version(app_id) for app_id in commit.app_ids}
        found.append((write, versions, sorted(files, key=lambda file: file[0]), len(commit.removed_names)))
    return found


def contents(store, table):
    """Return a table's rows without random ids. `validate --full` checks the hashes of the unique keys."""
    rows = [row.asDict() for row in table_rows(store, table)]
    for row in rows:
        if RANDOM_ID.fullmatch(row.get("key") or ""):
            del row["key_hash"]
        if "log_commit" in row:
            assert row.pop("log_commit") == commits(store, "commitlog")[-1].id
    return sorted(RANDOM_ID.sub("ID", repr(row)) for row in rows)


@pytest.fixture
def empty(harness):
    store = harness(mappedFileSizeCommitLog="4096")
    store.job("topics", START_MS, "create", "T", "--queues", 2)
    return store


@pytest.mark.parametrize("dispatch", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_seeded_store_has_the_rows_and_commits_of_a_real_one(spark, empty, monkeypatch, dispatch):
    monkeypatch.setattr("commitlake.api.run.record_run", lambda *_: None)
    seeded, real = empty.copied("seeded").store, empty.store
    seed(seeded, START_MS, *ROWS, dispatch=dispatch)
    Store(spark, real.uri).put_messages(
        spark.createDataFrame(ROWS, SCHEMA), dispatch=dispatch, now_ms=START_MS
    )
    assert {row.segment for row in log_records(real)} == {0, 4096}
    tables = [log.parent.name for log in Path(real.uri).glob("*/_delta_log")]
    for describe in (contents, history):
        assert {name: describe(seeded, name) for name in tables} == {
            name: describe(real, name) for name in tables
        }


@pytest.mark.slow
def test_jobs_accept_a_seeded_store(empty, tmp_path, monkeypatch):
    store, listeners = empty, Listeners(tmp_path, monkeypatch)
    seed(store.store, START_MS, *ROWS)
    assert store.job("validate", START_MS, "--full").result["broken"] == 0
    store.put(START_MS, {"topic": "T", "queue_id": 1, "body": "real"})
    assert store.job("dispatch", START_MS).result["queue_entries"] == 1
    store.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("by_place"))
    assert listeners.handed() == [["T", 0, 0], ["T", 1, 0], ["T", 1, 1], ["T", 1, 2]]
    store.assert_log_invariants()
