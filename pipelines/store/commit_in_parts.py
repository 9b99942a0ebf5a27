"""Split a large operation into a sequence of commits and sum their counts."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from commitlake.pipelines.store.commit import CommitResult
from commitlake.pipelines.store.plan import Plan
from commitlake.pipelines.store.snapshot import Snapshot


def commit_in_parts(
    commit: Callable[[Callable[[Snapshot], Plan]], CommitResult],
    plan_part: Callable[[Snapshot, Any], Plan],
    added_up: Sequence[str],
    left: str = "more",
    after_each: Callable[[Mapping[str, Any]], None] = lambda result: None,
) -> dict[str, Any]:
    """Plan and commit parts until none remains.

    To terminate, a part that reports remaining work must make progress: it either writes rows that mark it as done, such
    as claims, or returns a cursor that has advanced. That also applies to a part that turns out to be empty.

    Args:
        commit: Commits a plan, like `JobContext.commit`.
        plan_part: Plans a part from a snapshot and the previous part's cursor, which is None for the first.
        added_up: Result keys to sum.
        left: Result key of the cursor. A falsy value ends the loop.
        after_each: Called with each part's result.

    Returns:
        The last part's result, with the `added_up` keys summed over all parts.
    """
    totals = dict.fromkeys(added_up, 0)
    rest = None
    while True:
        result = commit(partial(_plan_after, plan_part, rest)).result
        totals = {name: total + result[name] for name, total in totals.items()}
        after_each(result)
        rest = result[left]
        if not rest:
            return {**result, **totals}


def _plan_after(plan_part: Callable[[Snapshot, Any], Plan], rest: Any, snapshot: Snapshot) -> Plan:
    return plan_part(snapshot, rest)
