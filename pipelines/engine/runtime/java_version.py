"""Check that Spark runs on a Java that can load commitlake's classes."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import java_installation
from commitlake.pipelines.errors import StoreError

OLDEST_JAVA = 25


def expect_java(spark: SparkSession) -> None:
    """Raise StoreError if the driver's Java is too old. Spark itself starts on Java 17."""
    found, home = java_installation(spark)
    if found < OLDEST_JAVA:
        raise StoreError(
            f"Spark runs on Java {found} at {home}; expected Java {OLDEST_JAVA} or newer. No store was opened. Install it, "
            "set JAVA_HOME to its directory, and start the program again.",
            code="ENGINE_UNSUPPORTED",
        )
