"""The deliver operation: append due scheduled messages to their target topics."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from commitlake.pipelines.delay.deliver import next_due_ms, plan_deliver
from commitlake.pipelines.log.copies import warn_of_no_copy
from commitlake.pipelines.store.commit_in_parts import commit_in_parts
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.result import OperationResult
from commitlake.pipelines.store.role import expect_master


@dataclass(frozen=True)
class DeliverResult(OperationResult):
    """The outcome of a delivery run.

    Attributes:
        delivered: Messages appended to their target topics.
        skipped: Due messages that were not delivered, such as cancelled timers.
        next_due_ms: When the next pending message is due; None if there is none.
    """

    delivered: int
    skipped: int
    next_due_ms: int | None


def deliver(context: JobContext) -> DeliverResult:
    """Append delayed, timed and retried messages that are due to their target topics.

    Each message is delivered exactly once, even by concurrent or interrupted runs.

    Raises:
        BadInput: If the store is a slave.
    """
    expect_master(context.store.snapshot())
    with context.progress("delivering", None) as advance:

        def after_each(part: Mapping[str, Any]) -> None:
            advance(part["delivered"] + part["hops"])
            warn_of_no_copy(context, "a due message cannot be delivered and remains pending", part)

        result = commit_in_parts(
            context.commit,
            lambda snapshot, stopped: plan_deliver(snapshot, context.now_ms, context.run_id, stopped),
            ("delivered", "skipped", "hops"),
            left="stopped",
            after_each=after_each,
        )
    if result["hops"]:
        context.info(f"{result['hops']:,} messages advanced to the next level of their list")
    return DeliverResult(
        result["delivered"], result["skipped"], next_due_ms(context.store.snapshot(), context.now_ms)
    )
