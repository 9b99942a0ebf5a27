"""Decisions about S3 that need no server."""

import pickle

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.hadoop_s3 import s3_options
from commitlake.pipelines.storage.store.commit_safety import is_safe_log_store
from commitlake.pipelines.storage.store.s3 import AUTO_CONFIGURE, PROVIDER_SETTING, enable_s3


@pytest.mark.parametrize(
    ("log_store", "scheme", "is_safe"),
    [
        ("HDFS", "hdfs", True),
        ("Azure", "abfss", True),
        ("GCS", "gs", True),
        ("S3DynamoDB", "s3a", True),
        ("S3", "s3a", False),
        ("GooseFS", "gfs", False),
        ("S3SingleDriver", "s3a", False),
        ("HDFS", "s3a", False),
        ("S3SingleDriver", "s3", False),
        ("HDFS", "oss", False),
        ("HDFS", "cosn", False),
        ("HDFS", "obs", False),
        ("Local", "hdfs", False),
    ],
)
def test_log_store_safety(log_store: str, scheme: str, is_safe: bool) -> None:
    assert is_safe_log_store(f"io.delta.storage.{log_store}LogStore", scheme) is is_safe


def test_bucket_settings_override_general_ones(spark: SparkSession) -> None:
    session = spark.newSession()
    for name, value in {
        "endpoint": "127.0.0.1:1",
        "bucket.special.endpoint": "127.0.0.1:2",
        "bucket.special.connection.ssl.enabled": "false",
        "secret.key": "made-up-secret",
    }.items():
        session.conf.set(f"fs.s3a.{name}", value)
    general, special = (s3_options(session, f"s3a://{bucket}/x") for bucket in ("other", "special"))
    assert (general.endpoint, special.endpoint) == ("https://127.0.0.1:1", "http://127.0.0.1:2")
    assert pickle.loads(pickle.dumps(special)).secret_key == "made-up-secret"
    assert "made-up-secret" not in repr(special)
    assert s3_options(session, "/local") is None


@pytest.mark.slow
@pytest.mark.parametrize("configured", ["", "http://127.0.0.1:2"])
def test_environment_supplies_endpoint_unless_configured(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch, configured: str
) -> None:
    hadoop = HadoopRuntime(spark)
    before = {name: hadoop.setting(name) or "" for name in ("fs.s3a.endpoint", "fs.s3a.path.style.access")}
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")
    hadoop.configure({"fs.s3a.endpoint": configured, "fs.s3a.path.style.access": "false"})
    try:
        enable_s3(spark, "s3a://bucket/store")
        options, expected = s3_options(spark, "s3a://bucket/store"), configured or "http://127.0.0.1:1"
        assert HadoopRuntime(spark).setting("fs.s3a.endpoint") == expected
        assert (options.endpoint, options.path_style) == (expected, not configured)
    finally:
        hadoop.configure(before)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bucket", "settings", "region"),
    [
        ("own-region", {"endpoint.region": "eu-west-3"}, "eu-west-3"),
        ("regional-endpoint", {"endpoint": "s3.eu-west-3.amazonaws.com"}, None),
    ],
)
def test_hadoop_settings_override_the_environment(spark, monkeypatch, bucket, settings, region):
    monkeypatch.setenv("AWS_REGION", "us-west-1")
    session, provider = spark.newSession(), "org.apache.hadoop.fs.s3a.AnonymousAWSCredentialsProvider"
    session.conf.set(AUTO_CONFIGURE, "true")
    session.conf.set(PROVIDER_SETTING, provider)
    for name, value in settings.items():
        session.conf.set(f"fs.s3a.bucket.{bucket}.{name}", value)
    enable_s3(session, f"s3a://{bucket}/store")  # sends no request
    hadoop = HadoopRuntime(session)
    assert hadoop.setting(f"fs.s3a.bucket.{bucket}.endpoint.region") == region
    assert hadoop.setting(PROVIDER_SETTING) == provider
