"""A cycle: the recurring jobs of a store. `Cycle.run` lists its steps, and `Cycle.finish` ends a run. A standby skips it."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.lake.operation import MaterializeResult, refresh_registered
from commitlake.pipelines.lake.targets.result import closing_error
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.messaging.delay.operation import DeliverResult, deliver_due, next_delivery_ms
from commitlake.pipelines.messaging.inbox.operation import InboxResult, drain_inbox
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.produce.named_states import committing_offsets
from commitlake.pipelines.messaging.produce.operation import PutResult, expect_clock_near_log, put_messages
from commitlake.pipelines.messaging.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
    apply_end_requests,
    run_check_pass,
    spooled_requests,
)
from commitlake.pipelines.messaging.transaction.requests import read_end_requests
from commitlake.pipelines.messaging.transaction.state_source import StateSource, state_source
from commitlake.pipelines.storage.dispatch.operation import DispatchResult, merge_runs
from commitlake.pipelines.storage.log.append_ids import expect_batch_id
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.cycle.checks import TransactionChecks
from commitlake.pipelines.workflows.cycle.deferral import Dispatcher
from commitlake.pipelines.workflows.cycle.groups import Groups
from commitlake.pipelines.workflows.cycle.grown_topics import topics_grown_since
from commitlake.pipelines.workflows.cycle.maintenance import StoreMaintenance
from commitlake.pipelines.workflows.cycle.reporter import CycleReporter
from commitlake.pipelines.workflows.cycle.result import CycleResult, empty_result
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.schemas import COMMITLOG

# Limit of `until_quiet`. A message with several delay levels advances one level per round, so rounds soon append nothing
# unless messages become due as fast as rounds complete.
MAX_ROUNDS = 100
# Up to this interval, the groups start before a cycle's deliveries, which then may have to wait for the next cycle.
EARLY_POLLS_SECONDS = 2.0
# Errors that an input causes, but that are not BadInput because a part of it may be stored.
_INPUT_ERRORS = ("INPUT_CHANGED", "BATCH_NOT_RESUMABLE", "INGEST_STATE_UNKNOWN")
# Prefixes of the codes of errors in an input's files rather than in the command. They must not prevent a restart.
_FILE_ERRORS = ("INPUT_", "INGEST", "INVALID_ROWS", "DELTA_SOURCE_", "DELTA_HISTORY_", "BATCH_NOT_RESUMABLE")


@dataclass
class Cycle:
    """One cycle of a service. An invalid input skips only the steps that need it.

    Attributes:
        spacing: Limits how often large tables are rewritten.
        result: The sum of the steps' results so far.
    """

    context: JobContext
    arguments: CycleArguments
    schedule: Schedule
    groups: Groups
    checks: TransactionChecks
    dispatcher: Dispatcher
    maintenance: StoreMaintenance
    reporter: CycleReporter
    spacing: RewriteSpacing | None
    is_first: bool = True

    def __post_init__(self) -> None:
        self.result = empty_result(self.dispatcher.dispatched_to)
        self._is_repeating = self.schedule.every is not None
        self._starts_polls_early = (self.schedule.every or 0) <= EARLY_POLLS_SECONDS
        self._interval_number = self.schedule.interval_number()
        # An input with a batch id is put only once.
        self._messages = self.arguments.messages if self.is_first or self.arguments.batch_id is None else None
        self._input_errors: list[StoreError] = []
        self._inbox_errors: list[StoreError] = []
        self._defers = False
        self._ends: DataFrame | None = None
        self._source: StateSource | None = None
        # Of the current round: the log's last append before it, whether it has dispatched, and when it began to deliver.
        self._append_before: int | None = None
        self._has_dispatched = False
        self._delivered_ms = 0

    def run(self) -> None:
        context, given = self.context, self.arguments
        with (
            context.store.reusing_versions(),
            committing_offsets(self.groups.commit_offsets),
            ExitStack() as spools,
        ):
            self._run(self._check_store)
            self._run(self._defer_or_resume_polls)
            # Every round reads the requests, so stdin and pipes are copied to files.
            ends = spools.enter_context(spooled_requests(context, given.ends))
            outcomes = spools.enter_context(spooled_requests(context, given.outcomes))
            read_requests = partial(self._read_requests, ends, outcomes)
            self._run(read_requests, reads_input=True)
            self._run(self._drain_inbox, "inbox")
            self._run(self._put, "put_messages", reads_input=True)
            while self._begin_round():
                if self.result.rounds > 1:
                    self._run(read_requests, reads_input=True)
                self._run(self._dispatch, "dispatch")  # or start the polls early, if it is deferred
                self._run(self._deliver, "deliver")
                self._run(self._end_transactions, "end_transactions", reads_input=True)
                self._run(self._check_transactions, "check_transactions", reads_input=True)
                self._run(self._dispatch_again, "dispatch")
            self._run(self._report_inputs)  # can refuse to start a service
            self._run(self._start_polls)
            self._run(self._catch_up, "dispatch")
            self._run(self._start_maintenance)
            self._run(self._start_checks)  # a service calls its checker concurrently, not in the rounds
        self._run(self._refresh, "materialize")

    def finish(self, dispatched_before: int | None) -> CycleResult:
        """End the run after this cycle, once no group or check is running. Return the result of these last steps.

        Args:
            dispatched_before: The last append that was dispatched before the run. None lists no grown topics.
        """
        context, delivered = self.context, self.result.deliver
        result = empty_result(self.dispatcher.dispatched_to)
        if self.dispatcher.may_defer or self.checks.has_checker:  # the last pass may have committed messages
            result = replace(result, dispatch=self.dispatcher.catch_up())
        if not self.schedule.is_stopped:  # a merge can take minutes, and the next one includes these runs
            merge_runs(context, self.dispatcher.unmerged.values())
        # A scheduler must not miss a message that has become due during a single cycle's later steps.
        after_ms = context.now_ms if self._is_repeating else self._delivered_ms
        due_ms = next_delivery_ms(context, delivered, after_ms)
        result = replace(result, deliver=DeliverResult(0, 0, due_ms, delivered.held_due_ms))
        if dispatched_before is not None:
            grown = topics_grown_since(context, dispatched_before, self.arguments.grown_since)
            result = replace(result, grown_topics=grown)
        if not self._is_repeating:
            self.maintenance.run_if_due()
            self._raise_first([*self._input_errors, *self._inbox_errors])
        return result

    @property
    def failure(self) -> StoreError | None:
        """The error of the first input that was skipped, or else of the refresh."""
        if errors := self._input_errors or self._inbox_errors:
            return StoreError(f"The last cycle skipped an input. {errors[0]}", code=errors[0].code)
        refreshed = self.result.materialize
        return closing_error(refreshed) if refreshed is not None and refreshed.errors else None

    def _run(
        self, step: Callable[[], OperationResult | None], key: str = "", reads_input: bool = False
    ) -> None:
        """Add a step's result to the field `key`, or keep the error of its input. Any other error ends the cycle."""
        try:
            outcome = step()
        except StoreError as failure:
            if not reads_input or not (isinstance(failure, BadInput) or failure.code in _INPUT_ERRORS):
                raise
            if str(failure) not in map(str, self._input_errors):
                self._input_errors.append(failure)
            return
        if outcome is not None:
            self.reporter.note_step(key, outcome)
            earlier = getattr(self.result, key)
            total: Any = outcome if earlier is None else earlier.followed_by(outcome)
            self.result = replace(self.result, **{key: total})

    def _defer_or_resume_polls(self) -> None:
        """Decide whether to defer dispatch. If not, start the groups that were still busy when the last cycle ended."""
        self._defers = self.dispatcher.can_defer()
        if not self._defers and not self.is_first:
            self.groups.start_polls()

    def _check_store(self) -> None:
        given = self.arguments
        expect_batch_id(given.batch_id)
        expect_master(self.context.store.snapshot())
        if (self._messages is not None or given.inbox is not None) and not given.force_clock:
            expect_clock_near_log(self.context)  # a mistyped clock must not deliver messages early

    def _read_requests(self, ends: RequestSource | None, outcomes: RequestSource | None) -> None:
        """Validate the end requests, and the checker or outcomes. If either is invalid, both are skipped."""
        context, given = self.context, self.arguments
        self._ends = self._source = None
        requests = None if ends is None else read_end_requests(context.spark, ends)
        if given.has_checks and not self.checks.has_checker:
            self._source = state_source(
                context, given.checker, outcomes, given.producer_group, given.check_timeout_seconds
            )
        self._ends = requests

    def _drain_inbox(self) -> InboxResult | None:
        """A drain that fails may have put some batches. The other files wait, so its error holds up no step."""
        if (inbox := self.arguments.inbox) is None:
            return None
        drained = InboxResult()
        try:
            # A service takes the next batch in its next cycle. A single cycle takes all, up to a limit.
            for _ in range(1 if self._is_repeating else MAX_ROUNDS):
                if not (drained := drained.followed_by(drain_inbox(self.context, inbox))).has_more:
                    break
        except StoreError as failure:
            if failure.code == "INVALID_PATH" or self.context.is_interruption(failure):
                raise
            self._inbox_errors.append(failure)
        if drained.has_more:
            self.schedule.wake()
        return drained

    def _put(self) -> PutResult | None:
        given = self.arguments
        # After invalid requests the caller will repeat a first cycle, and not every put is idempotent.
        if self._messages is None or (self.is_first and self._input_errors):
            return None
        return put_messages(
            self.context,
            self._messages,
            batch_id=given.batch_id,
            on_bad=given.on_bad,
            skip_change_commits=given.skip_change_commits,
            force_clock=True,  # the cycle has checked the clock
            **vars(given.input_options or InputOptions()),
        )

    def _begin_round(self) -> bool:
        """Count the next round. Return False if the last one was the only one, or has appended nothing."""
        if self.result.rounds >= (MAX_ROUNDS if self.arguments.until_quiet else 1):
            return False
        if (latest := self._last_append()) == self._append_before:
            return False
        self._append_before = latest
        self.result = replace(self.result, rounds=self.result.rounds + 1)
        return True

    def _dispatch(self) -> DispatchResult | None:
        """If the cycle defers dispatch, the groups read its appends directly instead."""
        if self._defers:
            if self._starts_polls_early:
                self.groups.start_polls()
            return None
        dispatched = self.dispatcher.dispatch()
        self._has_dispatched = dispatched.queue_entries > 0
        return dispatched

    def _deliver(self) -> DeliverResult:
        """Timers do not overtake the inbox's backlog, which could contain their cancellations."""
        checkpoint = self.dispatcher.checkpoint if self._defers else None
        until_ms = None if self.result.inbox is None else self.result.inbox.drained_to_ms
        self._delivered_ms = self.context.now_ms
        return deliver_due(self.context, checkpoint, until_ms, self._keep_up)

    def _keep_up(self) -> None:
        """Between the appends of a large delivery, a service passes new messages and the delivered ones to its groups."""
        if self._is_repeating:
            self._run(self._drain_inbox, "inbox")
            self._run(self._dispatch, "dispatch")
            self._run(self._start_polls)
            self._run(self._catch_up, "dispatch")

    def _end_transactions(self) -> EndTransactionsResult | None:
        return None if self._ends is None else apply_end_requests(self.context, self._ends)

    def _check_transactions(self) -> CheckTransactionsResult | None:
        # Only the first round checks. With a short transactionCheckInterval, each would otherwise ask again, and
        # `until_quiet` would continue until the message is discarded.
        if self._source is None or self.result.rounds > 1 or self._has_skipped_ends:
            return None
        return run_check_pass(self.context, self._source).result

    @property
    def _has_skipped_ends(self) -> bool:
        """A check could then discard a message whose COMMIT is among the invalid end requests."""
        return self.arguments.ends is not None and self.result.end_transactions is None

    def _dispatch_again(self) -> DispatchResult | None:
        """An idle round skips this, because it would list every derived table again."""
        has_appended = self._has_dispatched or self._last_append() != self._append_before
        return self._dispatch() if has_appended else None

    def _report_inputs(self) -> None:
        """A service does not start with an error that no later cycle can overcome. It only warns of the others."""
        if self._is_repeating and self.is_first:
            # An input with a batch id is not read again, so its failure cannot be left to a later cycle.
            has_id = self.arguments.batch_id is not None
            self._raise_first(
                [each for each in self._input_errors if has_id or not each.code.startswith(_FILE_ERRORS)]
            )
            self.reporter.note_ready(self.arguments.inbox)
        self.reporter.note_skipped([*self._input_errors, *self._inbox_errors])

    def _start_polls(self) -> None:
        if not (self._defers and self._starts_polls_early):
            self.groups.start_polls()

    def _catch_up(self) -> DispatchResult | None:
        """Run the deferred dispatch if it is due."""
        if not self._defers:
            return None
        dispatched = self.dispatcher.catch_up() if self.dispatcher.after_cycle().is_due else None
        if self.schedule.interval_number() > self._interval_number:
            self.schedule.wake()  # messages have arrived meanwhile, and should not wait for another interval
        return dispatched

    def _start_maintenance(self) -> None:
        """A single cycle leaves the maintenance and the merges to `finish`."""
        if self._is_repeating:
            self.maintenance.start_if_due(self.context.store.snapshot())

    def _start_checks(self) -> None:
        if not self._has_skipped_ends:
            self.checks.start_if_due(self.context)

    def _refresh(self) -> MaterializeResult | None:
        """Reuses no version, because it must read the log after its targets. The result has the tables' errors."""
        if not self.arguments.materialize:
            return None
        return refresh_registered(self.context, spacing=self.spacing)

    def _raise_first(self, errors: list[StoreError]) -> None:
        if errors:
            self.reporter.note_refusal(errors[1:], self.result.deliver.delivered)
            raise errors[0]

    def _last_append(self) -> int:
        return self.context.store.snapshot().transaction_version(COMMITLOG)
