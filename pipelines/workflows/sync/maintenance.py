"""The step of `sync` that runs the daily maintenance."""

from collections.abc import Collection
from dataclasses import dataclass

from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.sync.refreshes import Refresher


@dataclass(frozen=True)
class Maintained:
    """The daily maintenance has run, after a dispatch and a refresh of the left-out tables at `released`.

    Attributes:
        result: None if another job has run it instead.
    """

    released: frozenset[str]
    dispatched: daily_maintenance.Dispatched
    result: MaintainResult | None


def maintain(context: JobContext, refresher: Refresher, left_out: Collection[str]) -> Maintained:
    """Run the daily maintenance. `left_out` has the topics that are no longer synced."""
    # Retention waits for these two, and for the idle tables that the round has refreshed.
    released, dispatched = refresher.release_left_out(left_out), daily_maintenance.dispatch(context)
    return Maintained(released, dispatched, daily_maintenance.maintain_and_record(context, "sync"))
