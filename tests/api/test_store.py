"""The Python API in a session that the user configured."""

import dataclasses
import inspect
import signal

import pytest

import commitlake
from commitlake.api.method import OperationMethod
from commitlake.jobs.launch.cli import COMMAND_GROUPS, JOBS
from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm
from commitlake.pipelines.engine.spark_internals.sessions import cloned, make_active
from commitlake.pipelines.monitoring.execution.settings import engine_overrides
from commitlake.pipelines.storage.views.read import RELATIONS
from tests.conftest import write_jsonl

NOW_MS = 1_800_000_000_000
METHODS = [name for name, value in vars(commitlake.Store).items() if isinstance(value, OperationMethod)]


@pytest.fixture
def user_session(spark):
    session = cloned(spark)
    for name, value in {
        "spark.sql.ansi.enabled": "false",
        "spark.sql.caseSensitive": "true",
        "spark.sql.files.ignoreMissingFiles": "true",
        "spark.sql.parser.escapedStringLiterals": "true",
        "spark.sql.session.timeZone": "Asia/Kolkata",
        "spark.sql.sources.partitionOverwriteMode": "DYNAMIC",
    }.items():
        session.conf.set(name, value)
    session.sql("SELECT 1")  # Delta adds two settings of its own at the first query
    yield session
    make_active(spark)


def test_every_store_command_has_a_method():
    without_store = {"demo", "shell", "ui", "gateway", *COMMAND_GROUPS["Deploy"]}
    assert set(JOBS) - set(METHODS) - without_store == {"create_store", "settings", "topics"}
    assert not set(METHODS) & set(RELATIONS)


@pytest.mark.parametrize("name", METHODS)
def test_method_returns_a_frozen_dataclass(name):
    signature = inspect.signature(getattr(commitlake.Store, name))
    assert signature.return_annotation.__dataclass_params__.frozen
    assert "context" not in signature.parameters


def test_only_required_settings_override_the_caller():
    overrides = engine_overrides(
        {"spark.sql.ansi.enabled": "false", "spark.sql.parquet.compression.codec": "gzip"}
    )
    assert overrides["spark.sql.ansi.enabled"] == "true"
    assert "spark.sql.parquet.compression.codec" not in overrides
    assert "spark.sql.parser.escapedStringLiterals" not in overrides


@pytest.mark.slow
def test_message_life_cycle_leaves_the_session_unchanged(user_session, tmp_path):
    settings, handler = user_session.conf.getAll, signal.getsignal(signal.SIGINT)
    store = commitlake.Store.create(user_session, tmp_path / "store", settings={"brokerName": "b"})
    rows = [("T", "now", "paid", None), ("T", "later", "paid", 60_000), ("T", "other", "new", None)]
    messages = user_session.createDataFrame(rows, "topic string, body string, tags string, delay_ms long")

    assert store.put_messages(messages, batch_id="a", now_ms=NOW_MS).appended == 3
    assert store.put_messages(messages, batch_id="a", now_ms=NOW_MS).appended == 0
    assert store.dispatch().queue_entries == 3
    assert store.deliver(now_ms=NOW_MS + 61_000).delivered == 1
    store.dispatch()
    result = store.consume(
        group="g", topic="T", filter="paid", listener=lambda _: commitlake.ConsumeStatus.CONSUME_SUCCESS
    )

    assert (result.consumed, result.filtered) == (2, 1)
    with pytest.raises(dataclasses.FrozenInstanceError):
        result.consumed = 0
    assert sorted(row.tags for row in store.messages.where("topic = 'T'").collect()) == [
        "new",
        "paid",
        "paid",
    ]
    store.sql("SELECT job FROM job_runs").rows.createTempView("runs")
    assert {row.job for row in user_session.table("runs").collect()} >= {"put_messages", "deliver", "consume"}
    cluster = commitlake.Cluster(user_session, {"b": store.uri})
    assert cluster.sql("SELECT broker_name, count(*) FROM messages GROUP BY 1").rows.collect() == [("b", 4)]
    assert (user_session.conf.getAll, signal.getsignal(signal.SIGINT)) == (settings, handler)
    assert jvm(user_session).org.apache.spark.sql.SparkSession.active().equals(java_session(user_session))


@pytest.mark.slow
def test_missing_file_fails_although_the_session_ignores_it(user_session, store, tmp_path):
    opened = commitlake.Store(user_session, store.uri)
    opened.put_messages(write_jsonl(tmp_path / "in.jsonl", [{"topic": "T", "body": "x"}]))
    next(tmp_path.glob("*/commitlog/segment=*/*.parquet")).unlink()
    with pytest.raises(commitlake.StoreError) as failed:
        opened.dispatch()
    assert failed.value.code == "STORE_DAMAGED"


def test_store_of_a_past_time_rejects_operations(spark, store):
    with pytest.raises(commitlake.BadInput):
        commitlake.Store(spark, store.uri, as_of="9999-01-01").create_topic("T")
    assert store.topics.where("topic = 'T'").count() == 0


def test_wrong_calls_raise_typed_errors(spark, tmp_path):
    missing = commitlake.Store(spark, tmp_path / "missing")
    with pytest.raises(TypeError):
        missing.dispatch(rebuilt=True)
    with pytest.raises(commitlake.BadInput) as failed:
        missing.dispatch()
    assert failed.value.code == "STORE_NOT_FOUND"
    with pytest.raises(commitlake.BadInput) as failed:
        _ = missing.messages
    assert failed.value.code == "STORE_NOT_FOUND"
