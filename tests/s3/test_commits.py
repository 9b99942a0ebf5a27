"""Commits on MinIO under races and network faults, and the guard against unsafe storage."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_log_stores import (
    CONDITIONAL_LOG_STORE,
    SessionLogStore,
)
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.hadoop_s3 import S3A_FILE_SYSTEM
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.storage.store.commit_safety import SINGLE_WRITER_VARIABLE, unsafe_commit_reason
from commitlake.pipelines.storage.store.format_version import FORMAT_PROPERTY
from commitlake.pipelines.storage.store.s3 import AUTO_CONFIGURE, enable_s3
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.schemas import STORE_SETTINGS
from tests.harness import START_MS, StoreHarness
from tests.races import lost_beside_a_busy_writer
from tests.s3.server import FaultProxy, S3Reply, S3Request

pytestmark = pytest.mark.slow

SINGLE_DRIVER = "io.delta.storage.S3SingleDriverLogStore"
WAIT_SECONDS = 120


@contextmanager
def two_drivers(spark: SparkSession, uri: str, log_store: str) -> Iterator[list[str]]:
    """Yield two URIs of one store. Delta locks and caches by URI, so their writers are as independent as two drivers."""
    schemes, conf = ("s3", "s3n"), spark._jsc.sc().conf()
    spark.conf.set(AUTO_CONFIGURE, "false")
    for scheme in schemes:
        HadoopRuntime(spark).configure({f"fs.{scheme}.impl": S3A_FILE_SYSTEM})
        conf.set(f"spark.delta.logStore.{scheme}.impl", log_store)
    try:
        yield [uri.replace("s3a", scheme, 1) for scheme in schemes]
    finally:
        spark.conf.set(AUTO_CONFIGURE, "true")
        for scheme in schemes:
            conf.remove(f"spark.delta.logStore.{scheme}.impl")


@pytest.mark.parametrize(
    ("log_store", "stored"), [(CONDITIONAL_LOG_STORE, ["fast", "delayed"]), (SINGLE_DRIVER, ["delayed"])]
)
def test_delayed_commit_loses_messages_only_with_single_driver_log_store(
    on_s3: StoreHarness, s3: FaultProxy, monkeypatch: pytest.MonkeyPatch, log_store: str, stored: list[str]
) -> None:
    spark, held, released = on_s3.store.spark, threading.Event(), threading.Event()

    def hold_first_commit(request: S3Request) -> S3Reply:
        if request.is_log_commit and not held.is_set():
            held.set()
            released.wait(WAIT_SECONDS)
        return request.forward()

    def put(uri: str, body: str) -> int:
        make_active(spark)
        source = on_s3.input({"topic": "T", "body": body})
        return put_messages(
            Run("put_messages", uri, START_MS, quiet=True), str(source), batch_id=body
        ).appended

    monkeypatch.setattr(s3, "intercept", hold_first_commit)
    if log_store == SINGLE_DRIVER:
        monkeypatch.setenv(SINGLE_WRITER_VARIABLE, "true")
    with two_drivers(spark, on_s3.store.uri, log_store) as (first, second), ThreadPoolExecutor(1) as pool:
        delayed = pool.submit(put, first, "delayed")
        delayed.add_done_callback(lambda _: held.set())
        try:
            assert held.wait(WAIT_SECONDS)
            assert put(second, "fast") == 1
        finally:
            released.set()
        assert delayed.result() == 1
    assert on_s3.bodies() == stored


def test_slow_writer_wins_beside_a_busy_one(on_s3: StoreHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    assert lost_beside_a_busy_writer(on_s3.store, monkeypatch) == 1


def test_commit_survives_409_503_and_lost_reply(
    on_s3: StoreHarness, s3: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults = [S3Reply.error(409, "ConditionalRequestConflict"), S3Reply.error(503, "SlowDown"), None]

    def inject(request: S3Request) -> S3Reply | None:
        if not (request.is_log_commit and faults):
            return request.forward()
        if faults[0] is None:
            request.forward()
        return faults.pop(0)

    monkeypatch.setattr(s3, "intercept", inject)
    assert on_s3.put(START_MS, {"topic": "T", "body": "once"})["appended"] == 1
    assert (faults, on_s3.bodies()) == ([], ["once"])


def test_multipart_commit_is_conditional(spark: SparkSession, s3: FaultProxy, bucket: str) -> None:
    HadoopRuntime(spark).configure({f"fs.s3a.bucket.{bucket}.multipart.size": "5M"})
    enable_s3(spark, f"s3a://{bucket}")
    assert unsafe_commit_reason(spark, f"s3a://{bucket}") is None
    commit = SessionLogStore(spark, f"s3a://{bucket}/_delta_log/1.json")
    commit.create(["first"])
    with pytest.raises(Py4JJavaError) as raised:
        commit.create(["x" * 1024**2] * 6)
    assert is_conflict(raised.value)
    assert any(bucket in path and "partNumber=2" in path for _, path in s3.requests)
    assert s3.direct.open_input_stream(f"{bucket}/_delta_log/1.json").read() == b"first\n"


@pytest.mark.parametrize("failures", [1, 1000], ids=["transient", "lasting"])
def test_kms_error_does_not_disable_conditional_writes(on_s3, s3, monkeypatch, failures):
    commits, left = [], [failures]

    def broken_key(request):
        if request.method == "PUT" and left[0]:
            left[0] -= 1
            return S3Reply.error(400, "KMS.DisabledException")
        if (
            request.method == "PUT"
            and "/store_settings/_delta_log/" in request.path
            and request.path.endswith(".json")
        ):
            commits.append(request.is_conditional)
        return request.forward()

    monkeypatch.setattr(s3, "intercept", broken_key)
    monkeypatch.setenv(SINGLE_WRITER_VARIABLE, "true")
    change = ("settings", START_MS, "set", "fileReservedTime=1")
    if failures > 1:
        failed = on_s3.job(*change, exit_status=1)
        assert (failed.result["error_code"], "KMS" in failed.stderr) == ("S3_REQUEST_REJECTED", True)
        left[0] = 0
    assert on_s3.job(*change).result["changed"] == 1
    assert commits == [True]


def test_400_only_for_the_header_means_no_conditional_writes(spark, s3, bucket, monkeypatch):
    rejected = S3Reply.error(400, "InvalidArgument")
    monkeypatch.setattr(
        s3, "intercept", lambda request: rejected if request.is_conditional else request.forward()
    )
    enable_s3(spark, f"s3a://{bucket}")
    assert "If-None-Match" in unsafe_commit_reason(spark, f"s3a://{bucket}")


@pytest.mark.parametrize("defect", ["server ignores header", "server rejects header", "client lacks support"])
def test_unsafe_storage_needs_single_writer_declaration(
    on_s3: StoreHarness, s3: FaultProxy, bucket: str, monkeypatch: pytest.MonkeyPatch, defect: str
) -> None:
    def old_server(request: S3Request) -> S3Reply:
        if request.is_conditional and defect == "server rejects header":
            return S3Reply.error(501, "NotImplemented")
        if request.is_conditional:
            with suppress(FileNotFoundError):  # the header is signed, so it cannot simply be removed
                s3.direct.delete_file(request.path.lstrip("/"))
        return request.forward()

    if defect == "client lacks support":
        HadoopRuntime(on_s3.store.spark).configure(
            {f"fs.s3a.bucket.{bucket}.create.conditional.enabled": "false"}
        )
    else:
        monkeypatch.setattr(s3, "intercept", old_server)
    change = ("settings", START_MS, "set", "fileReservedTime=1")
    assert on_s3.job(*change, exit_status=1).result["error_code"] == "UNSAFE_COMMITS"
    monkeypatch.setenv(SINGLE_WRITER_VARIABLE, "true")
    assert on_s3.job(*change).result["changed"] == 1


@pytest.mark.parametrize("log_store", [SINGLE_DRIVER, "io.delta.storage.S3LogStore"])
def test_default_log_store_is_rejected_in_every_format(on_s3: StoreHarness, log_store: str) -> None:
    store = on_s3.store
    with two_drivers(store.spark, store.uri, log_store) as (uri, _):
        change = ("settings", "set", "fileReservedTime=1", "--store", uri)
        assert on_s3.commitlake(*change).result["error_code"] == "UNSAFE_COMMITS"
        assert (
            on_s3.commitlake("create_store", "--store", f"{uri}-new").result["error_code"] == "UNSAFE_COMMITS"
        )
        settings = delta_table(store.path(STORE_SETTINGS))
        store.spark.sql(f"ALTER TABLE {settings} UNSET TBLPROPERTIES ('{FORMAT_PROPERTY}')")
        assert on_s3.commitlake(*change).result["error_code"] == "UNSAFE_COMMITS"
