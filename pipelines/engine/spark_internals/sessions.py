"""Inspect and clone SparkSessions, and move DataFrames between them to keep SQL settings isolated."""

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import is_class, java_session, jvm, per_application_by

DELTA_EXTENSION = "io.delta.sql.DeltaSparkSessionExtension"
DELTA_CATALOG = "org.apache.spark.sql.delta.catalog.DeltaCatalog"
_WHOLE_STAGE_CODEGEN, _EXPRESSION_CODEGEN = "spark.sql.codegen.wholeStage", "spark.sql.codegen.factoryMode"


@per_application_by(lambda _: None)
def delta_version(spark: SparkSession) -> str | None:
    """Return the version of the Delta jars on the driver's class path, or None if there are none."""
    package = jvm(spark).io.delta.package
    return str(package.VERSION()) if is_class(package) else None


def cloned(spark: SparkSession) -> SparkSession:
    """Return an independent copy of a session with its current settings, views and functions.

    The public `newSession()` would revert to the application's settings, so this calls the private `cloneSession`.
    """
    return SparkSession(spark.sparkContext, java_session(spark).cloneSession())


def compile_plans(spark: SparkSession) -> None:
    """Re-enable code generation in a session that was tuned for a small workload."""
    if spark.conf.get(_WHOLE_STAGE_CODEGEN) == "false":
        spark.conf.set(_WHOLE_STAGE_CODEGEN, "true")
        spark.conf.unset(_EXPRESSION_CODEGEN)


def make_active(spark: SparkSession) -> None:
    """Set this thread's active session in the JVM. Delta needs one, and a new thread has none until its first query."""
    jvm(spark).org.apache.spark.sql.classic.SparkSession.setActiveSession(java_session(spark))


def moved(rows: DataFrame, spark: SparkSession) -> DataFrame:
    """Rebind a DataFrame's logical plan to another session of the same application."""
    of_rows = jvm(spark).org.apache.spark.sql.classic.Dataset.ofRows
    return DataFrame(of_rows(java_session(spark), rows._jdf.logicalPlan()), spark)
