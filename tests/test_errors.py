"""The description of an unexpected failure includes its cause."""

import pytest

from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, jvm
from commitlake.pipelines.errors import StoreError, describe_failure, describe_parse_failure

WORKER = "\n  An exception was thrown from the Python worker. Please see the stack trace below.\nTraceback\nValueError: no\n"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("failure", "description"),
    [
        (StoreError("First line.\nSecond line."), "First line."),
        (KeyError("id"), "KeyError: 'id'"),
        (TypeError("not a number"), "TypeError: not a number"),
        (MemoryError(), "MemoryError"),
        (RuntimeError(WORKER), "ValueError: no"),
    ],
)
def test_python_failure(failure, description):
    assert describe_failure(failure) == description


@pytest.mark.quick
def test_parse_failure_names_the_missing_field():
    assert describe_parse_failure(KeyError("id")) == "field 'id' is missing"


def test_java_failure_has_its_message_and_root_cause(spark):
    java = jvm(spark).java
    cause = java.io.IOException("cannot write", java.io.EOFException("the disk is gone"))
    with pytest.raises(Py4JJavaError) as raised:
        java.util.concurrent.CompletableFuture.failedFuture(cause).get()
    assert describe_failure(raised.value) == (
        "ExecutionException: IOException: cannot write; caused by EOFException: the disk is gone"
    )
