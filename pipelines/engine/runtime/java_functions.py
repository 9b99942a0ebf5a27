"""Register the Spark functions of commitlake's jar in a running session."""

import itertools
import logging
import shutil
import tempfile
import threading
from pathlib import Path
from weakref import WeakKeyDictionary

from pyspark import SparkFiles
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.types import DataType

from commitlake.pipelines.engine.runtime.log_store_jar import log_store_jar
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, per_application_by
from commitlake.pipelines.errors import StoreError, describe_failure

log = logging.getLogger("commitlake")

# PySpark turns this off. If it is on, a jar belongs to one session, and hides the application's later jars from its tasks.
ARTIFACT_ISOLATION = "spark.sql.artifact.isolation.enabled"

_registering = threading.Lock()
_names: WeakKeyDictionary[SparkSession, dict[tuple[str, str], str]] = WeakKeyDictionary()
# A cloned session inherits functions, and Spark warns if one is replaced, so no name is used twice.
_numbers = itertools.count(1)


def java_function(spark: SparkSession, class_name: str, returns: DataType) -> str | None:
    """Return the SQL name of a function in java/, or None if this classic session cannot load the jar.

    A DataFrame that calls the function can move to any session of the application.
    """
    if str(spark.conf.get(ARTIFACT_ISOLATION)).lower() == "true":
        return None
    with _registering:
        if not _add_jar(spark, class_name, returns):
            return None
        names, key = _names.setdefault(spark, {}), (class_name, returns.json())
        if key not in names:
            names[key] = _register(spark, class_name, returns)
        return names[key]


@per_application_by(lambda *_: None)
def _add_jar(spark: SparkSession, class_name: str, returns: DataType) -> bool:
    """Add the jar to the driver and the executors, and return whether a function of it then loads."""
    try:
        if (jar := log_store_jar()) is None:
            reason = "this installation has no compiled jar, and no JDK was found"
        else:
            # ADD JAR misreads a path with a space, and ignores a file name that the application already has.
            directory = tempfile.mkdtemp(dir=SparkFiles.getRootDirectory())
            copy = shutil.copyfile(jar, Path(directory, "commitlake-functions.jar"))
            spark.sql(f'ADD JAR "{copy.as_uri()}"')
            _register(spark, class_name, returns)
            return True
    except (StoreError, OSError, PySparkException, Py4JJavaError) as failure:
        reason = describe_failure(failure)
    log.warning(
        "warning: commitlake's Java functions are unavailable, so slower SQL replaces them: %s", reason
    )
    return False


def _register(spark: SparkSession, class_name: str, returns: DataType) -> str:
    name = f"commitlake_{class_name.rpartition('.')[2].lower()}_{next(_numbers)}"
    spark.udf.registerJavaFunction(name, class_name, returns)
    return name
