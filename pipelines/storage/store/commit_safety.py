"""Reject writes if concurrent writers could overwrite each other's commits.

Delta's conflict detection requires an atomic put-if-absent. Without one, two writers can both create the same version and
both report success, and one commit is lost without a trace.
"""

import os

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log_stores import (
    BUILT_IN_LOG_STORES,
    CONDITIONAL_LOG_STORE,
    SessionLogStore,
)
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.s3 import AUTO_CONFIGURE
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of

SINGLE_WRITER_SETTING = "spark.commitlake.singleWriter"
SINGLE_WRITER_VARIABLE = "COMMITLAKE_SINGLE_WRITER"
REMEDY = (
    "Use a LogStore and storage with atomic put-if-absent, or, if only one job at a time ever writes to this store, "
    f"declare that with {SINGLE_WRITER_VARIABLE}=true or the Spark setting {SINGLE_WRITER_SETTING}=true"
)
# An empty object in the store's root that tests whether the server enforces If-None-Match.
PROBE_FILE = "_conditional_write_probe"

# File systems whose rename is atomic and fails if the target exists.
_ATOMIC_RENAME = (
    "hdfs",
    "webhdfs",
    "swebhdfs",
    "viewfs",
    "ofs",
    "o3fs",
    "abfs",
    "abfss",
    "adl",
    "wasb",
    "wasbs",
)
_SAFE_SCHEMES = {"HDFSLogStore": _ATOMIC_RENAME, "AzureLogStore": _ATOMIC_RENAME, "GCSLogStore": ("gs",)}


def is_safe_log_store(class_name: str, scheme: str) -> bool:
    """Return whether a LogStore commits atomically on a remote scheme. One that Delta does not bundle is trusted."""
    return class_name not in BUILT_IN_LOG_STORES or scheme in _SAFE_SCHEMES.get(
        class_name.rpartition(".")[2], ()
    )


def unsafe_commit_reason(spark: SparkSession, uri: str) -> str | None:
    """Explain why concurrent commits to a store are unsafe, or return None if they are safe. May create PROBE_FILE."""
    scheme = scheme_of(uri)
    if scheme == "file":  # lock.py serializes the writers
        return None
    log_store = SessionLogStore(spark, f"{uri}/{PROBE_FILE}")
    name = log_store.class_name
    if name == CONDITIONAL_LOG_STORE:
        if not log_store.has_client_support():
            return (
                "this Hadoop client cannot send conditional writes, which need hadoop-aws 3.4.2 or later with "
                "fs.s3a.create.conditional.enabled on"
            )
        return None if log_store.is_atomic() else "the S3 server does not enforce If-None-Match"
    if is_safe_log_store(name, scheme):
        return None
    reason = (
        f"this session uses {name}, whose put-if-absent is not known to be atomic for the {scheme} scheme"
    )
    if scheme in S3_SCHEMES:
        reason += (
            f". For an s3a: URI, {AUTO_CONFIGURE}=true selects commitlake's safe LogStore, which comes with the wheel and "
            "otherwise needs a JDK to build"
        )
    return reason


def declares_single_writer(spark: SparkSession) -> bool:
    """Return whether the user has declared that jobs never write to a store concurrently."""
    declared = spark.conf.get(SINGLE_WRITER_SETTING, None) or os.environ.get(SINGLE_WRITER_VARIABLE, "")
    return declared.lower() in ("true", "1")


def expect_safe_commits(spark: SparkSession, uri: str) -> None:
    """Raise StoreError if concurrent commits are unsafe, unless the user has declared a single writer."""
    # Probe even for a single writer: the LogStore must learn if the server rejects conditional writes.
    reason = unsafe_commit_reason(spark, uri)
    if reason is not None and not declares_single_writer(spark):
        raise StoreError(
            f"Concurrent writers can silently lose acknowledged messages in {uri}: {reason}. Nothing was committed. "
            f"{REMEDY}.",
            code="UNSAFE_COMMITS",
        )
