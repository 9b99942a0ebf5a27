"""Concurrent writers on a real HDFS, which has atomic file creation instead of our lock."""

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyspark
import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.runtime.log_listing import enable_incremental_listing
from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableChange, changed_metadata
from commitlake.pipelines.engine.spark_internals.files import hadoop_path, names_in, write_bytes
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.messaging.consume.offsets.committed import OffsetAdvance, plan_commit
from commitlake.pipelines.messaging.delay.operation import deliver
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_create_topic
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.pipelines.storage.store.tickets import TicketQueue
from commitlake.schemas import CUTS
from tests.conftest import JobRun, write_jsonl
from tests.engine.runtime.test_log_listing import listing
from tests.harness import START_MS, StoreHarness
from tests.hdfs import mini_hdfs
from tests.races import in_threads, synchronize_saves
from tests.scenarios.processes import SMALL_APPENDS, end, start

pytestmark = pytest.mark.slow

# Ends itself and its JVM, as if killed, when its first append is in the log and two are missing.
DIES_AFTER_ITS_FIRST_APPEND = """
import os, signal
import commitlake.pipelines.storage.store.commit as module
save = module.save
def save_and_die(store, write, *more):
    saved = save(store, write, *more)
    if write.table.name == "commitlog":
        os.killpg(os.getpgid(0), signal.SIGKILL)
    return saved
module.save = save_and_die
"""


@pytest.fixture(scope="module")
def hdfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with mini_hdfs(tmp_path_factory.mktemp("hdfs")) as address:
        yield address


def race(table: str, *work: Callable[[], Any]) -> list[Any]:
    """Run functions in threads whose first writes to the table follow the same version."""
    with pytest.MonkeyPatch.context() as patch:
        synchronize_saves(patch, len(work), table)
        return in_threads(*work)


def test_listing_from_a_version_equals_deltas(spark: pyspark.sql.SparkSession, hdfs: str) -> None:
    enable_incremental_listing(spark)
    make_active(spark)
    log = f"{hdfs}/old table/_delta_log"
    directory, files = hadoop_path(spark, log)
    # More entries than a page of the name node. Directories need no data node, so they are quick to create.
    for version in range(1_100):
        files.mkdirs(spark._jvm.org.apache.hadoop.fs.Path(directory, commit_file(version)))
    write_bytes(spark, f"{log}/{1_099:020d}.checkpoint.0000000001.0000000001.parquet", b"part")
    statistics = files.getStorageStatistics()
    for first in (0, 1_098, 2_000):
        expected = listing(spark, "io.delta.storage.HDFSLogStore", log, first)
        before = statistics.getLong("op_list_status")
        assert listing(spark, "io.commitlake.storage.IncrementalHDFSLogStore", log, first) == expected
        assert statistics.getLong("op_list_status") == before
    with pytest.raises(Exception, match="FileNotFoundException"):
        listing(spark, "io.commitlake.storage.IncrementalHDFSLogStore", f"{hdfs}/missing", 0)
    table = TableLog(spark, f"{hdfs}/table")
    commit_change(
        table,
        TableChange(base := table.update(), "create", metadata=changed_metadata(base, {}, CUTS.columns)),
    )
    assert table.update().version == 0
    assert commit_file(0) in table.file_names()


def test_tickets_are_queued_and_expire(spark: pyspark.sql.SparkSession, hdfs: str) -> None:
    queue = TicketQueue(spark, f"{hdfs}/queued")
    killed, waiting = queue.join(["commitlog"], 0), queue.join(["commitlog"], 20)
    assert sorted(queue.tickets()) == [killed, waiting]
    queue.wait_for_turn(waiting)
    assert queue.tickets() == [waiting]
    queue.leave(waiting)
    assert (queue.tickets(), names_in(spark, f"{hdfs}/queued")) == ([], [])


@pytest.mark.nightly
def test_concurrent_jobs_survive_a_kill_on_hdfs(
    commitlake: Callable[..., JobRun], spark: pyspark.sql.SparkSession, hdfs: str, tmp_path: Path
) -> None:
    uri = f"{hdfs}/stores/orders"
    created = commitlake("create_store", "--store", uri, "--quiet")
    assert created.exit_status == 0, created.stderr
    store = StoreHarness(commitlake, StoreTables(spark, uri), tmp_path)
    delayed = store.input(*[{"topic": "T", "body": f"late{n}", "delay_level": 1} for n in range(6)])
    put = commitlake("put_messages", "--store", uri, "--input", delayed)
    assert put.exit_status == 0, put.stderr

    def source(name: str) -> Path:
        (tmp_path / name).mkdir()
        for file in range(3):
            rows = [{"topic": f"T{row % 2}", "queue_id": 0, "body": f"{name}{file}{row}"} for row in range(4)]
            write_jsonl(tmp_path / name / f"{file}.jsonl", rows)
        return tmp_path / name

    at = ("--store", uri)
    killed = start(
        "put_messages", *at, "--input", source("c"), before=SMALL_APPENDS + DIES_AFTER_ITS_FIRST_APPEND
    )
    status, said = end(start("put_messages", *at, "--input", source("a"), before=SMALL_APPENDS))
    assert status == 0, said
    assert end(killed)[0] < 0
    resumed = commitlake("put_messages", *at, "--input", tmp_path / "c")
    assert (resumed.result["already"], resumed.result["appended"]) == (4, 8), resumed.stderr
    delivers = race("commitlog", *[lambda: deliver(Run("deliver", uri, quiet=True))] * 2)
    assert sorted(result.delivered for result in delivers) == [0, 6]
    race("consume_queue", *[lambda: dispatch(Run("dispatch", uri, quiet=True))] * 2)

    rows = store.rows()
    put_once = Counter(bytes(row.body).decode() for row in rows if row.purpose is None and row.due_ms is None)
    assert put_once == Counter(f"{name}{file}{row}" for name in "ac" for file in range(3) for row in range(4))
    assert sorted(bytes(row.body).decode() for row in rows if row.purpose == "deliver") == [
        f"late{n}" for n in range(6)
    ]
    store.assert_log_invariants()
    entries = store.store.consume_queue
    assert entries.count() == entries.select("physical_offset").distinct().count() == len(rows)
    assert commitlake("deliver", *at).result["delivered"] == 0

    # The driver writes the small tables without Spark.
    def create(topic: str) -> Callable[[], Any]:
        return lambda: commit(store.store, lambda at: plan_create_topic(at, TopicConfig(topic)))

    def advance(topic: str) -> Callable[[], Any]:
        reached = [OffsetAdvance((topic, 0), 1)]
        return lambda: commit(store.store, lambda at: plan_commit(at, "g", "", reached, START_MS))

    race("topics", create("A"), create("B"))
    race("consumer_offsets", advance("T0"), advance("T1"))
    assert {"A", "B"} <= {row.topic for row in store.store.topics.collect()}
    offsets = {
        row.topic: row.next_offset for row in store.store.consumer_offsets.where("queue_id = 0").collect()
    }
    assert offsets == {"T0": 1, "T1": 1}
