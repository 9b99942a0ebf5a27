"""Delta versions that are older than deletedFileRetentionDuration stay readable while their files exist."""

import os
import time
from pathlib import Path

import pytest
from deltalake import DeltaTable
from pyspark.errors import AnalysisException

from commitlake import BadInput, Store
from commitlake.pipelines.engine.spark_internals.sessions import cloned, make_active
from commitlake.pipelines.storage.store.connect import TIME_TRAVEL_LIMIT, ConnectTable
from tests.harness import START_MS
from tests.messaging.produce.test_ingest_delta import append
from tests.reading.query.test_topic_stream import drain

pytestmark = pytest.mark.slow

TEN_DAYS_SECONDS = 10 * 86_400


@pytest.fixture
def users_session(spark):
    """A session with Delta's default limit on time travel, which the command line's session lifts."""
    session = cloned(spark)
    session.conf.unset(TIME_TRAVEL_LIMIT)
    yield session
    make_active(spark)


def age(directory):
    """Make every commit below a directory ten days older."""
    for file in Path(directory).rglob("_delta_log/0*"):
        os.utime(file, (file.stat().st_mtime - TEN_DAYS_SECONDS,) * 2)


def test_input_with_old_compaction_is_replayed(harness, users_session, tmp_path):
    scenario, table = harness(), tmp_path / "table"
    append(table, "012")
    DeltaTable(table).optimize.compact()
    age(table)
    append(table, "3")
    make_active(users_session)
    with pytest.raises(AnalysisException, match="TIME_TRAVEL_BEYOND"):
        users_session.read.format("delta").option("versionAsOf", 2).load(str(table)).count()

    assert (
        Store(users_session, scenario.store.uri).put_messages(table, topic="api", now_ms=START_MS).appended
        == 4
    )
    make_active(scenario.store.spark)
    assert scenario.job("put_messages", START_MS, "--input", table).result["appended"] == 4
    assert scenario.bodies() == list("01230123")


def test_old_store_versions_are_readable(harness, users_session, tmp_path):
    scenario, spark = harness(), users_session
    scenario.job("topics", START_MS, "create", "T")
    scenario.append({"body": b"old"})
    store = Store(spark, scenario.store.uri)
    assert drain(store.stream("T"), tmp_path / "checkpoint") == ["old"]
    age(store.uri)
    yesterday_ms = int(time.time() - 86_400) * 1_000
    scenario.append({"body": b"new"})

    make_active(spark)
    assert Store(spark, store.uri, as_of=yesterday_ms).messages.count() == 1
    assert store.sql("SELECT * FROM messages", as_of=yesterday_ms).rows.count() == 1
    assert drain(store.stream("T"), tmp_path / "checkpoint") == ["new"]
    with pytest.raises(BadInput, match="enforceTimeTravel") as raised:
        ConnectTable(spark, f"{store.uri}/commitlog").read(yesterday_ms)
    assert raised.value.code == "AS_OF_TOO_EARLY"
