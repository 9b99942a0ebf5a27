"""Lower the fixed cost of each query in an application that commitlake has started."""

from contextlib import suppress

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.log_listing import load_log_stores
from commitlake.pipelines.engine.spark_internals.delta_log_stores import LOG_STORE_PACKAGE
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jvm import cache_class_lookups, jvm
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.errors import StoreError

# With `false`, py4j and Hadoop stay as Spark has set them up.
TUNE_RUNTIME = "spark.commitlake.tuneRuntime"
LOCAL_FILE_SYSTEM = f"{LOG_STORE_PACKAGE}.ForklessLocalFileSystem"
_DEFAULTS = f"{LOG_STORE_PACKAGE}.HadoopDefaults"
_SITE_FILES = ("core-site.xml", "hdfs-site.xml")


def lower_fixed_costs(spark: SparkSession) -> None:
    """Tune py4j and Hadoop in a new application, before other threads use it. No result depends on this."""
    if str(spark.conf.get(TUNE_RUNTIME, "true")).lower() == "false":
        return
    cache_class_lookups(spark)
    hadoop = HadoopRuntime(spark)
    with suppress(StoreError, OSError):  # opening a store warns if the jar is unavailable
        load_log_stores(hadoop)
    if not hadoop.has_class(_DEFAULTS):
        return
    # In a Hadoop installation, a file system may load its own site file later, which must still override the defaults.
    if spark.sparkContext.master != "yarn" and not any(map(hadoop.has_resource, _SITE_FILES)):
        getattr(jvm(spark), _DEFAULTS).shrink(hadoop.configuration)
    if is_local(spark) and hadoop.setting("fs.file.impl") is None:
        hadoop.use_local_file_system(LOCAL_FILE_SYSTEM)
