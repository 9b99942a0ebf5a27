"""Decide which maintenance is due and run it, so that a job that keeps running needs no scheduled one."""

import json
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import count

from commitlake.pipelines.maintenance.maintain.checkpoint_interval import fit_checkpoint_interval
from commitlake.pipelines.maintenance.maintain.compact_log import compact_log, plan_ranges
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult, maintain_as_scheduled
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.maintenance.maintain.upkeep import thin_history
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS, is_delete_hour
from commitlake.pipelines.storage.dispatch.operation import dispatch_without_merging, merge_runs
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import time_zone
from commitlake.schemas import COMMITLOG, JOB_RUNS, TABLES, Table

# Each round with messages adds a file to the log and to its tables. This many are compacted at any hour.
MAX_NEW_FILES = 500
_JOB = "maintain"
# The key that marks the results which another job has recorded.
_BY = "run_by"


@dataclass(frozen=True)
class Dispatched:
    """A dispatch has ended at `ended_at` on the monotonic clock. The derived tables in `unmerged` await a merge."""

    ended_at: float
    unmerged: Sequence[Table]


def last_maintenance_hour(settings: Settings, now_ms: int) -> int:
    """Return when the current or else the previous `deleteWhen` hour began.

    >>> settings = Settings.of({"deleteWhen": "06", "timeZone": "+05:30"})
    >>> [last_maintenance_hour(settings, minutes * 60_000) // 60_000 for minutes in (45, 1469, 1470)]
    [30, 30, 1470]
    """
    time_ms = next(each for each in count(now_ms, -HOUR_MS) if is_delete_hour(settings, each))
    local = datetime.fromtimestamp(time_ms // 1000, time_zone(settings["timeZone"]))
    return (time_ms // 1000 - local.minute * 60 - local.second) * 1000


def is_maintenance_due(snapshot: Snapshot, now_ms: int) -> bool:
    """Return whether the maintenance of the last `deleteWhen` hour is missing, and the store had messages by then."""
    settings = snapshot.store.settings
    start_ms = last_maintenance_hour(settings, now_ms)

    def has_run() -> bool:
        runs = snapshot.rows(
            JOB_RUNS, equal_to(job=_JOB, status="ok") & between("started_ms", start_ms, now_ms)
        )
        # The command skips retention at other hours.
        return any(is_delete_hour(settings, run.started_ms) or _BY in json.loads(run.result) for run in runs)

    return snapshot.may_have(COMMITLOG, between("store_timestamp", None, start_ms)) and not snapshot.cached(
        f"maintained since {start_ms}", (JOB_RUNS,), has_run
    )


def is_compaction_due(snapshot: Snapshot) -> bool:
    """Return whether the log has MAX_NEW_FILES files that compaction would merge."""

    def new_files() -> int:
        ranges = plan_ranges(snapshot.all_files(COMMITLOG), snapshot.store.settings.segment_bytes)
        return len({file for each in ranges for file in each.sources})

    return (
        snapshot.file_count(COMMITLOG) >= MAX_NEW_FILES
        and snapshot.cached("files to compact", (COMMITLOG,), new_files) >= MAX_NEW_FILES
    )


def dispatch(context: JobContext) -> Dispatched:
    """Dispatch, and leave the merges to `compact`, because they can take minutes."""
    _, unmerged = dispatch_without_merging(context)
    return Dispatched(time.monotonic(), unmerged)


def maintain_and_record(context: JobContext, job: str) -> MaintainResult:
    """Maintain the store, and record that in `job_runs` as the command does. Later runs and the metrics find it there."""
    started_ms, started = context.now_ms, time.monotonic()
    result = maintain_as_scheduled(context)
    seconds = round(time.monotonic() - started, 3)
    line = {"job": _JOB, "status": "ok", "store": context.store.uri, "seconds": seconds, _BY: job}
    row = (
        _JOB,
        uuid.uuid4().hex,
        started_ms,
        seconds,
        "ok",
        json.dumps(line | result.as_dict(), ensure_ascii=False),
    )
    context.commit(lambda snapshot: Plan((snapshot.append_unnumbered(JOB_RUNS, [row]),)))
    return result


def compact(context: JobContext, unmerged: Sequence[Table]) -> None:
    """The step that merges the runs of the `unmerged` tables and, if due, the small files of the log and the targets.

    Unlike `maintain`, this runs no VACUUM. It also thins out the Delta logs, which would otherwise grow for a whole day.
    """
    merge_runs(context, unmerged)
    if is_compaction_due(context.store.snapshot()):
        compact_log(context)
        for table in filter(context.store.has_table, TABLES):
            thin_history(context.store, table)
            fit_checkpoint_interval(context.store, table)
        maintain_targets(context, dry_run=False, only_compact=True)
