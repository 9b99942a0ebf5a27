"""Lower the fixed cost of each scan and write in a command's own application."""

from contextlib import suppress

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.log_listing import load_log_stores
from commitlake.pipelines.engine.spark_internals.delta_log_stores import LOG_STORE_PACKAGE
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, jvm
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.errors import StoreError

# With `false`, Hadoop stays as Spark has set it up.
TUNE_HADOOP = "spark.commitlake.tuneHadoop"
LOCAL_FILE_SYSTEM = f"{LOG_STORE_PACKAGE}.ForklessLocalFileSystem"
_DEFAULTS = f"{LOG_STORE_PACKAGE}.HadoopDefaults"
_SITE_FILES = ("core-site.xml", "hdfs-site.xml")


def tune_hadoop(spark: SparkSession) -> None:
    """Tune Hadoop in a new application, before other threads use it. Without the jar, it stays as it is."""
    if str(spark.conf.get(TUNE_HADOOP, "true")).lower() == "false":
        return
    hadoop = HadoopRuntime(spark)
    with suppress(StoreError, OSError, Py4JJavaError):  # opening a store warns if the jar is unavailable
        load_log_stores(hadoop)
    if not hadoop.has_class(_DEFAULTS):
        return
    # In a Hadoop installation, a file system may load its own site file later, which must still override the defaults.
    if spark.sparkContext.master != "yarn" and not any(map(hadoop.has_resource, _SITE_FILES)):
        getattr(jvm(spark), _DEFAULTS).shrink(hadoop.configuration)
    if is_local(spark) and hadoop.setting("fs.file.impl") is None:
        hadoop.use_local_file_system(LOCAL_FILE_SYSTEM)
