"""Purges and erasures spare the files that a running OPTIMIZE may still commit, and no others."""

import os
import time
from pathlib import Path

import pytest

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, forget_logs
from commitlake.pipelines.maintenance.erase.optimize_output import MAX_RUN_MS, UNFINISHED_MS, may_be_source
from commitlake.pipelines.storage.store.old_files import StoredFile
from commitlake.pipelines.storage.store.sql_text import delta_table
from tests.harness import START_MS
from tests.lake.scenario import Scenario
from tests.maintenance.erase.scan import files_with

MARKER = "zqalice"
ERASE = ("erase", START_MS, "--where", f"body_text LIKE '%{MARKER}%'", "--reason", "ticket 1", "--purge")
PURGE = ("maintain", START_MS, "--purge")


class Uncommitted:
    """The last commit of a table, taken back as if its writer had stopped just before it."""

    def __init__(self, spark, path):
        self.table = TableLog(spark, path)
        version = self.table.update()
        (self.file,) = (
            Path(path, each["add"]["path"]) for each in version.last_commit.actions if "add" in each
        )
        self.text = self._commit_file(version.version).read_text()
        for file in Path(path, "_delta_log").glob(f"*{version.version:020}.*"):
            file.unlink()
        forget_logs(spark)

    def _commit_file(self, version):
        return Path(self.table.path, "_delta_log", f"{version:020}.json")

    def commit(self):
        """Commit on top of any fence, as OPTIMIZE does."""
        self._commit_file(TableLog(self.table.spark, self.table.path).update().version + 1).write_text(
            self.text
        )


def stopped_optimize(spark, path):
    spark.sql(f"OPTIMIZE {delta_table(path)}")
    return Uncommitted(spark, path)


def put_each(one, *bodies):
    for body in bodies:
        one.put(START_MS, {"topic": "T", "body": body})


def make_older(directory, by_ms):
    for file in Path(directory).rglob("*.parquet"):
        os.utime(file, (time.time(), file.stat().st_mtime - by_ms / 1000))


@pytest.mark.parametrize(
    ("partition", "written_ms", "output", "expected"),
    [
        ({"segment": "0"}, 5, "segment=0/a.parquet", True),
        ({"segment": "0"}, 6, "segment=0/a.parquet", False),
        ({"segment": "4096"}, 1, "segment=0/a.parquet", False),
        ({"day": "2026-01-02", "city": "a b"}, 1, "day=2026-01-02/city=a%20b/a.parquet", True),
        ({"day": "2026-01-03"}, 1, "day=2026-01-02/a.parquet", False),
        ({"col-17": "2026-01-03"}, 1, "Xy/a.parquet", True),
        ({"_day": "1"}, 1, "_day=1/a.parquet", True),
        ({}, 1, "_change_data/a.parquet", False),
    ],
)
def test_source_is_older_and_in_the_same_partition(partition, written_ms, output, expected):
    source = AddAction({"partitionValues": partition})
    assert may_be_source(source, written_ms, StoredFile(output, 100, 5)) is expected


@pytest.mark.slow
def test_purge_spares_the_output_but_not_an_abandoned_append(harness):
    one = harness()
    spark, log = one.store.spark, f"{one.store.uri}/commitlog"
    put_each(one, "a", "b")
    other = one.copied("other")
    put_each(other, "never committed")
    appended = Uncommitted(spark, f"{other.store.uri}/commitlog").file
    abandoned = appended.rename(Path(log, "segment=0", appended.name))
    optimize = stopped_optimize(spark, log)

    assert "keeps 1 uncommitted file" in one.job(*PURGE).stderr
    assert not abandoned.exists()
    optimize.commit()
    assert sorted(row.body_text for row in one.store.messages.collect()) == ["a", "b"]


@pytest.mark.slow
def test_output_is_purged_after_a_compaction_or_a_week(harness):
    one = harness()
    put_each(one, "a", "b")
    output = stopped_optimize(one.store.spark, f"{one.store.uri}/commitlog").file
    later = one.copied("later")
    make_older(f"{later.store.uri}/commitlog/segment=0", MAX_RUN_MS)
    later.job(*PURGE)
    assert not Path(later.store.uri, "commitlog/segment=0", output.name).exists()

    one.job("maintain", START_MS)
    one.job(*PURGE)
    assert not output.exists()


@pytest.mark.slow
def test_erasure_deletes_output_with_erased_data_and_spares_clean_output(harness):
    orders = Scenario(harness(), "name STRING, labels MAP<STRING, STRING>")
    one, spark = orders.harness, orders.store.spark
    for name in ("bob", "carol"):
        orders.put({"name": name, "labels": {"a": "b"}})
        orders.materialize()
    clean = stopped_optimize(spark, orders.to)
    orders.put({"name": MARKER})
    orders.materialize()
    doomed = stopped_optimize(spark, f"{one.store.uri}/commitlog")

    assert one.job(*ERASE).result["state"] == "complete"
    assert not doomed.file.exists()
    assert files_with(MARKER, one.store.uri) == files_with(MARKER, orders.to) == []
    clean.commit()
    assert orders.values("name") == ["bob", "carol"]


@pytest.mark.slow
def test_erasure_waits_for_a_half_written_file(harness):
    one = harness()
    put_each(one, "bob", MARKER)
    segment = Path(one.store.uri, "commitlog/segment=0")
    (segment / "part-0.parquet").write_bytes(f"PAR1 {MARKER}".encode())

    result = one.job(*ERASE, exit_status=1).result
    assert result["state"] == "redacted"
    assert "segment=0/part-0.parquet" in str(result["waiting_for"])
    make_older(segment, UNFINISHED_MS)
    assert one.job("maintain", START_MS).result["erasures_completed"] == 1
    assert files_with(MARKER, one.store.uri) == []
