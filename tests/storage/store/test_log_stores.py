"""Commits that a log store knows but whose files are missing, as after an interrupted DynamoDB writer."""

from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime.log_listing import enable_incremental_listing
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_log_stores import FILE_LOG_STORES, log_store_class
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CUTS
from tests.prerequisites import needs_jdk


@pytest.mark.parametrize(
    ("path", "log_store"),
    [
        pytest.param(
            "file:/s/cuts/_delta_log", "commitlake.storage.IncrementalLocalLogStore", marks=needs_jdk
        ),
        pytest.param(
            "hdfs://host/s/cuts/_delta_log", "commitlake.storage.IncrementalHDFSLogStore", marks=needs_jdk
        ),
        ("abfss://c@account.dfs.core.windows.net/s", "delta.storage.AzureLogStore"),
        ("gs://bucket/s", "delta.storage.GCSLogStore"),
    ],
)
def test_default_log_stores_are_checked_by_file(spark, tmp_path: Path, path: str, log_store: str) -> None:
    enable_incremental_listing(spark)
    spark.range(1).write.format("delta").save(str(tmp_path / "t"))
    delegating = TableLog(spark, str(tmp_path / "t")).delta_log.store()
    name = log_store_class(delegating, spark._jvm.org.apache.hadoop.fs.Path(path))
    assert name == f"io.{log_store}"
    assert name in FILE_LOG_STORES


def test_log_store_of_the_scheme_takes_precedence(spark) -> None:
    jvm = spark._jvm
    settings = spark._jsc.sc().conf()
    settings.set("spark.delta.logStore.lake.impl", "io.delta.storage.AzureLogStore")
    try:
        delegating = jvm.org.apache.spark.sql.delta.storage.DelegatingLogStore(
            spark._jsparkSession.sessionState().newHadoopConf()
        )
        path = jvm.org.apache.hadoop.fs.Path("lake://a/s")
        assert log_store_class(delegating, path) == "io.delta.storage.AzureLogStore"
    finally:
        settings.remove("spark.delta.logStore.lake.impl")
    assert "io.delta.storage.S3DynamoDBLogStore" not in FILE_LOG_STORES


@pytest.fixture
def early_end(store: StoreTables, monkeypatch: pytest.MonkeyPatch) -> StoreTables:
    """A store whose last commit file of `cuts` appears only when the log store lists the log."""
    at = store.snapshot()
    at.transaction_version(CUTS)  # this session knows the version before
    known = store.delta(CUTS)
    rows = store.spark.createDataFrame([(0, 0)], CUTS.columns).coalesce(1)
    commit(store, lambda at: Plan((at.append(CUTS, rows),)))
    newest = max(Path(store.path(CUTS), "_delta_log").glob("*.json"))
    kept = newest.rename(newest.with_suffix(".kept"))
    complete, update = TableLog.complete, TableLog.update

    def put(*arguments: object) -> None:
        kept.rename(newest)
        complete(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(TableLog, "commits_are_files", False)
    monkeypatch.setattr(TableLog, "complete", put)
    monkeypatch.setattr(TableLog, "update", lambda table: (put(table, 0), update(table))[1])
    assert known.path == store.path(CUTS)
    return store


def test_latest_version_comes_from_the_log_store(early_end: StoreTables) -> None:
    assert early_end.delta(CUTS).newest().transaction_version("cuts") == 0


def test_recent_commits_come_from_the_log_store(early_end: StoreTables) -> None:
    assert [info.rows for info in early_end.delta(CUTS).commits_since(0)] == [1]
