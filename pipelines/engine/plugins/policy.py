"""Decide whether code that is named as `MODULE:NAME` is imported where it is called, or pickled on the driver."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.errors import BadInput

# "import" or "copy". By default, a local master imports, and a cluster pickles.
USER_CODE = "spark.commitlake.userCode"


def configured_loading(spark: SparkSession) -> str | None:
    """Return the value of USER_CODE, or None if it is not set. Raises BadInput if it is invalid."""
    value = spark.conf.get(USER_CODE, None)
    if value not in (None, "import", "copy"):
        raise BadInput(f"{USER_CODE} is {value!r}; expected import or copy.", code="INVALID_OPTION")
    return value


def imports_named_code(spark: SparkSession) -> bool:
    configured = configured_loading(spark)
    return is_local(spark) if configured is None else configured == "import"


def uses_spark_warning(label: str) -> str:
    return (
        f"{label} is pickled on the driver, because its module uses Spark and cannot be imported elsewhere. The effects "
        "of its top-level code, such as logging set-up, do not reach the calls. Move the Spark code to another module, or "
        f"set {USER_CODE}=copy."
    )


def single_import_warning(label: str) -> str:
    return (
        f"{label} is pickled on the driver, because its module's top-level code, which may open a port, cannot run in "
        "several processes. Its calls run in Spark tasks. That code's effects, such as logging set-up, do not reach "
        "them, and their changes to the module's variables, such as metrics, are lost. Let that code ignore its error, or "
        f"set {USER_CODE}=copy to silence this warning."
    )
