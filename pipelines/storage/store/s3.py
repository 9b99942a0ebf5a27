"""Prepare a Spark application for S3 on first use: connector jars, connection settings and the conditional LogStore."""

import logging
import re
import threading
from urllib.parse import urlsplit

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.log_listing import load_log_stores
from commitlake.pipelines.engine.runtime.maven import Artifact, fetch_jars
from commitlake.pipelines.engine.s3_client import endpoint_from_environment, region_from_environment
from commitlake.pipelines.engine.spark_internals.delta_log_stores import select_conditional_log_store
from commitlake.pipelines.engine.spark_internals.files import S3A_STREAM_SETTING
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.hadoop_s3 import (
    AWS_ENVIRONMENT,
    DEFAULT_PROVIDERS,
    S3A_FILE_SYSTEM,
)
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.uris import S3_SCHEMES, expect_no_secret, scheme_of

log = logging.getLogger(__name__)

# True in sessions that commitlake starts. Any other application is only changed if it opts in.
AUTO_CONFIGURE = "spark.commitlake.s3.autoConfigure"

AWS_SDK_VERSION = "2.35.10"
# The SDK modules that S3A needs, instead of the bundle of every AWS service. Spark ships their other dependencies.
AWS_SDK_MODULES = (
    "annotations", "apache-client", "arns", "auth", "aws-core", "aws-json-protocol", "aws-query-protocol",
    "aws-xml-protocol", "checksums", "checksums-spi", "crt-core", "endpoints-spi", "http-auth", "http-auth-aws",
    "http-auth-aws-eventstream", "http-auth-spi", "http-client-spi", "identity-spi", "json-utils", "kms",
    "metrics-spi", "netty-nio-client", "profiles", "protocol-core", "regions", "retries", "retries-spi", "s3",
    "s3-transfer-manager", "sdk-core", "sso", "ssooidc", "sts", "third-party-jackson-core", "utils", "utils-lite",
)  # fmt: skip

PROVIDER_SETTING = "fs.s3a.aws.credentials.provider"

_configuring = threading.Lock()


def s3_artifacts(hadoop_version: str) -> list[Artifact]:
    """List the jars of the S3A connector for a Hadoop release."""
    return [
        Artifact("org.apache.hadoop", "hadoop-aws", hadoop_version),
        Artifact("org.reactivestreams", "reactive-streams", "1.0.4"),
        Artifact("software.amazon.eventstream", "eventstream", "1.0.1"),
        # S3A's default input stream needs it.
        Artifact("software.amazon.s3.analyticsaccelerator", "analyticsaccelerator-s3", "1.3.1"),
        *(Artifact("software.amazon.awssdk", module, AWS_SDK_VERSION) for module in AWS_SDK_MODULES),
    ]


def enable_s3(spark: SparkSession, uri: str) -> None:
    """Add whatever the application lacks to use `uri`, if it is an S3 URI and AUTO_CONFIGURE is on. Idempotent.

    Raises:
        StoreError: If the connector cannot be downloaded or loaded.
    """
    scheme = scheme_of(uri)
    if (
        scheme not in S3_SCHEMES
        or "://" not in uri
        or str(spark.conf.get(AUTO_CONFIGURE, "")).lower() != "true"
    ):
        return
    expect_no_secret(uri)
    with _configuring:
        hadoop = HadoopRuntime(spark)
        uses_s3a = hadoop.setting(f"fs.{scheme}.impl") == S3A_FILE_SYSTEM
        if not uses_s3a:
            return
        if not hadoop.has_class(S3A_FILE_SYSTEM):
            hadoop.add_jars(fetch_jars(s3_artifacts(hadoop.version)))
            if not hadoop.setting(S3A_STREAM_SETTING):
                # Hadoop 3.5's default prefetches, which adds requests for a store's many small files.
                hadoop.configure({S3A_STREAM_SETTING: "classic"})
        if not hadoop.setting("fs.s3a.endpoint") and (endpoint := endpoint_from_environment()):
            hadoop.configure({"fs.s3a.endpoint": endpoint, "fs.s3a.path.style.access": "true"})
        _use_aws_environment(HadoopRuntime(spark), urlsplit(uri).netloc)
        try:
            is_loaded = load_log_stores(hadoop)
        except StoreError as failure:
            log.warning("warning: the conditional S3 LogStore is unavailable: %s", failure)
            is_loaded = False
        if (
            is_loaded
        ):  # otherwise reads still work, and commit_safety.py reports the problem on the first write
            select_conditional_log_store(spark, scheme)


def _use_aws_environment(hadoop: HadoopRuntime, bucket: str) -> None:
    """Make S3A find credentials and the region as the AWS tools do, unless the user has configured them for Hadoop."""
    if hadoop.source(PROVIDER_SETTING) in (None, "core-default.xml") and hadoop.has_class(
        DEFAULT_PROVIDERS[-1]
    ):
        hadoop.configure({PROVIDER_SETTING: ",".join(DEFAULT_PROVIDERS)}, AWS_ENVIRONMENT)
    prefixes = (f"fs.s3a.bucket.{bucket}.", "fs.s3a.")
    # An empty value is a choice too: it selects the SDK's own region lookup.
    if any(hadoop.source(f"{prefix}endpoint.region") for prefix in prefixes):
        return
    endpoint = next(filter(None, (hadoop.setting(f"{prefix}endpoint") for prefix in prefixes)), "")
    if not names_aws_region(endpoint) and (region := region_from_environment()):
        hadoop.configure({f"{prefixes[0]}endpoint.region": region}, AWS_ENVIRONMENT)


def names_aws_region(endpoint: str) -> bool:
    """Return whether S3A can derive the signing region from an endpoint's host name.

    >>> names_aws_region("https://s3.eu-west-1.amazonaws.com"), names_aws_region("s3.amazonaws.com")
    (True, False)
    """
    return re.search(r"[.-][a-z]{2}(-[a-z]+)+-\d+\.(vpce\.)?amazonaws\.com\b", endpoint) is not None
