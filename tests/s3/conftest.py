"""Fixtures that point the suite's session at a local MinIO."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import Commitlake, StoreHarness
from tests.s3.server import OFFLINE, FaultProxy, minio

# Set during collection, so that the suite's JVM inherits it.
os.environ.update(OFFLINE)


@pytest.fixture(scope="session")
def s3(spark: SparkSession, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultProxy]:
    with minio(tmp_path_factory.mktemp("minio")) as proxy:
        HadoopRuntime(spark).configure(proxy.hadoop_settings)
        yield proxy


@pytest.fixture
def bucket(s3: FaultProxy) -> str:
    """A new bucket, which gets its own Hadoop client and conditional-write probe."""
    return s3.new_bucket()


@pytest.fixture
def on_s3(
    spark: SparkSession,
    s3: FaultProxy,
    bucket: str,
    store_template: Callable[..., Path],
    commitlake: Commitlake,
    tmp_path: Path,
) -> StoreHarness:
    """An empty store on S3."""
    return StoreHarness(
        commitlake, StoreTables(spark, s3.upload(store_template(), f"{bucket}/store")), tmp_path
    )
