"""Run the rounds of any repeating job: add up their results, report their failures and serve the metrics."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from commitlake.pipelines.brokers.remoting.errors import PartialFailureError
from commitlake.pipelines.errors import StoreError, as_store_error, is_missing_file
from commitlake.pipelines.monitoring.execution.history import record_run
from commitlake.pipelines.monitoring.execution.result_line import result_line
from commitlake.pipelines.monitoring.execution.run import BaseRun
from commitlake.pipelines.monitoring.metrics.job_metrics import JobReadings
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK, serve_metrics
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows.housekeeping import Housekeeping
from commitlake.pipelines.workflows.repeating.schedule import Schedule

# How often a lasting failure is recorded again. The alert CommitlakeJobFailing looks back one hour.
RECORD_FAILURE_EVERY_MS = 600_000


@dataclass(frozen=True)
class Round[R: OperationResult]:
    """The outcome of a round.

    Attributes:
        result: Its counts. None if it has none, which a first round must have.
        failure: The error that a later round may recover from. A job raises any other.
        is_reported: Whether the job has warned of the failure itself.
    """

    result: R | None
    failure: StoreError | None = None
    is_reported: bool = False


class RepeatingJob[R: OperationResult](ABC):
    """The work of a job's rounds.

    Attributes:
        maintains: Whether the job also runs the daily maintenance.
    """

    maintains = False

    @abstractmethod
    def run_round(self) -> Round[R]: ...

    def running(self) -> AbstractContextManager[None]:
        """Provide what the rounds share, such as threads."""
        return nullcontext()

    def is_idle(self) -> bool:
        """Return False while work of an earlier round continues on other threads."""
        return True

    def finish(self) -> Round[R] | None:
        """Complete the work of earlier rounds, and return its outcome if there was any."""
        return None

    def needs_housekeeping(self) -> bool:
        """Return whether the finished job ends with a pass of the housekeeping."""
        return True

    def readings(self) -> JobReadings:
        """Return the metrics that only the running job knows."""
        return JobReadings()


def run_rounds[R: OperationResult](
    run: BaseRun,
    job: RepeatingJob[R],
    schedule: Schedule,
    metrics_port: int | None = None,
    metrics_host: str = LOOPBACK,
) -> tuple[R, Round[R]]:
    """Run a job's rounds on a schedule, and return their combined result and the last round.

    Failures and recoveries are recorded in `job_runs` meanwhile, so that they can alert while the job keeps running.
    """
    housekeeping = Housekeeping(run, job.maintains, schedule.every is not None, lambda: schedule.is_stopped)

    def run_round() -> Round[R]:
        try:
            outcome = job.run_round()
        except Exception as failure:
            # An erasure or a purge deletes replaced files at once. The next round reads their replacements.
            if tally.total is None or not is_missing_file(failure):
                raise
            outcome = Round(None, as_store_error(failure, "PATH_NOT_FOUND"))
        if schedule.has_next_round:
            housekeeping.start_due_steps()
        return with_failure(outcome)

    def finish() -> Round[R] | None:
        outcome = job.finish()
        if job.needs_housekeeping():
            housekeeping.finish()
        return outcome if housekeeping.failure is None else with_failure(outcome or Round(None))

    def with_failure(outcome: Round[R]) -> Round[R]:
        if outcome.failure is not None or housekeeping.failure is None:
            return outcome
        return Round(outcome.result, housekeeping.failure, is_reported=True)

    with (
        schedule.stopping_on_sigterm(run),
        serve_metrics(run, metrics_port, metrics_host, job=run.job, every=schedule.every or 0) as round_ended,
        housekeeping.running(),
        job.running(),
    ):
        tally = _Tally(run, job, schedule, round_ended)
        schedule.repeat(run, lambda: tally.add(run_round), job.is_idle)
        tally.add(finish)
    assert tally.total is not None, "the first round has a result"
    return tally.total, tally.last


def result_or_raise[R: OperationResult](total: R, last: Round[R]) -> R:
    """Return the result of `run_rounds`, or raise it as a PartialFailureError if the last round has failed."""
    if (failure := last.failure) is not None:
        raise PartialFailureError(
            str(failure), code=failure.code, result=total, remedy=failure.remedy
        ) from failure
    return total


class _Tally[R: OperationResult]:
    """The outcome of the rounds so far."""

    def __init__(
        self, run: BaseRun, job: RepeatingJob[R], schedule: Schedule, round_ended: Callable[..., None]
    ) -> None:
        self._run, self._job, self._schedule, self._round_ended = run, job, schedule, round_ended
        self.total: R | None = None
        self.last: Round[R] = Round(None)
        self._number = self._recorded_ms = 0

    def add(self, run_round: Callable[[], Round[R] | None]) -> None:
        started_ms, started = system_time_ms(), time.monotonic()
        if (outcome := run_round()) is None:
            return
        previous, failure, self.last = self.last.failure, outcome.failure, outcome
        self._number += 1
        if (result := outcome.result) is not None:
            self.total = result if self.total is None else self.total.followed_by(result)
        self._round_ended(failure is None, self._job.readings())
        is_repeating = self._schedule.every is not None
        if is_repeating and failure is not None and not outcome.is_reported and str(failure) != str(previous):
            self._run.warn(str(failure))
        if failure is not None and not is_repeating:
            self._run.wrote = True  # so that the job records the failure, and only once
        if (not is_repeating or self._schedule.duration_seconds == 0) and self._run.wrote:
            return  # recorded when the job ends
        is_overdue = failure is not None and started_ms - self._recorded_ms >= RECORD_FAILURE_EVERY_MS
        if is_overdue or (failure is None) != (previous is None):
            self._record(outcome, started_ms, time.monotonic() - started)

    def _record(self, outcome: Round[R], started_ms: int, seconds: float) -> None:
        run, counts = self._run, {} if outcome.result is None else outcome.result.as_dict()
        status, error = (
            ("ok", {}) if outcome.failure is None else ("failed", {"error_code": outcome.failure.code})
        )
        record_run(
            run,
            started_ms,
            result_line(run.job, status, run.store_uri, seconds, counts | error),
            self._number,
        )
        self._recorded_ms = started_ms
