"""The run_cycle operation: the recurring jobs of a store, in order and in one Spark session."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from commitlake.pipelines.delay.operation import DeliverResult, deliver
from commitlake.pipelines.dispatch.operation import DispatchResult, dispatch
from commitlake.pipelines.log.append_ids import expect_batch_id
from commitlake.pipelines.produce.operation import PutResult, put_messages
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.store.role import expect_master
from commitlake.pipelines.transaction.check import Checker
from commitlake.pipelines.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
    apply_end_requests,
    check_halves,
    state_source,
)
from commitlake.pipelines.transaction.requests import read_end_requests
from commitlake.schemas import COMMITLOG

# Limit of `until_quiet`. A message with a level list advances one level per round, so rounds soon append nothing unless
# messages become due as fast as rounds complete.
MAX_ROUNDS = 100
# Result fields that describe a state, which every round reports afresh. All other fields are counters.
_GAUGES = ("dispatched_to", "next_due_ms", "refused", "already", "next_offset", "send_status")


@dataclass(frozen=True, kw_only=True)
class CycleResult(OperationResult):
    """The outcome of a cycle: each step's result, summed over all rounds.

    Attributes:
        put_messages: Result of the put; None without an input.
        dispatch: Result of the dispatches.
        deliver: Result of delivering due messages.
        end_transactions: Result of the end requests; None without `ends`.
        check_transactions: Result of the checks; None without `checker` or `outcomes`.
        rounds: Number of rounds.
        ticks: Number of cycles that `run_cycle --every` ran; otherwise None.
    """

    put_messages: PutResult | None = field(default=None, metadata=OMIT_IF_NONE)
    dispatch: DispatchResult
    deliver: DeliverResult
    end_transactions: EndTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE)
    check_transactions: CheckTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE)
    rounds: int
    ticks: int | None = field(default=None, metadata=OMIT_IF_NONE)

    def followed_by(self, later: "CycleResult") -> "CycleResult":
        """Return the combined result of this cycle and a later one."""
        return _combined(self, later)


def run_cycle(
    context: JobContext,
    messages: str | None = None,
    *,
    format: str = "jsonl",
    batch_id: str | None = None,
    on_bad: str = "reject",
    ends: str | None = None,
    checker: Checker | str | None = None,
    outcomes: str | None = None,
    until_quiet: bool = False,
    force_clock: bool = False,
) -> CycleResult:
    """Put an input, then run a round: dispatch, deliver, end and check transactions, and dispatch again."""
    expect_batch_id(batch_id)
    expect_master(context.store.snapshot())
    # Validate the request files and load the checker before anything is written.
    requests = None if ends is None else read_end_requests(context.spark, ends)
    states = None if checker is None and outcomes is None else state_source(context, checker, outcomes)
    put = None
    if messages is not None:
        put = put_messages(
            context, messages, format=format, batch_id=batch_id, on_bad=on_bad, force_clock=force_clock
        )
        context.info(
            f"put: {put.appended:,} messages appended, {put.already:,} already stored, {put.rejected:,} rejected; "
            f"log end offset {put.next_offset:,}"
        )
    steps: dict[str, Callable[[], Any]] = {}
    if requests is not None:
        steps["end_transactions"] = partial(apply_end_requests, context, requests)
    last_append = _last_append(context)
    if states is not None:
        # Check each half message at most once per cycle. With a short transactionCheckInterval, every round would
        # otherwise check it again, and `until_quiet` would continue until the message is discarded.
        steps["check_transactions"] = partial(check_halves, context, states, last_append)
    result = _run_round(context, steps)
    while until_quiet and result.rounds < MAX_ROUNDS and (latest := _last_append(context)) != last_append:
        last_append = latest
        result = result.followed_by(_run_round(context, steps))
    return replace(result, put_messages=put)


def _run_round(context: JobContext, transaction_steps: dict[str, Callable[[], Any]]) -> CycleResult:
    """Run one round. `transaction_steps` are keyed by the field of CycleResult that they fill."""
    dispatched = dispatch(context)
    delivered = deliver(context)
    context.info(f"deliver: {delivered.delivered:,} messages delivered, {delivered.skipped:,} skipped")
    results = {}
    for name, step in transaction_steps.items():
        results[name] = step()
        counts = ", ".join(f"{count:,} {key}" for key, count in results[name].as_dict().items())
        context.info(f"{name}: {counts}".replace("_", " "))
    dispatched = _combined(dispatched, dispatch(context))
    context.info(
        f"dispatch: {dispatched.queue_entries:,} queue entries and {dispatched.index_entries:,} keys, "
        f"up to offset {dispatched.dispatched_to:,}"
    )
    return CycleResult(dispatch=dispatched, deliver=delivered, rounds=1, **results)


def _combined(earlier: Any, later: Any, name: str = "") -> Any:
    """Combine two results, or two values of the result field `name`."""
    if name in _GAUGES or earlier is None:
        return later
    if name == "first_offset" or later is None:
        return earlier
    if isinstance(earlier, OperationResult):
        values = {key: _combined(value, getattr(later, key), key) for key, value in vars(earlier).items()}
        return replace(earlier, **values)
    return earlier + later


def _last_append(context: JobContext) -> int:
    return context.store.snapshot().number(COMMITLOG)
