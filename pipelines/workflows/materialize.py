"""The materialize operation as users call it: a target that is new to the store also receives its earlier erasures."""

from collections.abc import Callable
from functools import wraps
from typing import Concatenate

from commitlake.pipelines.errors import BadInput, StoreError, with_period
from commitlake.pipelines.lake import operation
from commitlake.pipelines.lake.operation import MaterializeResult
from commitlake.pipelines.maintenance.erase.materialized import delete_from_targets
from commitlake.pipelines.storage.store.context import JobContext


def expect_erasures_applied(context: JobContext) -> bool:
    """Apply the store's earlier erasures to the targets that are new to it, or raise StoreError.

    Returns:
        Whether a target has lost other people's rows too.
    """
    losses = []

    def warn(text: str) -> None:
        losses.append(text)
        context.warn(text)

    for failure in delete_from_targets(context.store, only_unchecked=True, warn=warn):
        raise StoreError(with_period(f"The refresh succeeded, but {failure}"), code="TARGET_NOT_ERASED")
    return bool(losses)


def _then_erase[**P](
    refresh: Callable[Concatenate[JobContext, P], MaterializeResult],
) -> Callable[Concatenate[JobContext, P], MaterializeResult]:
    @wraps(refresh)
    def refresh_and_erase(
        context: JobContext, /, *arguments: P.args, **options: P.kwargs
    ) -> MaterializeResult:
        try:
            result = refresh(context, *arguments, **options)
        except StoreError as failure:
            # A feed with a stopped table has been taken over nevertheless.
            if options.get("to") is not None and not isinstance(failure, BadInput):
                for obstacle in delete_from_targets(context.store, only_unchecked=True, warn=context.warn):
                    context.warn(obstacle)
            raise
        to = options.get("to")
        if to is not None and expect_erasures_applied(context) and result.tables is not None:
            # The result predates the problems that the erasure has added to the feed.
            return result.followed_by(operation.materialize(context, to=str(to)))
        return result

    return refresh_and_erase


materialize = _then_erase(operation.materialize)
