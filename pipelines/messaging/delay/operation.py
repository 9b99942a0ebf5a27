"""The deliver operation: append due scheduled messages to their target topics."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from commitlake.pipelines.messaging.delay.checkpoint import DeferredCheckpoint
from commitlake.pipelines.messaging.delay.deliver import DeliveryStep, next_due_ms, plan_deliver
from commitlake.pipelines.messaging.delay.revive import plan_revive, unread_revive_ranges
from commitlake.pipelines.storage.log.append import commit_append
from commitlake.pipelines.storage.log.backlog import commit_copies
from commitlake.pipelines.storage.log.copies import warn_of_oversized
from commitlake.pipelines.storage.log.log_time import warn_if_log_is_ahead
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, is_mirror


@dataclass(frozen=True)
class DeliverResult(OperationResult):
    """The outcome of a delivery run.

    Attributes:
        delivered: Messages appended to their target topics, including revived POP messages.
        skipped: Due records not delivered, such as those a broker delivered before the import. A cancelled timer counts
            twice, for its own record and for its cancellation's.
        next_due_ms: When the next pending message is due, which may be during this run; None if there is none.
        held_due_ms: The due time of the earliest timer that waits for the backlog of a cycle's inbox. The result line
            does not have it.
    """

    delivered: int = field(metadata=SUMMED)
    skipped: int = field(metadata=SUMMED)
    next_due_ms: int | None
    held_due_ms: int | None = field(default=None, compare=False, metadata=PYTHON_ONLY)


def deliver(context: JobContext) -> DeliverResult:
    """Append delayed, timed and retried messages that are due to their target topics.

    Each message is delivered exactly once, even by concurrent or interrupted runs. Also revives the messages that an
    imported broker's POP consumers did not acknowledge. Does nothing on a mirror, whose broker still delivers.

    Raises:
        BadInput: If the store is a slave.
    """
    began_ms = context.now_ms  # what falls due during the run is left for the next one
    result = deliver_due(context)
    return replace(result, next_due_ms=next_delivery_ms(context, result, began_ms))


def next_delivery_ms(context: JobContext, delivered: DeliverResult, after_ms: int) -> int | None:
    """Return the first due time after `after_ms`, or of a timer that the latest `deliver_due` has left for later."""
    snapshot = context.store.snapshot()
    left = (delivered.next_due_ms, delivered.held_due_ms)
    due_times = () if is_mirror(snapshot) else (next_due_ms(snapshot, after_ms), *left)
    return min((due_ms for due_ms in due_times if due_ms is not None), default=None)


def deliver_due(
    context: JobContext,
    checkpoint: DeferredCheckpoint | None = None,
    timers_until_ms: int | None = None,
    between_appends: Callable[[], None] = lambda: None,
) -> DeliverResult:
    """Like `deliver`, but save the queries for `next_due_ms`, which then covers only POP messages.

    Args:
        checkpoint: Keeps the progress, which is otherwise committed after the messages.
        timers_until_ms: Hold back the timers that are due after this time, because their cancellations may still be on
            the way.
        between_appends: Called before each append of a large delivery. It may append to the log itself.
    """
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    if is_mirror(snapshot):
        context.info("The store is a mirror, so its broker delivers scheduled messages until `promote`.")
        return DeliverResult(0, 0, None)
    warn_if_log_is_ahead(context, snapshot)
    plan: Callable[..., Plan[DeliveryStep]] = plan_deliver if checkpoint is None else checkpoint.plan_deliver
    if timers_until_ms is not None:
        plan = partial(plan, timers_until_ms=timers_until_ms)
    with context.progress("delivering", None) as advance:

        def after_each(part: Mapping[str, Any]) -> None:
            if checkpoint is not None:
                checkpoint.note_commit(context.store.snapshot())
            advance(part["delivered"] + part["hops"])
            warn_of_oversized(context, "a due message cannot be delivered and remains pending", part)
            if part["more"] is not None:
                between_appends()

        result = commit_copies(
            context,
            lambda snapshot, backlog: plan(snapshot, context.now_ms, context.run_id, backlog),
            ("delivered", "skipped", "hops"),
            after_each,
        )
    if result["hops"]:
        context.info(f"{result['hops']:,} messages advanced to the next level of their list")
    snapshot = context.store.snapshot()
    revived, next_revive_ms = _revive(context) if unread_revive_ranges(snapshot) else (0, None)
    return DeliverResult(
        result["delivered"] + revived, result["skipped"], next_revive_ms, result["held_due_ms"]
    )


def _revive(context: JobContext) -> tuple[int, int | None]:
    """Redeliver unacknowledged POP messages, and return their number and the time at which the next ones are due."""
    revived = 0
    while True:
        part = commit_append(
            context, lambda snapshot: plan_revive(snapshot, context.now_ms, context.run_id)
        ).result
        revived += part["revived"]
        if not part["has_more"]:
            break
    warn_of_oversized(context, "an unacknowledged POP message cannot be revived", part)
    if part["missing"]:
        context.warn(
            f"{part['missing']:,} unacknowledged POP messages cannot be revived, because they are no longer in the log or "
            "their checkpoint is unreadable."
        )
    context.commit(lambda snapshot: plan_advance_offsets(snapshot, part["processed"], context.now_ms))
    if revived:
        context.info(f"{revived:,} unacknowledged POP messages were revived to their groups' retry topics")
    return revived, part["next_due_ms"]
