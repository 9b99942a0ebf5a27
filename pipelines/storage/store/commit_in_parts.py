"""Split a large operation into a sequence of commits and sum their counts."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from commitlake.pipelines.storage.store.commit import CommitResult
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


def commit_in_parts[ResultT: Mapping[str, Any]](
    commit: Callable[[Callable[[Snapshot], Plan[ResultT]]], CommitResult[ResultT]],
    plan_part: Callable[[Snapshot, Any], Plan[ResultT]],
    added_up: Sequence[str],
    left: str = "more",
    after_each: Callable[[ResultT], None] = lambda result: None,
) -> ResultT:
    """Run a large operation as a series of smaller commits, until one reports that no work remains.

    For the loop to end, a plan that reports remaining work must make progress, even if it selects no messages: it either
    writes rows that mark its work as done, or returns a cursor that has advanced.

    Args:
        commit: Commits a plan, like `JobContext.commit`.
        plan_part: Plans the next commit from a snapshot and the previous commit's cursor, which is None at first.
        added_up: Result keys to sum.
        left: Result key of the cursor. A falsy value ends the loop.
        after_each: Called with each commit's result.

    Returns:
        The last commit's result, with the `added_up` keys summed over all commits.
    """
    totals = dict.fromkeys(added_up, 0)
    rest = None
    while True:
        result = commit(partial(_plan_after, plan_part, rest)).result
        totals = {name: total + result[name] for name, total in totals.items()}
        after_each(result)
        rest = result[left]
        if not rest:
            return cast(ResultT, {**result, **totals})


def _plan_after[ResultT: Mapping[str, Any]](
    plan_part: Callable[[Snapshot, Any], Plan[ResultT]], rest: Any, snapshot: Snapshot
) -> Plan[ResultT]:
    return plan_part(snapshot, rest)
