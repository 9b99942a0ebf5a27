"""The queue as a service: each round runs a cycle, and starts the consumer groups and the maintenance as steps."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.lake.targets.result import closing_error
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.messaging.delay.operation import DeliverResult, next_delivery_ms
from commitlake.pipelines.messaging.inbox.directory import inbox_path
from commitlake.pipelines.messaging.inputs.stdin import is_stream
from commitlake.pipelines.monitoring.execution.locations import text_values
from commitlake.pipelines.monitoring.execution.step_context import StepContext
from commitlake.pipelines.monitoring.metrics.job_metrics import JobReadings
from commitlake.pipelines.storage.dispatch.operation import (
    DispatchResult,
    dispatch_without_merging,
    merge_runs,
)
from commitlake.pipelines.storage.store.change_signal import begin_cycle
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.cycle.checks import TransactionChecks
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.deferral import Deferral
from commitlake.pipelines.workflows.cycle.groups import Groups
from commitlake.pipelines.workflows.cycle.grown_topics import last_dispatched_append, topics_grown_since
from commitlake.pipelines.workflows.cycle.rounds import Cycle, CycleMode, CycleResult, raise_input_errors
from commitlake.pipelines.workflows.cycle.standby import cycle_hash
from commitlake.pipelines.workflows.cycle.traffic import TrafficLog
from commitlake.pipelines.workflows.cycle.unread_topics import warn_of_unread_topics
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.step_reports import reporting_backoff, step_failure
from commitlake.pipelines.workflows.steps import Steps
from commitlake.schemas import Table

_MAINTENANCE, _COMPACTION = "the maintenance", "the compaction"
# Up to this interval, the groups start before a cycle's deliveries, which then may have to wait for the next cycle.
EARLY_POLLS_SECONDS = 2.0
# How long the service leaves the maintenance to another job that is running it, before it looks again.
OTHERS_MAINTENANCE_SECONDS = 60.0

# Prefixes of the codes of errors in an input's files rather than in the command. They must not prevent a restart.
_FILE_ERRORS = ("INPUT_", "INGEST", "INVALID_ROWS", "DELTA_SOURCE_", "DELTA_HISTORY_", "BATCH_NOT_RESUMABLE")


class QueueService(RepeatingJob[CycleResult]):
    """Checks the arguments of `run_cycle`, and runs any number of cycles. Only the thread of the rounds uses it."""

    def __init__(
        self,
        context: JobContext,
        schedule: Schedule,
        cycle: Cycle,
        file: ConsumersFile | None = None,
        maintain: bool = True,
    ) -> None:
        listed = () if file is None else file.consumers
        self._schedule = schedule
        self._is_repeating = schedule.every is not None
        inputs = text_values([cycle.messages, cycle.ends, cycle.outcomes])
        if self._is_repeating and any(map(is_stream, inputs)):
            raise BadInput(
                "--every reads its inputs repeatedly, so they cannot be stdin or pipes.",
                code="INVALID_OPTION",
            )
        note_large_read(context.spark)  # this session maintains the store, and each other step has its own
        self._context = context
        self._own = StepContext(context, context.run_id)
        lists_grown_topics = not self._is_repeating or cycle.grown_since is not None
        self._dispatched_before = last_dispatched_append(context) if lists_grown_topics else None
        self.maintains = maintain
        self._has_groups = file is not None
        # By name, the derived tables that await a merge. It can take minutes, so the cycle does not wait for it.
        self._unmerged: dict[str, Table] = {}
        spacing = None if schedule.every is None else RewriteSpacing(context, schedule.every)
        mode = CycleMode.SERVICE_REPEATING if self._is_repeating else CycleMode.SERVICE_ONCE
        self._cycle = replace(cycle, mode=mode, spacing=spacing)
        self._steps = Steps(context.spark, reporting_backoff(context, self._is_repeating), len(listed) + 2)
        self._steps.overlaps_rounds = True
        self._checks = TransactionChecks(context, self._steps, self._cycle, self._is_repeating, schedule.wake)
        self._cycle = self._checks.cycle
        self._listed = listed
        checking = (lambda _: nullcontext()) if file is None else file.checking
        self._groups = Groups(
            self._own,
            self._steps,
            schedule,
            listed,
            checking,
            checker_slots=self._checks.task_slots,
            cycle_hash=cycle_hash(cycle, schedule.every, maintain) if listed else "",
        )
        self._starts_polls_early = (schedule.every or 0) <= EARLY_POLLS_SECONDS
        on_append = self._groups.start_polls if self._starts_polls_early else lambda: None
        self._deferral = Deferral(on_append) if self._is_repeating and listed else None
        self._traffic = TrafficLog(context)
        self._maintained: MaintainResult | None = None
        self._maintains_at = time.monotonic()
        self._last: CycleResult | None = None
        self._input_errors: list[StoreError] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        with self._groups.running():
            try:
                yield
            except Exception as failure:
                if not self._context.is_interruption(failure):
                    with suppress(Exception):  # the cycle's failure is the one to report
                        self._groups.finish()
                raise
        make_active(self._context.spark)

    def run_round(self) -> Round[CycleResult]:
        """Run a cycle, which skips an invalid input. The first of many cycles then raises its error, and later ones warn."""
        context = self._own
        context.begin()
        begin_cycle(context.store)
        with context.store.reusing_versions():
            is_standby = self._last is not None and self._cycle_failure() is None and self._groups.stand_by()
        if self._last is not None and is_standby:
            dispatched = DispatchResult(0, 0, self._last.dispatch.dispatched_to)
            return self._report(
                CycleResult(dispatch=dispatched, deliver=DeliverResult(0, 0, None), rounds=0, ticks=1)
            )
        for store in (context.store, self._context.store):
            store.read_settings_again()
        # Not for the refresh, which must read the log after its targets.
        with context.store.reusing_versions():
            result = self._run_cycle_and_polls()
            self._start_upkeep()
            self._checks.start_if_due(result)
            warn_of_unread_topics(context, result.inbox, self._listed)
        if result.inbox is not None and result.inbox.has_more:
            self._schedule.wake()
        self._last = self._cycle.with_refresh(context, result)
        return self._report(replace(self._last, ticks=1 if self._is_repeating else None))

    def is_idle(self) -> bool:
        return self._groups.is_idle

    def finish(self) -> Round[CycleResult]:
        """Wait for the steps. After a single cycle, raises the error of an invalid input."""
        assert self._last is not None, "the first round runs immediately"
        self._groups.finish()
        while self._steps.uncollected:
            self._steps.collect_first()
        self._own.begin()
        dispatched = DispatchResult(0, 0, self._last.dispatch.dispatched_to)
        if self._deferral is not None:
            dispatched = self._catch_up(self._deferral)
        elif self._checks.task_slots:  # the last pass may have committed messages
            dispatched = self._dispatch()
        if not self._schedule.is_stopped:  # a merge can take minutes, and the next one includes these runs
            merge_runs(self._own, self._unmerged.values())
        if not self._is_repeating:
            raise_input_errors(self._own, self._last, self._input_errors)
        return self._report(
            CycleResult(
                dispatch=dispatched,
                deliver=DeliverResult(0, 0, next_delivery_ms(self._own, self._last.deliver)),
                grown_topics=None
                if self._dispatched_before is None
                else topics_grown_since(self._own, self._dispatched_before, self._cycle.grown_since),
                rounds=0,
            )
        )

    def readings(self) -> JobReadings:
        return JobReadings(
            self._groups.successes(),
            self._groups.statistics(),
            self._cycle.inbox,
            self._cycle.waiting_timers.due_ms,
        )

    def _run_cycle_and_polls(self) -> CycleResult:
        if self._deferral is not None and self._deferral.applies_to(self._own.store.snapshot()):
            return self._run_deferring_cycle(self._deferral)
        if self._last is not None:
            self._groups.start_polls()  # those that were still running when the last cycle ended
        result = self._run_cycle(self._cycle)
        self._groups.start_polls()
        if self._deferral is not None:
            self._deferral.note_dispatch(result.dispatch.dispatched_to)
        return result

    def _run_cycle(self, cycle: Cycle) -> CycleResult:
        context, is_first, earlier = self._own, self._last is None, [*map(str, self._input_errors)]
        outcome = cycle.run_valid_steps(context, always_puts=not is_first)
        self._input_errors = outcome.errors
        self._unmerged.update({table.name: table for table in outcome.unmerged})
        if is_first and self._is_repeating:
            # An input with a batch id is not read again, so its failure cannot be left to a later cycle.
            has_id = self._cycle.batch_id is not None
            fatal = [
                each for each in outcome.input_errors if has_id or not each.code.startswith(_FILE_ERRORS)
            ]
            raise_input_errors(context, outcome.result, fatal)
            context.info(self._ready_line())
            if has_id:
                self._cycle = replace(self._cycle, messages=None)
        for error in self._input_errors:
            if self._is_repeating and str(error) not in earlier:
                context.warn(f"Skipped an input; the next cycle reads it again. {error}")
        return outcome.result

    def _run_deferring_cycle(self, deferral: Deferral) -> CycleResult:
        """Run a cycle that starts the groups' polls after its appends, and dispatch only if that is due."""
        interval = self._schedule.interval_number()
        result = self._run_cycle(replace(self._cycle, deferral=deferral))
        if not self._starts_polls_early:
            self._groups.start_polls()
        if deferral.after_cycle(self._own.store.snapshot()).is_due:
            result = replace(result, dispatch=self._catch_up(deferral))
        if self._schedule.interval_number() > interval:
            self._schedule.wake()  # messages have arrived meanwhile, and should not wait for another interval
        return result

    def _catch_up(self, deferral: Deferral) -> DispatchResult:
        """Do the work that the cycles have deferred."""
        deferral.checkpoint.save(self._own)
        result = self._dispatch()
        deferral.note_dispatch(result.dispatched_to)
        return result

    def _dispatch(self) -> DispatchResult:
        result, unmerged = dispatch_without_merging(self._own)
        self._unmerged.update({table.name: table for table in unmerged})
        return result

    def _ready_line(self) -> str:
        groups, inbox = ", ".join(self._groups.statistics()), self._cycle.inbox
        return (
            f"ready: a cycle runs every {self._schedule.every:g} s on {self._own.store.uri}"
            + ("" if inbox is None else f"; inbox {inbox_path(inbox)}")
            + (f"; groups {groups}" if groups else "")
        )

    def _cycle_failure(self) -> StoreError | None:
        assert self._last is not None
        if self._input_errors:
            error = self._input_errors[0]
            return StoreError(f"The last cycle skipped an input. {error}", code=error.code)
        refreshed = self._last.materialize
        return closing_error(refreshed) if refreshed is not None and refreshed.errors else None

    def _report(self, result: CycleResult) -> Round[CycleResult]:
        maintained, self._maintained = self._maintained, None
        consumed = self._groups.take_results() if self._has_groups else None
        failure = self._cycle_failure() or step_failure(self._steps.backoff) or self._groups.held_error
        checked = self._checks.take_result(result.check_transactions)
        result = replace(result, check_transactions=checked, consumers=consumed, maintain=maintained)
        if self._is_repeating:
            self._traffic.add_cycle(result)
            self._traffic.report_if_due()
        return Round(result, failure, is_reported=True)

    def _start_upkeep(self) -> None:
        """Start the maintenance or a compaction if either is due, and neither is running."""
        context, steps = self._context, self._steps
        if {_MAINTENANCE, _COMPACTION}.intersection(steps.uncollected):
            return
        snapshot, unmerged = self._own.store.snapshot(), list(self._unmerged.values())
        may_maintain = self.maintains and time.monotonic() >= self._maintains_at
        is_due = {
            _MAINTENANCE: may_maintain and daily_maintenance.is_due_in_cycle(snapshot, context.now_ms),
            _COMPACTION: bool(unmerged),
        }
        for name in (name for name in is_due if not is_due[name]):
            steps.backoff.record(name, None)  # another job may have done the work of a step that has failed
        if is_due[_MAINTENANCE] and steps.can_start(_MAINTENANCE):
            step = partial(daily_maintenance.maintain_and_record, context, "run_cycle")
            steps.start(_MAINTENANCE, step, self._apply_maintenance)
        elif is_due[_COMPACTION] and steps.can_start(_COMPACTION):
            compact = partial(merge_runs, context, unmerged)
            steps.start(_COMPACTION, compact, partial(self._apply_compaction, unmerged))

    def _apply_compaction(self, merged: Sequence[Table], _: None) -> None:
        for table in merged:
            self._unmerged.pop(table.name, None)

    def _apply_maintenance(self, result: MaintainResult | None) -> None:
        self._maintained = result
        if result is None:
            self._maintains_at = time.monotonic() + OTHERS_MAINTENANCE_SECONDS
