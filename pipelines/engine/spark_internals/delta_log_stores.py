"""Identify, select and call the Delta LogStore that serves a path."""

from collections.abc import Sequence
from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm

LOG_STORE_PACKAGE = "io.commitlake.storage"
CONDITIONAL_LOG_STORE = f"{LOG_STORE_PACKAGE}.S3ConditionalLogStore"
# For each of Delta's LogStores, the subclass that changes only how it lists, and flushes local commits.
INCREMENTAL_LOG_STORES = {
    f"io.delta.storage.{name}LogStore": f"{LOG_STORE_PACKAGE}.Incremental{name}LogStore"
    for name in ("HDFS", "Local")
}
_DEFAULT_LOG_STORE = "io.delta.storage.HDFSLogStore"
BUILT_IN_LOG_STORES = frozenset(
    f"{package}.{name}LogStore"
    for package in ("io.delta.storage", "org.apache.spark.sql.delta.storage")
    for name in ("Azure", "GCS", "GooseFS", "HDFS", "Local", "S3", "S3SingleDriver")
)
# LogStores that commit by creating a file. Others, such as S3DynamoDBLogStore, record the commit elsewhere first, and the
# file may appear later.
FILE_LOG_STORES = BUILT_IN_LOG_STORES | {CONDITIONAL_LOG_STORE, *INCREMENTAL_LOG_STORES.values()}


class SessionLogStore:
    """Accesses one file through the session's Delta LogStore. It opens no table, so the table may be damaged or missing."""

    def __init__(self, spark: SparkSession, path: str) -> None:
        self._java = jvm(spark)
        companion = getattr(getattr(self._java.org.apache.spark.sql.delta.storage, "LogStore$"), "MODULE$")
        self._store = companion.apply(java_session(spark))
        self._path = self._java.org.apache.hadoop.fs.Path(path)
        self._conf = java_session(spark).sessionState().newHadoopConf()

    @property
    def class_name(self) -> str:
        return log_store_class(self._store, self._path)

    def create(self, lines: Sequence[str]) -> None:
        """Write the file, failing if it exists."""
        self._store.write(self._path, self._java.PythonUtils.toSeq(list(lines)).iterator(), False, self._conf)

    def has_client_support(self) -> bool:
        """Return whether Hadoop can send conditional writes. Only for CONDITIONAL_LOG_STORE."""
        return bool(_implementation(self._store, self._path).hasClientSupport(self._path, self._conf))

    def is_atomic(self) -> bool:
        """Test, by writing this file, whether the S3 server enforces conditional writes. Requires CONDITIONAL_LOG_STORE."""
        return bool(_implementation(self._store, self._path).isAtomic(self._path, self._conf))


def select_conditional_log_store(spark: SparkSession, scheme: str) -> None:
    """Make Delta commit with conditional writes (CONDITIONAL_LOG_STORE) for a URI scheme, such as s3a.

    A LogStore that the user configured is kept, unless it is one of Delta's own for S3. Those do not test whether the
    server enforces conditional writes.
    """
    java = jvm(spark)
    # Delta reads these settings from the application's SparkConf, with or without the `spark.` prefix.
    conf = java_session(spark).sparkContext().conf()
    keys = [
        f"{prefix}delta.logStore.{name}" for name in (f"{scheme}.impl", "class") for prefix in ("spark.", "")
    ]
    configured = [key for key in keys if conf.contains(key)]
    if all(
        conf.get(key).endswith((".delta.storage.S3LogStore", ".S3SingleDriverLogStore")) for key in configured
    ):
        for key in configured or keys[:1]:
            conf.set(key, CONDITIONAL_LOG_STORE)
        java.org.apache.spark.sql.delta.DeltaLog.clearCache()  # open tables keep their LogStore


def select_incremental_log_stores(spark: SparkSession) -> None:
    """Replace Delta's LogStores for file: and hdfs: with INCREMENTAL_LOG_STORES. Any other configured one is kept.

    Open tables keep their LogStore too. Reopening them would give two threads separate locks for one local table.
    """
    java = jvm(spark)
    conf = java_session(spark).sparkContext().conf()
    # Delta rejects a setting for one scheme together with one for all.
    if conf.contains("spark.delta.logStore.class") or conf.contains("delta.logStore.class"):
        return
    for scheme in ("file", "hdfs"):
        # Without the `spark.` prefix, a setting stays on the driver, so that executors do not depend on the jar.
        key = f"delta.logStore.{scheme}.impl"
        configured = [each for each in (f"spark.{key}", key) if conf.contains(each)]
        current = conf.get(configured[0]) if configured else _DEFAULT_LOG_STORE
        if (name := INCREMENTAL_LOG_STORES.get(current)) is not None:
            # Fails now, instead of for every table, if Delta's classes are out of the jar's reach.
            java.java.lang.Class.forName(
                name, True, java.java.lang.Thread.currentThread().getContextClassLoader()
            )
            for each in configured or [key]:
                conf.set(each, name)


def log_store_class(log_store: Any, path: Any) -> str:
    """Return the class name of the LogStore implementation that serves a Hadoop Path."""
    return str(_implementation(log_store, path).getClass().getName())


def _implementation(log_store: Any, path: Any) -> Any:
    name = str(log_store.getClass().getName())
    if name.endswith(".DelegatingLogStore"):  # selects by scheme
        return _implementation(log_store.getDelegate(path), path)
    if name.endswith(".LogStoreAdaptor"):  # adapts Delta's Java interface to its Scala one
        return log_store.logStoreImpl()
    return log_store
