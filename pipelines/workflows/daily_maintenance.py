"""Decide which maintenance is due and run it, so that a job that keeps running needs no scheduled one."""

import json
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import count

from commitlake.pipelines.maintenance.maintain.lease import is_maintained_elsewhere, maintenance_lease
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult, maintain_as_scheduled
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS, is_delete_hour
from commitlake.pipelines.storage.dispatch.operation import dispatch_without_merging
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms, time_zone
from commitlake.schemas import COMMITLOG, JOB_RUNS, Table

_JOB = "maintain"
# The key that marks the results which another job has recorded.
_BY = "run_by"

# By the URI of a store.
_maintaining: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)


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


def is_due_in_cycle(snapshot: Snapshot, now_ms: int) -> bool:
    """Like `is_maintenance_due`, but not by a fixed clock that is ahead, which could expire messages early."""
    has_begun = last_maintenance_hour(snapshot.store.settings, now_ms) <= system_time_ms()
    return has_begun and is_maintenance_due(snapshot, now_ms)


def dispatch(context: JobContext) -> Dispatched:
    """Dispatch, and leave the merges to a step of their own, because they can take minutes."""
    _, unmerged = dispatch_without_merging(context)
    return Dispatched(time.monotonic(), unmerged)


def maintain_and_record(context: JobContext, job: str) -> MaintainResult | None:
    """Maintain the store, and record that in `job_runs` as the command does. Later runs and the metrics find it there.

    Returns None if another job is maintaining the store, or has just done so.
    """
    with _maintaining[context.store.uri], maintenance_lease(context) as is_alone:
        if not is_alone or not is_maintenance_due(context.store.snapshot(), context.now_ms):
            return None
        return _maintain_and_record(context, job)


def _maintain_and_record(context: JobContext, job: str) -> MaintainResult:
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


@contextmanager
def unless_maintaining(store: StoreTables) -> Iterator[bool]:
    """Yield False while a job maintains a store. Otherwise a maintenance of this process waits for the block's merges."""
    uri = store.uri
    is_free = _maintaining[uri].acquire(blocking=False)
    try:
        yield is_free and not is_maintained_elsewhere(store)
    finally:
        if is_free:
            _maintaining[uri].release()
