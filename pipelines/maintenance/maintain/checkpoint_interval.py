"""Checkpoint a very busy table less often.

A Delta checkpoint lists every file that was removed in the last week, so with a commit every few seconds, writing one
after every 50 commits would soon take most of a job's time.
"""

from collections.abc import Callable, Mapping

from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.maintenance.maintain.old_checkpoints import COMMITS_PER_OLD_CHECKPOINT
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.storage.store.tables import CHECKPOINTS
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import Table

((INTERVAL, USUAL),) = CHECKPOINTS.items()
WIDE = str(COMMITS_PER_OLD_CHECKPOINT)
# A table becomes busy with this many commits in a day, and stays busy until it has only half as many.
BUSY_COMMITS, _DAY_MS = 10_000, 86_400_000
# With a short history, a checkpoint is small, and a table can be cut only at one.
SHORT_HISTORY_COMMITS = 100
_DELTA_DEFAULT = "10"


def commits_per_checkpoint(properties: Mapping[str, str], has_short_history: bool) -> int:
    """Return after how many commits a running job checkpoints a table.

    >>> [commits_per_checkpoint({INTERVAL: each}, True) for each in (USUAL, WIDE, "7")]
    [100, 100, 7]
    """
    interval = properties.get(INTERVAL, _DELTA_DEFAULT)
    return SHORT_HISTORY_COMMITS if has_short_history and interval in (USUAL, WIDE) else int(interval)


def suitable_interval(current: str | None, had_commits: Callable[[int], bool]) -> str | None:
    """Choose the interval, given a test for at least N commits in the last day. Any other value is a user's, and stays."""
    if current not in (USUAL, WIDE):
        return current
    return WIDE if had_commits(BUSY_COMMITS if current == USUAL else BUSY_COMMITS // 2) else USUAL


def fit_checkpoint_interval(store: StoreTables, table: Table) -> None:
    """Change a table's checkpoint interval if its rate of commits has changed."""
    log, now_ms = store.delta(table), system_time_ms()
    newest = log.newest()

    def had_commits(count: int) -> bool:
        first = newest.version - count
        return first >= 0 and (log.modified_ms(commit_file(first)) or 0) > now_ms - _DAY_MS

    current = newest.table_property(INTERVAL)
    if (suitable := suitable_interval(current, had_commits)) != current:
        store.expect_writable()
        set_properties(store.spark, store.uri, store.path(table), {INTERVAL: suitable})
