"""Back off from the transactions whose checks fail.

A failed call is no answer, so it uses up no check and appends nothing to the log. Its trace is a row of `check_failures`,
which lets separate runs back off as a service does.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CHECK_FAILURES

# The longest pause, and so the longest delay of a message after its checker has been repaired.
MAX_PAUSE_MS = 300_000


class CheckFailure(NamedTuple):
    """The consecutive failed checks of a transaction, and the time of the last one."""

    failures: int
    failed_ms: int

    def pauses_at(self, now_ms: int, interval_ms: int) -> bool:
        """Return whether the next check must wait. The pause starts at transactionCheckInterval, and doubles."""
        doublings = min(self.failures - 1, MAX_PAUSE_MS.bit_length())
        pause_ms = max(interval_ms, min(interval_ms << doublings, MAX_PAUSE_MS))
        return 0 <= now_ms - self.failed_ms < pause_ms


def read_check_failures(snapshot: Snapshot) -> Mapping[int, CheckFailure]:
    """Return the failures by the offset of each half message's first record."""
    rows = () if snapshot.is_empty(CHECK_FAILURES) else snapshot.rows(CHECK_FAILURES)
    return {row.origin_offset: CheckFailure(row.failures, row.failed_ms) for row in rows}


def plan_check_failures(
    snapshot: Snapshot, failed: Collection[int], cleared: Collection[int], now_ms: int
) -> Plan:
    """Plan to count another failure for the transactions `failed`, and to forget those of the transactions `cleared`."""
    stored = read_check_failures(snapshot)
    failures = {origin: failure for origin, failure in stored.items() if origin not in cleared}
    for origin in failed:
        failures[origin] = CheckFailure(stored[origin].failures + 1 if origin in stored else 1, now_ms)
    if failures == stored:
        return Plan()
    return Plan((snapshot.replace(CHECK_FAILURES, [(origin, *each) for origin, each in failures.items()]),))


def count_failing(snapshot: Snapshot, half_messages: DataFrame) -> list[tuple[str, int]]:
    """Count, per producer group, the rows of the view `half_messages` whose last check failed."""
    halves = half_messages.select(
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
        F.coalesce("producer_group", F.lit("")).alias("producer_group"),
    )
    failing = halves.join(snapshot.read(CHECK_FAILURES), "origin_offset", "left_semi")
    return [(group, count) for group, count in failing.groupBy("producer_group").count().collect()]
