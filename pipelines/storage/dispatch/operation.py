"""The dispatch operation: bring the derived tables up to date with the commit log."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.storage.dispatch.follow import DispatchStep, plan_dispatch
from commitlake.pipelines.storage.dispatch.runs import FAN_IN, plan_merge
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.storage.store.result import SUMMED, OperationResult
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUME_QUEUE, DERIVED, MESSAGE_INDEX, Table


@dataclass(frozen=True)
class DispatchResult(OperationResult):
    """The outcome of a dispatch.

    Attributes:
        queue_entries: Rows added to `consume_queue`.
        index_entries: Rows added to `message_index`.
        dispatched_to: Physical offset up to which the log is dispatched.
    """

    queue_entries: int = field(metadata=SUMMED)
    index_entries: int = field(metadata=SUMMED)
    dispatched_to: int


def dispatch(context: JobContext, *, rebuild: bool = False) -> DispatchResult:
    """Update the consume queues and key index from new commit log appends.

    Idempotent, and safe to run concurrently with other jobs.

    Args:
        rebuild: Recompute the derived tables from the whole log.

    Raises:
        CommitConflictError: If every retry conflicted with another writer.
    """
    result, unmerged = dispatch_without_merging(context, rebuild)
    merge_runs(context, unmerged)
    return result


def dispatch_without_merging(
    context: JobContext, rebuild: bool = False, is_frequent: bool = False
) -> tuple[DispatchResult, list[Table]]:
    """Dispatch, and also return the tables that are due for `merge_runs`. See `plan_dispatch`."""

    def plan(snapshot: Snapshot) -> Plan[DispatchStep]:
        return plan_dispatch(snapshot, rebuild, is_frequent)

    try:
        committed = context.commit(plan)
    except TableMissingError:
        make_tables(context.store)  # derived tables may have been deleted
        forget_versions()  # another job may have created them
        committed = context.commit(plan)
    written = [table for table in DERIVED if committed.counts.get(table.name)]
    result = DispatchResult(
        queue_entries=committed.counts.get(CONSUME_QUEUE.name, 0),
        index_entries=committed.counts.get(MESSAGE_INDEX.name, 0),
        dispatched_to=committed.result["dispatched_to"],
    )
    return result, [
        table for table in written if context.store.snapshot().transaction_version(table) % FAN_IN == 0
    ]


def merge_runs(context: JobContext, tables: Iterable[Table]) -> None:
    """Merge the newest sorted runs of derived tables. Now and then, that includes most of a table's rows."""
    for table in tables:
        context.commit(partial(plan_merge, table=table))
