"""Access to a session's JVM, for features that Spark's Python API lacks.

Relies on PySpark's private `_jvm`, `_jsparkSession`, `_gateway` and `convert_exception`.
"""

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any

import numpy as np
from py4j.java_gateway import JavaClass, JavaMember, JavaPackage, JVMView, is_instance_of
from py4j.protocol import Py4JError as Py4JError  # Exported for `except` clauses in other packages.
from py4j.protocol import Py4JJavaError as Py4JJavaError
from pyspark import SparkContext
from pyspark.errors.exceptions.captured import CapturedException, convert_exception
from pyspark.sql import SparkSession
from pyspark.sql.types import NumpyArrayConverter, NumpyScalarConverter


def is_running() -> bool:
    """Return whether this process has a SparkContext. PySpark's public APIs would create one or see only this thread."""
    return SparkContext._active_spark_context is not None


def jvm(spark: SparkSession) -> Any:
    """Return the py4j view of the JVM's packages."""
    return spark._jvm


def skip_pandas_import() -> None:
    """Patch PySpark's NumPy converters, which otherwise import pandas (0.7 s) just to check that NumPy is installed."""

    def is_array(_: Any, value: Any) -> bool:
        return isinstance(value, np.ndarray) and value.ndim == 1

    def is_scalar(_: Any, value: Any) -> bool:
        return isinstance(value, np.generic)

    NumpyArrayConverter.can_convert = is_array  # type: ignore[assignment, method-assign]
    NumpyScalarConverter.can_convert = is_scalar  # type: ignore[assignment, method-assign]


def cache_jvm_lookups() -> None:
    """Patch py4j to cache JVM packages, classes and static methods by name.

    py4j otherwise resolves a name on every use, searching all jars for a package name. These lookups were 2,000 of the
    6,700 JVM calls in a five-row put. Static field values are not cached.
    """
    for kind in (JVMView, JavaPackage, JavaClass):
        if not hasattr(kind.__getattr__, "__wrapped__"):
            kind.__getattr__ = _with_cache(kind.__getattr__)


def _with_cache(look_up: Callable[[Any, str], Any]) -> Callable[[Any, str], Any]:
    @wraps(look_up)
    def cached(owner: Any, name: str) -> Any:
        member = look_up(owner, name)
        if isinstance(member, JavaPackage | JavaClass | JavaMember):
            owner.__dict__[name] = member  # Python calls __getattr__ only for missing attributes.
        return member

    return cached


def java_session(spark: SparkSession) -> Any:
    """Return the JVM's SparkSession object."""
    return spark._jsparkSession


def java_causes(failure: BaseException) -> Iterator[Any]:
    """Yield the chain of Java exceptions that a Python exception wraps, outermost first."""
    # py4j's exceptions use `java_exception`; those that PySpark converted use `_origin`.
    cause = getattr(failure, "java_exception", None) or getattr(failure, "_origin", None)
    while cause is not None:
        yield cause
        cause = cause.getCause()


def spark_errors(failure: BaseException) -> Iterator[CapturedException]:
    """Yield the causes of a failure that have a Spark error condition, outermost first."""
    for cause in java_causes(failure):
        error = convert_exception(cause)
        if error.getCondition() is not None:
            yield error


def is_java(exception: Any, class_name: str) -> bool:
    """Return whether a Java object is an instance of the named class."""
    return bool(is_instance_of(SparkContext._gateway, exception, class_name))


def is_java_failure(failure: BaseException) -> bool:
    """Return whether a failure is a Java exception that PySpark has no Python class for."""
    return isinstance(failure, Py4JJavaError)


def innermost_text(failure: BaseException) -> str:
    """Return the first line of the root cause's message. The wrapping exceptions rarely add information."""
    messages = [str(cause.getMessage() or "").strip().partition("\n")[0] for cause in java_causes(failure)]
    return next((text for text in reversed(messages) if text), str(failure).strip().partition("\n")[0])
