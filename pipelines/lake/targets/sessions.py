"""The Spark settings under which targets are derived and written."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.query_size import tune_for_large_data
from commitlake.pipelines.engine.spark_internals.sessions import cloned

# Up to this range of the log, a refresh is faster with the settings for small data.
SMALL_RANGE_BYTES = 4 * 1024**2
_SESSION_SETTINGS = {
    # Every run must evaluate the user's SQL alike, whichever job it is part of.
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.ansi.enabled": "true",
    "spark.sql.variable.substitute": "false",
    # Spark's default of INT96 is deprecated, and some engines read it as nanoseconds, which end in the year 2262.
    "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS",
    # Cached rows can include bodies of several megabytes.
    "spark.sql.inMemoryColumnarStorage.batchSize": "128",
}


def target_session(spark: SparkSession) -> SparkSession:
    """Return a copy of the session with the settings under which targets are derived and written."""
    tune_for_large_data(spark)
    session = cloned(spark)
    for name, value in _SESSION_SETTINGS.items():
        session.conf.set(name, value)
    return session
