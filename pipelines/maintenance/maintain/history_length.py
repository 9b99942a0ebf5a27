"""Fit the length of a store's history to its rate of commits, unless `historyReservedTime` is set.

The history is a week, shortened until the tables have about MAX_VERSIONS versions in all, but never below an hour. The
tables record a shortened length in a commit, so it changes only if the rate has moved well away from it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles
from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.store.history import (
    has_users_retention,
    recorded_seconds,
    requested_seconds,
    update_recorded_histories,
)
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import TABLES

MAX_VERSIONS = 40_000
MIN_SECONDS, WEEK_SECONDS = 3_600, 7 * 86_400
# A new length holds this share of MAX_VERSIONS. It is lengthened again once it holds less than the second share.
FITTED_SHARE, SPARSE_SHARE = 0.9, 0.7
_STEP_SECONDS = 10


@dataclass(frozen=True)
class CommitTimes:
    """The commits of a table up to its `newest` version.

    Attributes:
        written_ms: Returns the time of a version's commit, or None if that has been deleted.
    """

    newest: int
    written_ms: Callable[[int], int | None]

    def count(self, now_ms: int, seconds: int) -> int:
        """Count the remaining commits of the last `seconds`."""
        return self.newest + 1 - self._first_after(now_ms - seconds * 1_000)

    def estimate(self, now_ms: int, seconds: int) -> float:
        """Like `count`, but add the deleted commits, as if they had come at the rate of the remaining ones."""
        count, first = self.count(now_ms, seconds), self._first_after(now_ms - seconds * 1_000)
        if not count or not first or self.written_ms(first - 1) is not None:
            return count
        remaining_ms = max(now_ms - (self.written_ms(first) or 0), 1)
        return min(count * seconds * 1_000 / remaining_ms, self.newest + 1)

    def _first_after(self, time_ms: int) -> int:
        return bisect_right(range(self.newest + 1), time_ms, key=lambda each: self.written_ms(each) or 0)


def fitted_seconds(tables: Sequence[CommitTimes], current: int, now_ms: int) -> int:
    """Choose the length of the history, given the `current` one. Only commits that exist can shorten it."""

    def count(seconds: int) -> float:
        return sum(each.count(now_ms, seconds) for each in tables)

    def estimate(seconds: int) -> float:
        return sum(each.estimate(now_ms, seconds) for each in tables)

    def longest(versions_in: Callable[[int], float]) -> int:
        lengths = range(MIN_SECONDS, WEEK_SECONDS + 1, _STEP_SECONDS)
        return lengths[max(bisect_left(lengths, FITTED_SHARE * MAX_VERSIONS, key=versions_in) - 1, 0)]

    current = min(max(current, MIN_SECONDS), WEEK_SECONDS)
    if count(current) > MAX_VERSIONS:
        return longest(count)
    if current < WEEK_SECONDS and estimate(current) < SPARSE_SHARE * MAX_VERSIONS:
        return max(longest(estimate), current)
    return current


def can_shorten(table: DeltaSnapshot) -> bool:
    """Return whether a table may be a reason for a short history. A store without such a table keeps its week."""
    return table.version * len(TABLES) >= MAX_VERSIONS or recorded_seconds(table.properties) is not None


def fit_history(store: StoreTables, now_ms: int, dry_run: bool = False) -> int | None:
    """Return the seconds of history that a store keeps at the system time `now_ms`, or None for the default week.

    The tables that record another length of the default history get the new one.
    """
    if (requested := requested_seconds(settings_now(store.snapshot()))) is not None:
        return requested
    # A table without a checkpoint has too few versions to be worth opening.
    logs = (
        store.delta(each) for each in TABLES if LogFiles(store.spark, store.path(each)).hinted_version() >= 0
    )
    opened = [(log, log.newest()) for log in logs]
    counted = [(log, newest) for log, newest in opened if not has_users_retention(newest.properties)]
    recorded = {each for _, newest in counted if (each := recorded_seconds(newest.properties)) is not None}
    if not recorded and sum(newest.version + 1 for _, newest in counted) <= MAX_VERSIONS:
        return None
    times = [CommitTimes(newest.version, cache(partial(_written_ms, log))) for log, newest in counted]
    fitted = fitted_seconds(times, min(recorded, default=WEEK_SECONDS), now_ms)
    seconds = None if fitted == WEEK_SECONDS else fitted
    if recorded - {seconds} and not dry_run:
        update_recorded_histories(store, seconds)
    return seconds


def _written_ms(log: TableLog, version: int) -> int | None:
    return log.modified_ms(commit_file(version))
