"""Run an operation's queries with settings for small data, until it reads something large.

Code generation, adaptive planning and shuffles take most of a small query's time, and large queries need all three.
"""

import threading
from weakref import WeakKeyDictionary

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import cloned, moved

# Up to these sizes of a table scan and of input files, a warm session is faster with the settings below.
SMALL_ROWS, SMALL_INPUT_BYTES = 20_000, 512 * 1024
# The same as spark-conf/small.conf, which a package imported from a zip cannot read.
SMALL_SETTINGS = {
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.shuffle.partitions": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
}

# The settings to restore in each session that is tuned for small data. None stands for Spark's default.
_replaced: WeakKeyDictionary[SparkSession, dict[str, str | None]] = WeakKeyDictionary()
# The tables of a round share a session. No thread may continue until another has restored all its settings.
_restoring = threading.Lock()
_small_copies: WeakKeyDictionary[SparkSession, SparkSession] = WeakKeyDictionary()


def tune_for_small_data(spark: SparkSession) -> None:
    """Apply SMALL_SETTINGS to a session of our own. Whatever reads more in it must call `tune_for_large_data`."""
    conf = spark.conf
    _replaced.setdefault(spark, {name: conf.get(name, None) for name in SMALL_SETTINGS})
    for name, value in SMALL_SETTINGS.items():
        conf.set(name, value)


def tune_for_large_data(spark: SparkSession) -> None:
    """Undo `tune_for_small_data`, if it was applied. DataFrames that have not run yet get the restored settings."""
    with _restoring:
        for name, value in _replaced.pop(spark, {}).items():
            spark.conf.unset(name) if value is None else spark.conf.set(name, value)


def small_session(spark: SparkSession) -> SparkSession:
    """Return a session with SMALL_SETTINGS, and leave this one, which other threads may use, as it is."""
    if has_one_partition(spark):
        return spark
    if spark not in _small_copies:
        copy = cloned(spark)
        tune_for_small_data(copy)
        _small_copies[spark] = copy
    return _small_copies[spark]


def with_small_settings(rows: DataFrame) -> DataFrame:
    """Run a query of few rows in `small_session`."""
    spark = small_session(rows.sparkSession)
    return (rows if spark is rows.sparkSession else moved(rows, spark)).coalesce(1)


def has_one_partition(spark: SparkSession) -> bool:
    """Return whether the session's shuffles have a single partition."""
    return spark in _replaced or spark.conf.get("spark.sql.shuffle.partitions") == "1"
