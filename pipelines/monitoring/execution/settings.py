"""SQL settings that operations run with, whichever session or profile started them."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.connect import TIME_TRAVEL_LIMIT

# Spark and Parquet size their buffers by row count: 4,096 rows per read batch, and up to 10,000 rows between two checks
# of the page and row group sizes. Large bodies would exhaust the heap, so both counts are derived from this byte limit.
MAX_BATCH_BYTES = 128 * 1024**2
DEFAULT_MAX_MESSAGE_BYTES = 4 * 1024**2


def batch_settings(max_message_bytes: int) -> dict[str, str]:
    """Return the settings that keep the uncompressed bodies of a read batch or Parquet page within MAX_BATCH_BYTES."""
    rows = str(max(1, MAX_BATCH_BYTES // max_message_bytes))
    return {
        "spark.sql.parquet.columnarReaderBatchSize": rows,
        "parquet.page.size.row.check.min": "1",
        "parquet.page.size.row.check.max": rows,
    }


# The dialect in which the engine's expressions are written.
DIALECT = {
    "spark.sql.ansi.enabled": "true",
    "spark.sql.ansi.doubleQuotedIdentifiers": "false",
    "spark.sql.ansi.enforceReservedKeywords": "false",
    "spark.sql.caseSensitive": "false",
    "spark.sql.parser.escapedStringLiterals": "false",
    "spark.sql.parser.quotedRegexColumnNames": "false",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.timestampType": "TIMESTAMP_LTZ",
}

# Results depend on these, so they override the caller's values.
REQUIRED = {
    # A missing or corrupt file must fail the job instead of dropping its rows.
    "spark.sql.files.ignoreMissingFiles": "false",
    "spark.sql.files.ignoreCorruptFiles": "false",
    **DIALECT,
    # A Delta input is replayed from old versions. Their files are checked instead of their age.
    TIME_TRAVEL_LIMIT: "false",
    # Replacing a table must also remove the partitions that have no new rows.
    "spark.sql.sources.partitionOverwriteMode": "STATIC",
    # Both would shuffle or merge files whose layout readers prune by.
    "spark.databricks.delta.optimizeWrite.enabled": "false",
    "spark.databricks.delta.autoCompact.enabled": "false",
}

# Only speed, memory use and file size depend on these, so the caller's values win. See also spark-conf/local.conf.
PREFERRED = {
    **batch_settings(DEFAULT_MAX_MESSAGE_BYTES),
    "spark.databricks.delta.snapshotPartitions": "2",
    "spark.sql.execution.arrow.localRelationThreshold": "1MB",
    "spark.sql.maxConcurrentOutputFileWriters": "64",
    "spark.sql.parquet.compression.codec": "zstd",
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": "8",
}


def engine_overrides(configured: Mapping[str, str]) -> dict[str, str]:
    """Return the Spark settings that commitlake must apply to a session, given those the user has set (`configured`)."""
    # Spark warns whenever this deprecated setting is set, even to its default.
    configured = {"spark.sql.parser.escapedStringLiterals": "false", **configured}
    wanted = {**PREFERRED, **configured, **REQUIRED}
    return {name: value for name, value in wanted.items() if configured.get(name) != value}


def shrink_batches(spark: SparkSession, max_message_bytes: int) -> None:
    """Lower Spark's rows per Parquet read batch and page if the store allows unusually large messages, to bound memory."""
    if max_message_bytes > DEFAULT_MAX_MESSAGE_BYTES:
        for name, value in batch_settings(max_message_bytes).items():
            if spark.conf.get(name, None) == PREFERRED[name]:
                spark.conf.set(name, value)


def configured_settings(spark: SparkSession) -> dict[str, str]:
    """Return the session's explicitly set values of the Spark settings that commitlake requires or tunes."""
    values = {name: spark.conf.get(name, None) for name in PREFERRED | REQUIRED}
    return {name: value for name, value in values.items() if value is not None}


@contextmanager
def engine_settings(spark: SparkSession, *, keep_dialect: bool = False) -> Iterator[None]:
    """Apply the Spark settings that commitlake needs for the duration of the block, then restore the previous values.

    With `keep_dialect`, settings that change the meaning of SQL, such as ANSI mode and the time zone, are left alone.
    """
    before = configured_settings(spark)
    kept = DIALECT if keep_dialect else {}
    overrides = {name: value for name, value in engine_overrides(before).items() if name not in kept}
    for name, value in overrides.items():
        spark.conf.set(name, value)
    try:
        yield
    finally:
        with suppress(Exception):  # if the JVM has died, the original failure is the one to report
            for name in overrides:
                spark.conf.set(name, before[name]) if name in before else spark.conf.unset(name)
