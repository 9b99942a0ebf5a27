"""A cycle: the recurring jobs of a store, in order and in one Spark session."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.operation import MaterializeResult, refresh_registered
from commitlake.pipelines.lake.targets.result import FailureWarnings
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.delay.operation import DeliverResult, deliver, deliver_due
from commitlake.pipelines.messaging.inbox.operation import InboxResult, drain_inbox
from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.produce.operation import PutResult, expect_clock_near_log, put_messages
from commitlake.pipelines.messaging.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
    apply_end_requests,
    run_check_pass,
    spooled_requests,
)
from commitlake.pipelines.messaging.transaction.requests import read_end_requests
from commitlake.pipelines.messaging.transaction.state_source import (
    CHECK_TIMEOUT_SECONDS,
    Checkers,
    state_source,
    warn_of_missing_checker,
)
from commitlake.pipelines.storage.dispatch.operation import DispatchResult, dispatch, dispatch_without_merging
from commitlake.pipelines.storage.log.append_ids import expect_batch_id
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import COMBINE, NESTED, OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.workflows.cycle.deferral import Deferral
from commitlake.pipelines.workflows.cycle.waiting_timers import WaitingTimers
from commitlake.schemas import COMMITLOG, Table

# Limit of `until_quiet`. A message with several delay levels advances one level per round, so rounds soon append nothing
# unless messages become due as fast as rounds complete.
MAX_ROUNDS = 100
# Errors that an input causes, but that are not BadInput because a part of it may be stored.
_INPUT_ERRORS = ("INPUT_CHANGED", "BATCH_NOT_RESUMABLE", "INGEST_STATE_UNKNOWN")

_BY_GROUP: dict[str, Any] = {
    COMBINE: lambda earlier, later: {group: each.followed_by(later[group]) for group, each in earlier.items()}
}


@dataclass(frozen=True, kw_only=True)
class CycleResult(OperationResult):
    """The outcome of a cycle: each step's result, summed over all rounds.

    Attributes:
        inbox: Result of draining the inbox; None without `inbox`.
        put_messages: Result of the put; None without an input.
        dispatch: Result of the dispatches.
        deliver: Result of delivering due messages.
        end_transactions: Result of the end requests; None without `ends`.
        check_transactions: Result of the checks; None without `checker` or `outcomes`.
        materialize: Result of refreshing the materialized tables; None without `materialize`.
        consumers: The result of each consumer group; None without `consumers`.
        maintain: Result of the last maintenance; None if none was due.
        grown_topics: The topics whose consume queues have grown during the run or since `grown_since`, except system and
            retry topics. None if there are none. `--every` reports them only with `--grown-since`.
        rounds: Number of rounds.
        ticks: Number of cycles that `run_cycle --every` ran; otherwise None.
    """

    inbox: InboxResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    put_messages: PutResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    dispatch: DispatchResult = field(metadata=NESTED)
    deliver: DeliverResult = field(metadata=NESTED)
    end_transactions: EndTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    check_transactions: CheckTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    materialize: MaterializeResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    consumers: Mapping[str, ConsumeResult] | None = field(default=None, metadata=OMIT_IF_NONE | _BY_GROUP)
    maintain: MaintainResult | None = field(default=None, metadata=OMIT_IF_NONE)
    grown_topics: tuple[str, ...] | None = field(default=None, metadata=OMIT_IF_NONE)
    rounds: int = field(metadata=SUMMED)
    ticks: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)

    def as_dict(self) -> dict[str, Any]:
        groups = {group: result.as_dict() for group, result in (self.consumers or {}).items()}
        return super().as_dict() | ({"consumers": groups} if groups else {})


class CycleMode(Enum):
    """The kind of job that runs a cycle. A service merges the derived tables and finds the next due time itself."""

    STANDALONE = auto()
    SERVICE_ONCE = auto()
    SERVICE_REPEATING = auto()

    def logs(self, has_worked: object) -> bool:
        """Return whether a step logs its counts. A repeating service summarizes them instead."""
        return self is CycleMode.STANDALONE or (self is CycleMode.SERVICE_ONCE and bool(has_worked))


@dataclass(frozen=True)
class CycleOutcome:
    """The result of a cycle's valid steps, and the work that it has left.

    Attributes:
        input_errors: The errors of the steps that were skipped.
        inbox_errors: The error of the drain, if it has failed.
        unmerged: The derived tables that are due for a merge. Empty unless a service runs the cycle.
    """

    result: CycleResult
    input_errors: Sequence[StoreError]
    inbox_errors: Sequence[StoreError]
    unmerged: Sequence[Table]

    @property
    def errors(self) -> list[StoreError]:
        return [*self.input_errors, *self.inbox_errors]


@dataclass(frozen=True, kw_only=True)
class Cycle:
    """The steps of a cycle. The other attributes are the arguments of `run_cycle`.

    Attributes:
        spacing: Limits how often large tables are rewritten.
        deferral: With it, the cycle leaves dispatch and the checkpoint of its deliveries to the service.
        waiting_timers: Tracks the timers that wait for the inbox's backlog.
    """

    messages: DataFrame | InputPaths | None = None
    input_options: InputOptions | None = None
    batch_id: str | None = None
    on_bad: str = "reject"
    skip_change_commits: bool = False
    ends: RequestSource | None = None
    checker: Checkers | None = None
    outcomes: RequestSource | None = None
    producer_group: str | Sequence[str] | None = None
    check_timeout_seconds: float = CHECK_TIMEOUT_SECONDS
    until_quiet: bool = False
    force_clock: bool = False
    materialize: bool = False
    inbox: str | None = None
    grown_since: int | None = None
    mode: CycleMode = CycleMode.STANDALONE
    spacing: RewriteSpacing | None = None
    deferral: Deferral | None = None
    waiting_timers: WaitingTimers = field(default_factory=WaitingTimers)
    _failures: FailureWarnings = field(default_factory=FailureWarnings)

    def run(self, context: JobContext) -> CycleResult:
        """Run the steps whose input is valid, and then raise the first input error, if any."""
        outcome = self.run_valid_steps(context)
        result = self.with_refresh(context, outcome.result)
        raise_input_errors(context, result, outcome.errors)
        return result

    def with_refresh(self, context: JobContext, result: CycleResult) -> CycleResult:
        """Refresh the materialized tables if that was requested, and add their result."""
        if not self.materialize:
            return result
        refreshed = refresh_registered(context, spacing=self.spacing)
        self._failures.warn_of_new(context, refreshed)
        return replace(result, materialize=refreshed)

    def run_valid_steps(self, context: JobContext, *, always_puts: bool = False) -> CycleOutcome:
        """Run the steps whose input is valid, except the refresh.

        Args:
            always_puts: Put the messages even if the transaction requests are invalid. By default they are not put,
                because the caller will repeat the failed cycle, and not every put is idempotent.
        """
        expect_batch_id(self.batch_id)
        expect_master(context.store.snapshot())
        if (self.messages is not None or self.inbox is not None) and not self.force_clock:
            expect_clock_near_log(context)  # a mistyped clock must not deliver messages early
        errors: list[StoreError] = []
        dispatcher = _Dispatcher(context, self.mode, self.deferral)
        with (
            spooled_requests(context, self.ends) as ends,
            spooled_requests(context, self.outcomes) as outcomes,
        ):

            def transaction_steps() -> dict[str, Callable[[], Any]]:
                # Checks are skipped along with invalid end requests, or they could discard a message whose COMMIT is
                # in that file.
                with _collecting_input_errors(errors):
                    steps: dict[str, Callable[[], Any]] = {}
                    if ends is not None:
                        requests = read_end_requests(context.spark, ends)
                        steps["end_transactions"] = partial(apply_end_requests, context, requests)
                    if self.checker is not None or outcomes is not None or self.producer_group is not None:
                        source = state_source(
                            context, self.checker, outcomes, self.producer_group, self.check_timeout_seconds
                        )
                        steps["check_transactions"] = lambda: run_check_pass(context, source).result
                    return steps
                return {}

            def run_round(steps: dict[str, Callable[[], Any]]) -> CycleResult:
                until_ms = None if drained is None else drained.drained_to_ms
                if steps:
                    with _collecting_input_errors(errors):
                        return _run_round(context, self.mode, dispatcher, steps, last_append, until_ms)
                return _run_round(context, self.mode, dispatcher, {}, last_append, until_ms)

            # Validates the request files and the checker before anything is put.
            first_steps = transaction_steps()
            drained, inbox_errors = self._drain(context)
            put = None
            if always_puts or not errors:
                with _collecting_input_errors(errors):
                    put = self._put(context)
            last_append = _last_append(context)
            result = run_round(first_steps)
            while (
                self.until_quiet
                and result.rounds < MAX_ROUNDS
                and (latest := _last_append(context)) != last_append
            ):
                last_append = latest
                # Only the first round checks. With a short transactionCheckInterval, each would otherwise ask again, and
                # `until_quiet` would continue until the message is discarded.
                later_steps = transaction_steps()
                later_steps.pop("check_transactions", None)
                result = result.followed_by(run_round(later_steps))
        self.waiting_timers.note(context, result.deliver.held_due_ms)
        has_checks = self.checker is not None or self.outcomes is not None
        if self.inbox is not None and not has_checks and self.mode is not CycleMode.SERVICE_REPEATING:
            warn_of_missing_checker(context)
        return CycleOutcome(
            replace(result, inbox=drained, put_messages=put), errors, inbox_errors, dispatcher.unmerged
        )

    def _drain(self, context: JobContext) -> tuple[InboxResult | None, list[StoreError]]:
        """Drain the inbox. Its files wait if that fails, so no such error holds up the other steps."""
        if self.inbox is None:
            return None, []
        drained, errors = InboxResult(), list[StoreError]()
        try:
            # A service takes the next batch in its next cycle. A single cycle takes all, up to a limit.
            for _ in range(1 if self.mode is CycleMode.SERVICE_REPEATING else MAX_ROUNDS):
                if not (drained := drained.followed_by(drain_inbox(context, self.inbox))).has_more:
                    break
        except StoreError as failure:
            if failure.code == "INVALID_PATH" or context.is_interruption(failure):
                raise
            errors.append(failure)
        if drained.files and self.mode.logs(has_worked=True):
            context.info(
                f"inbox: {plural(drained.appended, 'message')} appended from {plural(drained.files, 'file')}"
            )
        return drained, errors

    def _put(self, context: JobContext) -> PutResult | None:
        if self.messages is None:
            return None
        put = put_messages(
            context,
            self.messages,
            batch_id=self.batch_id,
            on_bad=self.on_bad,
            skip_change_commits=self.skip_change_commits,
            force_clock=True,  # the cycle has checked the clock
            **vars(self.input_options or InputOptions()),
        )
        if self.mode.logs(put.appended):
            context.info(
                f"put: {plural(put.appended, 'message')} appended, {put.already:,} already stored, "
                f"{put.rejected:,} rejected; the log ends at byte {put.next_offset:,}"
            )
        return put


@dataclass
class _Dispatcher:
    """Runs a cycle's dispatches. In a service, it lists the tables that are due for a merge instead of merging them."""

    context: JobContext
    mode: CycleMode
    deferral: Deferral | None
    unmerged: list[Table] = field(default_factory=list)

    def run(self) -> DispatchResult:
        if self.mode is CycleMode.STANDALONE:
            return dispatch(self.context)
        if self.deferral is not None:
            self.deferral.on_append()
            return DispatchResult(0, 0, self.deferral.dispatched_to)
        result, tables = dispatch_without_merging(self.context)
        self.unmerged += tables
        return result


def raise_input_errors(context: JobContext, result: CycleResult, errors: Sequence[StoreError]) -> None:
    """Raise the first error of a cycle's inputs, if there is one, after warning of the others."""
    if not errors:
        return
    for error in errors[1:]:
        context.warn(f"Skipped another invalid input. {error}")
    if delivered := result.deliver.delivered:
        context.warn(f"Delivered {plural(delivered, 'due message')} despite the invalid input.")
    raise errors[0]


@contextmanager
def _collecting_input_errors(errors: list[StoreError]) -> Iterator[None]:
    """Add an error that is caused by a step's input to `errors`, once, instead of raising it."""
    try:
        yield
    except StoreError as failure:
        if not isinstance(failure, BadInput) and failure.code not in _INPUT_ERRORS:
            raise
        if str(failure) not in map(str, errors):
            errors.append(failure)


def _run_round(
    context: JobContext,
    mode: CycleMode,
    dispatcher: _Dispatcher,
    transaction_steps: dict[str, Callable[[], Any]],
    last_append: int,
    until_ms: int | None,
) -> CycleResult:
    """Dispatch, deliver due messages, run `transaction_steps` (keyed by CycleResult field), and dispatch again.

    `last_append` is the log's last append before the round. An idle round skips the second dispatch, which would list
    every derived table again. `until_ms` keeps a service's timers from overtaking the backlog of its inbox.
    """
    dispatched = dispatcher.run()
    checkpoint = None if dispatcher.deferral is None else dispatcher.deferral.checkpoint
    delivered = (
        deliver(context) if mode is CycleMode.STANDALONE else deliver_due(context, checkpoint, until_ms)
    )
    reasons = " (cancelled, undeliverable, or delivered before an import)" if delivered.skipped else ""
    if mode.logs(delivered.delivered or delivered.skipped):
        context.info(
            f"deliver: {plural(delivered.delivered, 'message')} delivered, {delivered.skipped:,} skipped{reasons}"
        )
    results = {}
    for name, step in transaction_steps.items():
        results[name] = step()
        counts = results[name].as_dict()
        if mode.logs(any(counts.values())):
            listed = ", ".join(f"{count:,} {key}" for key, count in counts.items())
            context.info(f"{name}: {listed}".replace("_", " "))
    if dispatched.queue_entries or _last_append(context) != last_append:
        dispatched = dispatched.followed_by(dispatcher.run())
    if mode.logs(dispatched.queue_entries):
        context.info(
            f"dispatch: {dispatched.queue_entries:,} queue entries and {dispatched.index_entries:,} keys, "
            f"up to byte {dispatched.dispatched_to:,} of the log"
        )
    return CycleResult(dispatch=dispatched, deliver=delivered, rounds=1, **results)


def _last_append(context: JobContext) -> int:
    return context.store.snapshot().transaction_version(COMMITLOG)
