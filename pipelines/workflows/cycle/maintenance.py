"""Run the daily maintenance and the merges of the derived tables for a service."""

import time
from collections.abc import Sequence
from functools import partial

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.storage.dispatch.operation import merge_runs
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.steps import Steps
from commitlake.schemas import Table

_MAINTENANCE, _COMPACTION = "the maintenance", "the compaction"
# How long the service leaves the maintenance to another job that is running it, before it looks again.
OTHERS_MAINTENANCE_SECONDS = 60.0


class StoreMaintenance:
    """Works in the job's own session. Only the thread of the rounds uses it.

    Args:
        unmerged: See `Dispatcher`. Merged tables are removed from it.
    """

    def __init__(
        self, context: JobContext, steps: Steps, maintains: bool, unmerged: dict[str, Table]
    ) -> None:
        self._context = context
        self._steps = steps
        self._maintains = maintains
        self._unmerged = unmerged
        self._unreported: MaintainResult | None = None
        self._maintains_at = time.monotonic()
        self.has_run = False  # whether `run_if_due` has found the maintenance due

    def start_if_due(self, snapshot: Snapshot) -> None:
        """Start the maintenance or a compaction if either is due, and neither is running."""
        steps, unmerged = self._steps, list(self._unmerged.values())
        if {_MAINTENANCE, _COMPACTION}.intersection(steps.uncollected):
            return
        is_due = {_MAINTENANCE: self._is_due(snapshot), _COMPACTION: bool(unmerged)}
        for name in (name for name in is_due if not is_due[name]):
            steps.backoff.record(name, None)  # another job may have done the work of a step that has failed
        if is_due[_MAINTENANCE] and steps.can_start(_MAINTENANCE):
            steps.start(_MAINTENANCE, self._maintain, self._apply_maintenance)
        elif is_due[_COMPACTION] and steps.can_start(_COMPACTION):
            compact = partial(merge_runs, self._context, unmerged)
            steps.start(_COMPACTION, compact, partial(self._apply_compaction, unmerged))

    def run_if_due(self) -> None:
        """Maintain the store on the calling thread. A failure is that of a step."""
        make_active(self._context.spark)
        self.has_run = self._is_due(self._context.store.snapshot())
        if self.has_run:
            note_large_read(self._context.spark)
            self._unreported = self._steps.backoff.attempt(_MAINTENANCE, self._maintain)

    def take_result(self) -> MaintainResult | None:
        """Return the result of a maintenance that has ended since the last call."""
        result, self._unreported = self._unreported, None
        return result

    def _is_due(self, snapshot: Snapshot) -> bool:
        may_maintain = self._maintains and time.monotonic() >= self._maintains_at
        return may_maintain and daily_maintenance.is_due_in_cycle(snapshot, self._context.now_ms)

    def _maintain(self) -> MaintainResult | None:
        return daily_maintenance.maintain_and_record(self._context, "run_cycle")

    def _apply_maintenance(self, result: MaintainResult | None) -> None:
        self._unreported = result
        if result is None:
            self._maintains_at = time.monotonic() + OTHERS_MAINTENANCE_SECONDS

    def _apply_compaction(self, merged: Sequence[Table], _: None) -> None:
        for table in merged:
            self._unmerged.pop(table.name, None)
