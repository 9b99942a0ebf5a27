"""Project what a busy store's Delta history costs, for the warnings of the running jobs and of `doctor`."""

from dataclasses import dataclass

from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.errors import Command
from commitlake.pipelines.storage.store.history import HISTORY_SETTING, history_seconds
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, JOB_RUNS, TABLES

DAY_MS = 86_400_000
# From these numbers of commits a day, a week of history is worth a warning, and so is one that never ends.
BUSY_COMMITS, UNMAINTAINED_COMMITS = 20_000, 1_000
# A table's rate is that of its last commits. It has none unless they took this long, because a bulk load ends.
SAMPLE_COMMITS, MIN_SAMPLE_MS = 500, 300_000
# A small commit leaves its own file and a data file, which each fill whole blocks of the disk.
FILES_PER_COMMIT, BYTES_PER_COMMIT = 2, 15_000
# The daily maintenance deletes a file on the eighth day.
KEPT_DAYS = 8


@dataclass(frozen=True)
class HistoryWarning:
    """A cost that a user should know about, and how to avoid it."""

    finding: str
    remedy: str


def choose_warning(
    uri: str, commits_per_day: float, hours: float | None, is_maintained: bool
) -> HistoryWarning | None:
    """Decide on the warning for a store. `hours` is its `historyReservedTime`, if that is set."""
    shorten = Command.of("settings", uri, "set", f"{HISTORY_SETTING}=1")
    rate = f"the store makes about {round(commits_per_day, -2):,.0f} Delta commits a day"
    if not is_maintained and commits_per_day >= UNMAINTAINED_COMMITS:
        return HistoryWarning(
            f"{rate}, and nothing deletes their old files, so it grows by at least {_cost(commits_per_day * 7)} a "
            "week, in addition to its messages",
            f"add --maintain to `run_cycle`, or schedule {Command.of('maintain', uri)}"
            + (
                ""
                if hours is not None
                else f". To keep an hour of history instead of a week, also run {shorten}"
            ),
        )
    kept = commits_per_day * (KEPT_DAYS if hours is None else hours / 24)
    if kept >= BUSY_COMMITS * KEPT_DAYS and (hours is None or hours > 1):
        length = "week" if hours is None else f"{hours:g} hours"
        return HistoryWarning(
            f"{rate}. Keeping their {length} of history takes at least {_cost(kept)}, in addition to the messages",
            f"to keep an hour instead, run {shorten}. --as-of then reaches back an hour, and a stream must read at "
            "least every half hour",
        )
    return None


def _cost(commits: float) -> str:
    return f"{commits * BYTES_PER_COMMIT / 1e9:,.1f} GB in {round(commits * FILES_PER_COMMIT, -3):,.0f} files"


def history_warning(store: StoreTables, now_ms: int, maintains: bool = False) -> HistoryWarning | None:
    """Return the warning for a store at the system time `now_ms`, if it needs one.

    Args:
        maintains: The calling job runs the daily maintenance itself.
    """
    settings, rate = settings_now(store.snapshot()), 0.0
    for log in (store.delta(table) for table in TABLES if store.has_table(table)):
        if (first := log.newest().version - SAMPLE_COMMITS) < 0:
            continue
        began_ms = log.modified_ms(commit_file(first))
        if began_ms is not None and now_ms - began_ms >= MIN_SAMPLE_MS:
            rate += SAMPLE_COMMITS * DAY_MS / (now_ms - began_ms)
    is_maintained = maintains or rate < UNMAINTAINED_COMMITS or _is_maintained(store, now_ms)
    hours = settings[HISTORY_SETTING] if HISTORY_SETTING in settings.given else None
    return choose_warning(store.uri, rate, hours, is_maintained)


def _is_maintained(store: StoreTables, now_ms: int) -> bool:
    """Return False if the log has had commits for two days beyond a short history, and no maintenance in those days."""
    snapshot, log = store.snapshot(), store.delta(COMMITLOG)
    since_ms = now_ms - 2 * DAY_MS
    seconds = history_seconds(settings_now(snapshot), log.newest().properties) or 0
    recent = equal_to(job="maintain", status="ok") & between("started_ms", since_ms)
    return log.first_commit_ms() > since_ms - seconds * 1_000 or bool(snapshot.rows(JOB_RUNS, recent))
