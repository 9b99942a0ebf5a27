"""The run_cycle operation: the recurring jobs of a store, in order and in one Spark session."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.messaging.delay.operation import DeliverResult, deliver
from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.produce.operation import PutResult, put_messages
from commitlake.pipelines.messaging.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
    apply_end_requests,
    check_halves,
    spooled_requests,
)
from commitlake.pipelines.messaging.transaction.requests import read_end_requests
from commitlake.pipelines.messaging.transaction.state_source import (
    CHECK_TIMEOUT_SECONDS,
    Checkers,
    state_source,
)
from commitlake.pipelines.reading.materialize.operation import MaterializeResult, refresh_registered
from commitlake.pipelines.storage.dispatch.operation import DispatchResult, dispatch
from commitlake.pipelines.storage.log.append_ids import expect_batch_id
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.schemas import COMMITLOG

# Limit of `until_quiet`. A message with several delay levels advances one level per round, so rounds soon append nothing
# unless messages become due as fast as rounds complete.
MAX_ROUNDS = 100
# Result fields that describe a state, which every round reports afresh.
_GAUGES = ("dispatched_to", "next_due_ms", "refused", "next_offset", "send_status")


@dataclass(frozen=True, kw_only=True)
class CycleResult(OperationResult):
    """The outcome of a cycle: each step's result, summed over all rounds.

    Attributes:
        put_messages: Result of the put; None without an input.
        dispatch: Result of the dispatches.
        deliver: Result of delivering due messages.
        end_transactions: Result of the end requests; None without `ends`.
        check_transactions: Result of the checks; None without `checker` or `outcomes`.
        materialize: Result of refreshing the materialized tables; None without `materialize`.
        rounds: Number of rounds.
        ticks: Number of cycles that `run_cycle --every` ran; otherwise None.
    """

    put_messages: PutResult | None = field(default=None, metadata=OMIT_IF_NONE)
    dispatch: DispatchResult
    deliver: DeliverResult
    end_transactions: EndTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE)
    check_transactions: CheckTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE)
    materialize: MaterializeResult | None = field(default=None, metadata=OMIT_IF_NONE)
    rounds: int
    ticks: int | None = field(default=None, metadata=OMIT_IF_NONE)

    def followed_by(self, later: "CycleResult") -> "CycleResult":
        """Return the combined result of this cycle and a later one."""
        return _combined(self, later)


def run_cycle(
    context: JobContext,
    messages: DataFrame | InputPaths | None = None,
    *,
    input_options: InputOptions | None = None,
    batch_id: str | None = None,
    on_bad: str = "reject",
    skip_change_commits: bool = False,
    ends: RequestSource | None = None,
    checker: Checkers | None = None,
    outcomes: RequestSource | None = None,
    producer_group: str | Sequence[str] | None = None,
    check_timeout_seconds: float = CHECK_TIMEOUT_SECONDS,
    until_quiet: bool = False,
    force_clock: bool = False,
    materialize: bool = False,
) -> CycleResult:
    """Put new messages, then run a round: dispatch, deliver, end and check transactions, and dispatch again.

    Args:
        messages: Input for `put_messages`. By default nothing is put.
        input_options: How to parse and map `messages`.
        batch_id: See `put_messages`.
        on_bad: See `put_messages`.
        skip_change_commits: See `put_messages`.
        ends: Requests for `end_transactions`, read again each round.
        checker: See `check_transactions`. Without it or `outcomes`, transactions are not checked.
        outcomes: See `check_transactions`. Read again each round.
        producer_group: See `check_transactions`.
        check_timeout_seconds: See `check_transactions`.
        until_quiet: Repeat the round until it appends nothing, at most 100 times.
        force_clock: See `put_messages`.
        materialize: Finally refresh the registered materialized tables. One that fails is logged and counted.

    Raises:
        BadInput: If an argument or input is invalid, or the store is a slave.
    """
    expect_batch_id(batch_id)
    expect_master(context.store.snapshot())
    with spooled_requests(context, ends) as end_rows, spooled_requests(context, outcomes) as outcome_rows:

        def transaction_steps() -> dict[str, Callable[[], Any]]:
            steps: dict[str, Callable[[], Any]] = {}
            if ends is not None:
                requests = read_end_requests(context.spark, end_rows)
                steps["end_transactions"] = partial(apply_end_requests, context, requests)
            if checker is not None or outcomes is not None or producer_group is not None:
                source = state_source(context, checker, outcome_rows, producer_group, check_timeout_seconds)
                steps["check_transactions"] = lambda: check_halves(context, source, checked_to)
            return steps

        # Validates the request files and the checker before anything is written.
        first_steps = transaction_steps()
        put = None
        if messages is not None:
            put = put_messages(
                context,
                messages,
                batch_id=batch_id,
                on_bad=on_bad,
                skip_change_commits=skip_change_commits,
                force_clock=force_clock,
                **vars(input_options or InputOptions()),
            )
            context.info(
                f"put: {put.appended:,} messages appended, {put.already:,} already stored, {put.rejected:,} rejected; "
                f"the log ends at byte {put.next_offset:,}"
            )
        # Check each half message at most once per cycle. With a short transactionCheckInterval, every round would
        # otherwise check it again, and `until_quiet` would continue until the message is discarded.
        checked_to = last_append = _last_append(context)
        result = _run_round(context, first_steps, last_append)
        while until_quiet and result.rounds < MAX_ROUNDS and (latest := _last_append(context)) != last_append:
            last_append = latest
            result = result.followed_by(_run_round(context, transaction_steps(), last_append))
    return replace(result, put_messages=put, materialize=refresh_registered(context) if materialize else None)


def _run_round(
    context: JobContext, transaction_steps: dict[str, Callable[[], Any]], last_append: int
) -> CycleResult:
    """Dispatch, deliver due messages, run `transaction_steps` (keyed by CycleResult field), and dispatch again.

    `last_append` is the log's last append before the round. An idle round skips the second dispatch, which would list
    every derived table again.
    """
    dispatched = dispatch(context)
    delivered = deliver(context)
    context.info(f"deliver: {delivered.delivered:,} messages delivered, {delivered.skipped:,} skipped")
    results = {}
    for name, step in transaction_steps.items():
        results[name] = step()
        counts = ", ".join(f"{count:,} {key}" for key, count in results[name].as_dict().items())
        context.info(f"{name}: {counts}".replace("_", " "))
    if dispatched.queue_entries or _last_append(context) != last_append:
        dispatched = _combined(dispatched, dispatch(context))
    context.info(
        f"dispatch: {dispatched.queue_entries:,} queue entries and {dispatched.index_entries:,} keys, "
        f"up to byte {dispatched.dispatched_to:,} of the log"
    )
    return CycleResult(dispatch=dispatched, deliver=delivered, rounds=1, **results)


def _combined(earlier: Any, later: Any, name: str = "") -> Any:
    """Merge the results of two rounds field by field: counts are summed, and positions take the later value."""
    if name in _GAUGES or earlier is None:
        return later
    if name in ("first_offset", "already") or later is None:
        return earlier
    if name == "rejected":  # each put also counts the rows of its input that earlier puts quarantined
        return max(earlier, later)
    if isinstance(earlier, MaterializeResult):
        return earlier.followed_by(later)
    if isinstance(earlier, OperationResult):
        values = {key: _combined(value, getattr(later, key), key) for key, value in vars(earlier).items()}
        return replace(earlier, **values)
    return earlier + later


def _last_append(context: JobContext) -> int:
    return context.store.snapshot().transaction_version(COMMITLOG)
