"""The rounds of `consume --every`: the queue service's handling of groups, for one group and without a cycle."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.monitoring.metrics.job_metrics import JobReadings
from commitlake.pipelines.reading.query.queues import coverage_if_behind
from commitlake.pipelines.storage.store.change_signal import begin_cycle
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.backoff import reporting_backoff, step_failure
from commitlake.pipelines.workflows.cycle.groups import Groups
from commitlake.pipelines.workflows.cycle.reporter import TrafficLog
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.steps import Steps
from commitlake.schemas import CONSUME_QUEUE

DISPATCH_CHECK_SECONDS = 60.0


class ConsumerRounds(RepeatingJob[ConsumeResult]):
    """Repeats `consume` with these arguments."""

    def __init__(self, context: JobContext, schedule: Schedule, arguments: ConsumerArguments) -> None:
        self._context = context
        self._steps = Steps(context.spark, reporting_backoff(context, is_repeating=True), threads=1)
        self._groups = Groups(context, self._steps, schedule, [arguments], shares_slots=False)
        self._traffic = TrafficLog(context)
        self._checked_at = -math.inf
        self._dispatched: int | None = None
        self._ready_line = (
            f"ready: group {arguments.group} reads {context.store.uri} every {schedule.every:g} s"
        )

    @contextmanager
    def running(self) -> Iterator[None]:
        with self._groups.running():
            self._context.info(self._ready_line)
            yield

    def run_round(self) -> Round[ConsumeResult]:
        begin_cycle(store := self._context.store)
        with store.reusing_versions():
            self._groups.start_polls()
        return self._report()

    def is_idle(self) -> bool:
        return self._groups.is_idle

    def finish(self) -> Round[ConsumeResult]:
        self._groups.finish()
        return self._report()

    def readings(self) -> JobReadings:
        return JobReadings(self._groups.successes(), self._groups.statistics())

    def _is_dispatch_stalled(self) -> bool:
        """Return whether two checks, a minute apart, have found dispatch behind the log and at the same append."""
        if time.monotonic() - self._checked_at < DISPATCH_CHECK_SECONDS:
            return False
        before, self._dispatched = (
            self._dispatched,
            coverage_if_behind(self._context.store.snapshot(), CONSUME_QUEUE),
        )
        self._checked_at = time.monotonic()
        return before is not None and before == self._dispatched

    def _report(self) -> Round[ConsumeResult]:
        (result,) = self._groups.take_results().values()
        self._traffic.add_group(result)
        self._traffic.report_if_due()
        if result.awaiting_dispatch:
            self._context.warn_once(
                "The group receives new messages and retries only once another job has dispatched and delivered them, "
                "such as `commitlake run_cycle --every 1`."
            )
        elif self._is_dispatch_stalled():
            self._context.warn_once(
                "No job has dispatched the store's new messages for a minute. The group receives retries and delayed "
                "messages only once another job has delivered them, such as `commitlake run_cycle --every 1`."
            )
        return Round(result, step_failure(self._steps.backoff) or self._groups.held_error, is_reported=True)
