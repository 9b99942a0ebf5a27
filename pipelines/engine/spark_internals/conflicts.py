"""Recognize Delta's commit conflicts among Python and Java exceptions."""

from typing import Any

from commitlake.pipelines.engine.spark_internals.jvm import is_java, java_causes

# In Java the first is the base class of the others, but their Python counterparts are unrelated classes. They are
# matched by name, because importing delta.exceptions patches PySpark.
CONFLICTS = (
    "DeltaConcurrentModificationException",
    "ConcurrentAppendException",
    "ConcurrentDeleteDeleteException",
    "ConcurrentDeleteReadException",
    "ConcurrentTransactionException",
    "ConcurrentWriteException",
    "MetadataChangedException",
    "ProtocolChangedException",
)
JAVA_CONFLICT = "org.apache.spark.sql.delta.DeltaConcurrentModificationException"
# Raised by a LogStore when its put-if-absent finds an existing commit file.
FILE_EXISTS = (
    "java.nio.file.FileAlreadyExistsException",
    "org.apache.hadoop.fs.FileAlreadyExistsException",
)


def is_conflict(failure: BaseException) -> bool:
    """Return whether Delta rejected a commit because of a concurrent one."""
    kind = type(failure)
    is_python_conflict = kind.__module__.startswith("delta.exceptions") and kind.__name__ in CONFLICTS
    if is_python_conflict or any(_is_java_conflict(cause) for cause in java_causes(failure)):
        return True
    inner = getattr(failure, "_cause", None) or failure.__cause__
    return inner is not None and is_conflict(inner)


def _is_java_conflict(exception: Any) -> bool:
    if is_java(exception, JAVA_CONFLICT):
        return True
    if is_java(exception, "io.delta.storage.commit.CommitFailedException"):
        return bool(exception.getConflict())
    if any(is_java(exception, name) for name in FILE_EXISTS):
        return "_delta_log" in str(exception.getMessage())
    # Delta has exhausted its own conflict retries.
    is_named = is_java(exception, "org.apache.spark.SparkThrowable")
    return is_named and exception.getCondition() == "DELTA_MAX_COMMIT_RETRIES_EXCEEDED"
