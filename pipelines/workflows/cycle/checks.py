"""Run a service's transaction checks as a step beside its cycles, so that a slow checker holds up no other message."""

from functools import cached_property

from commitlake.pipelines.engine.runtime.task_slots import has_one_slot
from commitlake.pipelines.messaging.transaction.operation import (
    CheckPass,
    CheckTransactionsResult,
    run_check_pass,
)
from commitlake.pipelines.messaging.transaction.state_source import (
    StateSource,
    checked_groups,
    state_source,
    warn_of_missing_checker,
)
from commitlake.pipelines.messaging.transaction.survey import half_records
from commitlake.pipelines.monitoring.execution.step_context import StepContext
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.steps import Steps

_STEP = "the transaction check"
# A pass starts no call this long after its first. RocketMQ's MAX_PROCESS_TIME_LIMIT.
PASS_SECONDS = 60.0


class TransactionChecks:
    """Starts a pass of the checker at intervals. Without a checker, a pass only warns about unchecked producer groups.

    A pass that has committed messages or has more to check starts the next cycle early. Only the thread of the rounds
    uses this class.

    Raises:
        BadInput: If the checker is invalid, or no producer group is named.
    """

    def __init__(self, context: JobContext, steps: Steps, cycle: CycleArguments, schedule: Schedule) -> None:
        is_repeating = schedule.every is not None
        self._job = context
        self._steps = steps
        self._schedule = schedule
        self._needs_cycle = False
        # A single cycle consumes what it has committed, and a file of outcomes runs no user code.
        self._is_active = is_repeating and cycle.outcomes is None
        self._warns_at_once = not is_repeating and cycle.inbox is not None and not cycle.has_checks
        self._source: StateSource | None = None
        self._unreported = CheckTransactionsResult()
        self._looked_ms: int | None = None
        # The number of half records, and the time until which they may yet time out unnoticed.
        self._records = 0
        self._watched_until_ms = 0
        if is_repeating and cycle.outcomes is not None:
            # Unlike an invalid file, these options cannot be corrected while the service runs.
            checked_groups(cycle.checker, True, cycle.producer_group)
        if self._is_active and cycle.has_checks:
            self._source = state_source(
                self._context, cycle.checker, None, cycle.producer_group, cycle.check_timeout_seconds
            )
            if has_one_slot(context.spark):
                context.warn(
                    "Spark has one task slot, so a slow checker holds up the other messages. Give the service two or more."
                )

    @cached_property
    def _context(self) -> StepContext:
        return StepContext(self._job, self._job.run_id)

    @property
    def has_checker(self) -> bool:
        """Whether this step calls the checker, which the cycle then does not. The checker occupies a task slot."""
        return self._source is not None

    def start_if_due(self, cycle_context: JobContext) -> None:
        """Start a pass, unless one is running, the last one was recent, or the store has no transactions."""
        if self._warns_at_once:
            warn_of_missing_checker(cycle_context)
        if not self._is_active or not self._steps.can_start(_STEP):
            return
        now_ms, settings = self._context.now_ms, self._context.store.settings
        timeout_ms = settings["transactionTimeOut"]
        pause_ms = min(timeout_ms, settings["transactionCheckInterval"])
        if self._looked_ms is not None and 0 <= now_ms - self._looked_ms < pause_ms:
            return
        looked_ms, self._looked_ms = self._looked_ms, now_ms
        with self._context.store.reusing_versions():
            self._context.store.read_settings_again()
            records = half_records(self._context.store.snapshot())
        if records != self._records:
            self._records = records
            self._watched_until_ms = now_ms + timeout_ms
        is_watched = looked_ms is None or looked_ms <= self._watched_until_ms
        if records and (self._source is not None or is_watched):
            self._steps.start(_STEP, self._run_pass, self._apply)
            self._steps.when_ended(_STEP, lambda: self._schedule.wake() if self._needs_cycle else None)

    def take_result(self, of_cycle: CheckTransactionsResult | None) -> CheckTransactionsResult | None:
        """Return the counts of the passes that have ended since the last call, or those of a cycle that checks itself."""
        if self._source is None:
            return of_cycle
        result, self._unreported = self._unreported, CheckTransactionsResult()
        return result

    def _run_pass(self) -> CheckPass:
        self._context.begin()
        self._needs_cycle = False
        if self._source is None:
            warn_of_missing_checker(self._context)
            return CheckPass(CheckTransactionsResult())
        ended = run_check_pass(self._context, self._source, PASS_SECONDS)
        self._needs_cycle = ended.has_more or ended.result.committed > 0
        return ended

    def _apply(self, ended: CheckPass) -> None:
        self._unreported = self._unreported.followed_by(ended.result)
        if ended.has_more:
            self._looked_ms = None
