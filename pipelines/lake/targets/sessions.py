"""The Spark settings under which targets are derived and written."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.query_size import QuerySize, note_large_read, session_for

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
# Interpreted, a feed's expressions cost less than Spark's cache of their repeated parts.
_SMALL_FEED = {"spark.sql.subexpressionElimination.enabled": "false"}


def size_of_range(start: int, end: int) -> QuerySize:
    """Return the size of a query that reads only this range of the log."""
    return QuerySize.small_if(end - start <= SMALL_RANGE_BYTES)


def feed_session(spark: SparkSession, size: QuerySize) -> SparkSession:
    """Return the session for a feed's messages, given the `target_session` for large data."""
    return session_for(spark, size, _SMALL_FEED if size is QuerySize.SMALL else None)


def target_session(spark: SparkSession, size: QuerySize = QuerySize.LARGE) -> SparkSession:
    """Return the shared copy of a session in which targets are derived and written."""
    note_large_read(spark)  # its own queries may now be joined with a target's rows
    return session_for(spark, size, _SESSION_SETTINGS)
