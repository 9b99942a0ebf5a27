"""Library calls on small data run few Spark jobs, and get the caller's settings back for large data."""

import pytest

from commitlake import Store
from commitlake.pipelines.engine.runtime import query_size
from commitlake.pipelines.engine.runtime.profiles import parse_profile
from commitlake.pipelines.engine.runtime.resources import PROFILES
from commitlake.pipelines.messaging.inputs import reader
from commitlake.pipelines.storage.store import commit, snapshot
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUME_QUEUE
from tests.conftest import write_jsonl
from tests.harness import START_MS
from tests.storage.store.test_snapshot import expect_jobs

PARTITIONS = "spark.sql.shuffle.partitions"


@pytest.fixture
def library(store):
    return Store(store.spark, store.uri)


def put(library, directory, name, *messages, now_ms=START_MS):
    source = write_jsonl(
        directory / f"{name}.jsonl", [{"topic": "T", "body": name, **each} for each in messages]
    )
    return library.put_messages(source, now_ms=now_ms)


@pytest.mark.quick
def test_small_settings_are_those_of_the_profile():
    assert parse_profile(PROFILES / "small.conf") == query_size.SMALL_SETTINGS


@pytest.mark.parametrize(("limit", "partitions"), [(1_000, "1"), (0, "2")], ids=["small", "large"])
def test_writes_use_the_settings_for_their_size(library, tmp_path, monkeypatch, limit, partitions):
    used, save = {}, commit.save

    def recorded(store, write, base):
        if write.table in (COMMITLOG, CONSUME_QUEUE):
            used[write.table.name] = write.rows.sparkSession.conf.get(PARTITIONS)
        return save(store, write, base)

    monkeypatch.setattr(commit, "save", recorded)
    monkeypatch.setattr(reader, "SMALL_INPUT_BYTES", limit)
    monkeypatch.setattr(snapshot, "SMALL_ROWS", limit)
    put(library, tmp_path, "first", {})
    library.dispatch()
    assert used == {"commitlog": partitions, "consume_queue": partitions}
    assert library.spark.conf.get(PARTITIONS) == "2"


@pytest.mark.slow
def test_session_knows_its_own_appends_and_sees_those_of_others(library, tmp_path):
    def expect_known_offsets():
        with expect_jobs(library.spark, 0):
            known = read_log_offsets(library.snapshot())
        assert known == read_log_offsets(StoreTables(library.spark, library.uri).snapshot())

    put(library, tmp_path, "first", {}, {"delay_level": 1}, {"delay_level": 3})
    expect_known_offsets()
    put(Store(library.spark, library.uri), tmp_path, "other", {"topic": "U"}, {})
    assert library.deliver(now_ms=START_MS + 1_000).delivered == 1
    expect_known_offsets()
    assert library.validate(now_ms=START_MS + 1_000).broken == 0


@pytest.mark.slow
def test_idle_cycle_runs_no_job_and_misses_no_message(library, tmp_path):
    put(library, tmp_path, "first", {"delay_level": 3})
    assert library.run_cycle(now_ms=START_MS).deliver.next_due_ms == START_MS + 10_000
    with expect_jobs(library.spark, 0):
        assert library.run_cycle(now_ms=START_MS + 1).deliver.next_due_ms == START_MS + 10_000
    put(Store(library.spark, library.uri), tmp_path, "other", {"delay_level": 1})
    cycles = [library.run_cycle(now_ms=START_MS + later).deliver for later in (2, 1_000, 10_000)]
    assert [(each.delivered, each.next_due_ms) for each in cycles] == [
        (0, START_MS + 1_000),
        (1, START_MS + 10_000),
        (1, None),
    ]
