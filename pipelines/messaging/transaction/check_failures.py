"""Back off from the transactions whose checks fail.

A failed call is no answer, so it uses up no check and appends nothing to the log. Its trace is a row of `check_failures`,
which lets separate runs back off as a service does.
"""

from collections.abc import Mapping
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_file_lists import row_count
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, few_halves, in_spark
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CHECK_FAILURES

# The longest pause, and so the longest delay of a message after its checker has been repaired.
MAX_PAUSE_MS = 300_000

_ORIGIN = "origin_offset"
TRANSACTIONS = pa.schema({_ORIGIN: pa.int64()})


class CheckFailure(NamedTuple):
    """The consecutive failed checks of a transaction, and the time of the last one."""

    failures: int
    failed_ms: int


def is_paused(now_ms: int, interval_ms: int) -> Column:
    """Match the failures whose next check must wait. The pause starts at transactionCheckInterval, and doubles."""
    doublings = F.least(F.col("failures") - 1, F.lit(MAX_PAUSE_MS.bit_length()))
    doubled_ms = F.call_function("shiftleft", F.lit(min(interval_ms, MAX_PAUSE_MS)).cast("long"), doublings)
    pause_ms = F.greatest(F.lit(interval_ms), F.least(doubled_ms, F.lit(MAX_PAUSE_MS)))
    return F.coalesce((now_ms - F.col("failed_ms")).between(0, pause_ms - 1), F.lit(False))


def read_check_failures(snapshot: Snapshot) -> Mapping[int, CheckFailure]:
    """Return the failures by the offset of each half message's first record."""
    rows = () if snapshot.is_empty(CHECK_FAILURES) else snapshot.rows(CHECK_FAILURES)
    return {row.origin_offset: CheckFailure(row.failures, row.failed_ms) for row in rows}


def count_failures(snapshot: Snapshot) -> int:
    if snapshot.is_empty(CHECK_FAILURES):
        return 0
    return row_count(snapshot.listed_files(CHECK_FAILURES) or ()) or snapshot.read(CHECK_FAILURES).count()


def ended_failures(snapshot: Snapshot, still_open: HalfRows) -> HalfRows:
    """Return the `origin_offset` of the failures whose transactions are not among `still_open`."""
    if _fit_the_driver(snapshot, still_open):
        ended = read_check_failures(snapshot).keys() - _origins(still_open)
        return pa.table({_ORIGIN: list(ended)}, TRANSACTIONS)
    return snapshot.read(CHECK_FAILURES).join(
        in_spark(snapshot.store.spark, still_open), _ORIGIN, "left_anti"
    )


def plan_check_failures(snapshot: Snapshot, failed: HalfRows, cleared: HalfRows, now_ms: int) -> Plan:
    """Plan to count another failure for the transactions `failed`, and to forget those of the others in `cleared`."""
    if not _fit_the_driver(snapshot, failed, cleared):
        return Plan((snapshot.replace(CHECK_FAILURES, _joined_failures(snapshot, failed, cleared, now_ms)),))
    stored, forgotten = read_check_failures(snapshot), _origins(cleared)
    failures = {origin: failure for origin, failure in stored.items() if origin not in forgotten}
    for origin in _origins(failed):
        failures[origin] = CheckFailure(stored[origin].failures + 1 if origin in stored else 1, now_ms)
    if failures == stored:
        return Plan()
    return Plan((snapshot.replace(CHECK_FAILURES, [(origin, *each) for origin, each in failures.items()]),))


def _fit_the_driver(snapshot: Snapshot, *transactions: HalfRows) -> bool:
    return (
        all(isinstance(rows, pa.Table) for rows in transactions) and count_failures(snapshot) <= few_halves()
    )


def _origins(transactions: pa.Table) -> set[int]:
    return set(transactions[_ORIGIN].to_pylist())


def _joined_failures(snapshot: Snapshot, failed: HalfRows, cleared: HalfRows, now_ms: int) -> DataFrame:
    spark, is_empty = snapshot.store.spark, snapshot.is_empty(CHECK_FAILURES)
    stored = spark.createDataFrame([], CHECK_FAILURES.columns) if is_empty else snapshot.read(CHECK_FAILURES)
    again, answered = (in_spark(spark, rows).select(_ORIGIN) for rows in (failed, cleared))
    counted = again.join(stored, _ORIGIN, "left").withColumns(
        {"failures": F.coalesce("failures", F.lit(0)) + 1, "failed_ms": F.lit(now_ms).cast("long")}
    )
    return in_bulk(counted.unionByName(stored.join(again.union(answered), _ORIGIN, "left_anti")))


def count_failing(snapshot: Snapshot, half_messages: DataFrame) -> list[tuple[str, int]]:
    """Count, per producer group, the rows of the view `half_messages` whose last check failed."""
    halves = half_messages.select(
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        F.coalesce("producer_group", F.lit("")).alias("producer_group"),
    )
    failing = halves.join(snapshot.read(CHECK_FAILURES), "origin_offset", "left_semi")
    return [(group, count) for group, count in failing.groupBy("producer_group").count().collect()]
