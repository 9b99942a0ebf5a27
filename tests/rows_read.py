"""Count the rows that Spark's tasks read."""

from collections.abc import Callable

from pyspark.sql import SparkSession


def rows_read(spark: SparkSession, work: Callable[[], object]) -> int:
    """Run `work` in a local session, and return the input records of its Spark jobs."""
    sources = _metrics_system(spark).getSourcesByName("executor")
    counter = sources.head().metricRegistry().counter("recordsRead")
    before = counter.getCount()
    work()
    return int(counter.getCount() - before)


def _metrics_system(spark: SparkSession):
    """py4j cannot list the methods of Spark 4.3's SparkEnv, so look up only this one."""
    jvm = spark._jvm
    owner, result = (
        jvm.org.apache.spark.util.Utils.getContextOrSparkClassLoader().loadClass(f"org.apache.spark.{name}")
        for name in ("SparkEnv", "metrics.MetricsSystem")
    )
    invoke = jvm.java.lang.invoke
    method = invoke.MethodHandles.publicLookup().findVirtual(
        owner, "metricsSystem", invoke.MethodType.methodType(result)
    )
    return method.invokeWithArguments([spark.sparkContext._jsc.sc().env()])
