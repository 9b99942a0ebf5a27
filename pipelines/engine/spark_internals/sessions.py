"""Inspect and clone SparkSessions, and move DataFrames between them to keep SQL settings isolated."""

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import is_class, java_session, jvm, per_application_by

DELTA_EXTENSION = "io.delta.sql.DeltaSparkSessionExtension"
DELTA_CATALOG = "org.apache.spark.sql.delta.catalog.DeltaCatalog"


@per_application_by(lambda _: None)
def delta_version(spark: SparkSession) -> str | None:
    """Return the version of the Delta jars on the driver's class path, or None if there are none."""
    package = jvm(spark).io.delta.package
    return str(package.VERSION()) if is_class(package) else None


@per_application_by(lambda _: None)
def java_installation(spark: SparkSession) -> tuple[int, str]:
    """Return the major version and the home directory of the driver's Java."""
    system = jvm(spark).java.lang.System
    return int(system.getProperty("java.specification.version")), str(system.getProperty("java.home"))


def cloned(spark: SparkSession) -> SparkSession:
    """Return an independent copy of a session with its current settings, views and functions.

    The public `newSession()` would revert to the application's settings, so this calls the private `cloneSession`.
    """
    return SparkSession(spark.sparkContext, java_session(spark).cloneSession())


def settings_of(spark: SparkSession) -> object:
    """Return a value that compares equal while the session has the same settings. It stays in the JVM."""
    return java_session(spark).conf().getAll()


@per_application_by(lambda _: None)
def is_local(spark: SparkSession) -> bool:
    """Return whether the application's only executor is in the driver's process."""
    return bool(java_session(spark).sparkContext().isLocal())


def drop_checkpoint(rows: DataFrame) -> None:
    """Free the result of `localCheckpoint` now, instead of after a garbage collection. `RDD.unpersist` would warn."""
    java_session(rows.sparkSession).sparkContext().unpersistRDD(rows._jdf.logicalPlan().rdd().id(), False)


def make_active(spark: SparkSession) -> None:
    """Set this thread's active session in the JVM. Delta needs one, and a new thread has none until its first query."""
    jvm(spark).org.apache.spark.sql.classic.SparkSession.setActiveSession(java_session(spark))


def moved(rows: DataFrame, spark: SparkSession) -> DataFrame:
    """Rebind a DataFrame's logical plan to another session of the same application."""
    if rows.sparkSession is spark:
        return rows
    of_rows = jvm(spark).org.apache.spark.sql.classic.Dataset.ofRows
    return DataFrame(of_rows(java_session(spark), rows._jdf.logicalPlan()), spark)


def worker_environment(spark: SparkSession) -> dict[str, str]:
    """Return the environment of a local Python worker: that of the JVM, with `spark.executorEnv.*`."""
    return {**jvm(spark).java.lang.System.getenv(), **spark.sparkContext.environment}
