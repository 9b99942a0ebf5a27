"""Choose the Spark settings for the size of a query.

Code generation, adaptive planning and shuffles take most of a small query's time, and large queries need all three.
Code that knows its size asks `session_for`, whose sessions never change. An operation on the queue learns its size only
from the files that it opens, so it starts with `assume_small_reads`, and its readers call `note_large_read`.
"""

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from weakref import WeakKeyDictionary

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import cloned, moved, settings_of

# Up to these sizes of a table scan and of input files, a warm session is faster with the settings below.
SMALL_ROWS, SMALL_INPUT_BYTES = 20_000, 512 * 1024
# The same as spark-conf/small.conf, which a package imported from a zip cannot read.
SMALL_SETTINGS = {
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.shuffle.partitions": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
}
# These are not in small.conf, which also applies to the user's own SQL.
_LIGHT_PLANNING = {
    "spark.sql.constraintPropagation.enabled": "false",
    "spark.sql.lightweightPlanChangeValidation": "false",
    "spark.sql.ui.explainMode": "simple",
}
_SMALL = SMALL_SETTINGS | _LIGHT_PLANNING
# For a query of many rows, in a session whose profile or size has turned code generation off.
COMPILED = {"spark.sql.codegen.wholeStage": "true", "spark.sql.codegen.factoryMode": "FALLBACK"}

# None stands for Spark's default.
_Settings = Mapping[str, str | None]


class QuerySize(Enum):
    """Whether a query gets the settings for small data, or keeps those of the profile or the caller."""

    SMALL = auto()
    LARGE = auto()

    @classmethod
    def small_if(cls, is_small: bool) -> QuerySize:
        return cls.SMALL if is_small else cls.LARGE


@dataclass(frozen=True)
class _Choice:
    size: QuerySize
    more: frozenset[tuple[str, str]]


_lock = threading.Lock()
# The values that the settings for small data have replaced in a session.
_replaced: WeakKeyDictionary[SparkSession, _Settings] = WeakKeyDictionary()
# The sessions that `session_for` has returned.
_fixed: WeakKeyDictionary[SparkSession, _Choice] = WeakKeyDictionary()
# The copies of a session, each with the settings that the original had then.
_copies: WeakKeyDictionary[SparkSession, dict[_Choice, tuple[object, SparkSession]]] = WeakKeyDictionary()


def session_for(spark: SparkSession, size: QuerySize, more: Mapping[str, str] | None = None) -> SparkSession:
    """Return a copy of a session with the settings for a size, and with `more`, which must be constants.

    Threads and rounds share the copy for as long as `spark` keeps its settings, so do not change it. A query runs in the
    session of its leftmost DataFrame, but each file scan keeps the reader settings of the session that opened it.
    """
    choice = _Choice(size, frozenset((more or {}).items()))
    with _lock:
        own = _fixed.get(spark)
        if own is not None and own.size is size and own.more >= choice.more:
            return spark
        copies, current = _copies.setdefault(spark, {}), None if own else settings_of(spark)
        if choice not in copies or copies[choice][0] != current:
            copy = cloned(spark)
            _apply(copy, _replaced.get(spark, {}))
            if size is QuerySize.SMALL:
                _make_small(copy)
            _apply(copy, more or {})
            copies[choice], _fixed[copy] = (current, copy), choice
        return copies[choice][1]


def sized(rows: DataFrame, size: QuerySize, more: Mapping[str, str] | None = None) -> DataFrame:
    """Move a query to `session_for` its size."""
    return moved(rows, session_for(rows.sparkSession, size, more))


def in_one_task(rows: DataFrame) -> DataFrame:
    """Run a query of few rows with the settings for small data, and without a shuffle."""
    return (rows if has_one_partition(rows.sparkSession) else sized(rows, QuerySize.SMALL)).coalesce(1)


def has_one_partition(spark: SparkSession) -> bool:
    """Return whether the session's shuffles have a single partition."""
    return spark in _replaced or spark.conf.get("spark.sql.shuffle.partitions") == "1"


def operation_session(spark: SparkSession) -> SparkSession:
    """Return a copy of a session that an operation may change. It has the settings for large data."""
    with _lock:
        copy = cloned(spark)
        _apply(copy, _replaced.get(spark, {}))
    return copy


def assume_small_reads(spark: SparkSession) -> None:
    """Give an `operation_session` the settings for small data, until `note_large_read`."""
    with _lock:
        assert spark not in _fixed, "a shared session never changes"
        if spark not in _replaced:
            _make_small(spark)


def note_large_read(spark: SparkSession, more: Mapping[str, str] | None = None) -> None:
    """End `assume_small_reads` and apply `more`, also for the scans that are already open. Ignores shared sessions."""
    with _lock:
        if spark not in _fixed:
            _apply(spark, {**_replaced.pop(spark, {}), **(more or {})})


@contextmanager
def isolated_reads(spark: SparkSession) -> Iterator[None]:
    """Resume `assume_small_reads` after the block, whose large reads have small results."""
    was_small = spark in _replaced and spark not in _fixed
    yield
    if was_small:
        assume_small_reads(spark)


def _make_small(spark: SparkSession) -> None:
    _replaced[spark] = {name: spark.conf.get(name, None) for name in _SMALL}
    _apply(spark, _SMALL)


def _apply(spark: SparkSession, settings: _Settings) -> None:
    for name, value in settings.items():
        spark.conf.unset(name) if value is None else spark.conf.set(name, value)
