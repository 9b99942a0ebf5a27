"""The temporary directories of the driver, which in local mode are also the executor's."""

from pathlib import Path

from pyspark import SparkFiles
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import jvm


def local_directories(spark: SparkSession) -> tuple[Path, ...]:
    """Return the directories that Spark has created for this application's blocks, jars and Python data."""
    # py4j cannot call SparkEnv in Spark 4.3, where one of its methods needs a library that Spark does not ship. This
    # default of a constructor's parameter is `SparkEnv.get.blockManager`.
    spilling_map = jvm(spark).org.apache.spark.util.collection.ExternalAppendOnlyMap
    blocks = getattr(spilling_map, "$lessinit$greater$default$5")().diskBlockManager().localDirs()
    added_files = Path(SparkFiles.getRootDirectory())
    # PySpark's own directory is next to the added files.
    root = added_files.parent if added_files.parent.name.startswith("spark-") else added_files
    return (root, *(Path(each.getPath()) for each in blocks))
