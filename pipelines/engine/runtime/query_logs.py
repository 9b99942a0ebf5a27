"""Keep PySpark from logging the SQL errors that commitlake reports itself.

PySpark logs each one with a JVM stack trace and the query's text, which may name a person who is being erased.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from pyspark.logger import PySparkLogger

QUERY_LOGGERS = ("SQLQueryContextLogger", "DataFrameQueryContextLogger")

_is_logged = ContextVar("is_logged", default=True)


@contextmanager
def unlogged_sql_errors() -> Iterator[None]:
    """Suppress those log records in this thread. The errors of the application's own queries are still logged."""
    for name in QUERY_LOGGERS:
        PySparkLogger.getLogger(name).addFilter(_allows)
    token = _is_logged.set(False)
    try:
        yield
    finally:
        _is_logged.reset(token)


def _allows(_: logging.LogRecord) -> bool:
    return _is_logged.get()
