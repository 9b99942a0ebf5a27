"""The run_cycle operation."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame

from commitlake.pipelines.brokers.remoting.errors import PartialFailureError
from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS, Checkers
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows import daily_maintenance
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.grown_topics import last_dispatched_append, topics_grown_since
from commitlake.pipelines.workflows.cycle.rounds import Cycle
from commitlake.pipelines.workflows.cycle.rounds import CycleResult as CycleResult
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.housekeeping import Housekeeping, housekeeping_afterwards
from commitlake.pipelines.workflows.repeating.runner import Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.step_reports import reporting_backoff, step_failure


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
    inbox: str | None = None,
    consumers: str | None = None,
    maintain: bool = True,
    grown_since: int | None = None,
) -> CycleResult:
    """Put new messages, then run a round: dispatch, deliver, end and check transactions, and dispatch again.

    An invalid input does not hold up due messages: the cycle runs its other steps and then raises the error. If `ends`,
    `checker` or `outcomes` is invalid, nothing is put, and no transaction is ended or checked.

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
        inbox: A local directory to which `Producer` sends. Its files are put first, and then deleted.
        consumers: A TOML file that lists consumer groups. After the round, they consume their messages concurrently.
        maintain: Run the daily maintenance and compact small files, if either is due. The maintenance applies any
            retention that is set, and is left to another job that is already running it.
        grown_since: The `dispatch.dispatched_to` of an earlier result. `grown_topics` then also lists the topics that
            have grown since, through another job or in a run that failed.

    Raises:
        BadInput: If an argument or input is invalid, or the store is a slave.
        PartialFailureError: If a group or the maintenance failed. The other steps ran, and its `result` has the counts.
    """
    cycle = Cycle(
        messages=messages,
        input_options=input_options,
        batch_id=batch_id,
        on_bad=on_bad,
        skip_change_commits=skip_change_commits,
        ends=ends,
        checker=checker,
        outcomes=outcomes,
        producer_group=producer_group,
        check_timeout_seconds=check_timeout_seconds,
        until_quiet=until_quiet,
        force_clock=force_clock,
        materialize=materialize,
        inbox=inbox,
        grown_since=grown_since,
    )
    if consumers is None:
        outcome = run_single_cycle(context, cycle, maintain)
    else:
        outcome = _run_with_groups(context, cycle, ConsumersFile.read(consumers), maintain)
    assert outcome.result is not None
    if (failure := outcome.failure) is not None:
        raise PartialFailureError(str(failure), code=failure.code, result=outcome.result) from failure
    return outcome.result


def run_single_cycle(
    context: JobContext, cycle: Cycle, maintain: bool, cycle_context: JobContext | None = None
) -> Round[CycleResult]:
    """Run a cycle without consumer groups, and then the maintenance and compaction that are due.

    Args:
        cycle_context: Runs the cycle instead of `context`, in a session of its own.
    """
    dispatched_before = last_dispatched_append(context)

    def with_grown_topics(result: CycleResult) -> CycleResult:
        return replace(result, grown_topics=topics_grown_since(context, dispatched_before, cycle.grown_since))

    if not maintain:
        return Round(with_grown_topics(cycle.run(cycle_context or context)))
    housekeeping, backoff = Housekeeping(context, maintains=True), reporting_backoff(context, False)
    with housekeeping.running():
        result = cycle.run(cycle_context or context)
        make_active(context.spark)
        if daily_maintenance.is_due_in_cycle(context.store.snapshot(), context.now_ms):
            note_large_read(context.spark)
            step = partial(daily_maintenance.maintain_and_record, context, "run_cycle")
            result = replace(result, maintain=backoff.attempt("the maintenance", step))
        elif result.dispatch.queue_entries:  # the log has grown
            housekeeping.finish()
    return Round(with_grown_topics(result), step_failure(backoff) or housekeeping.failure)


def _run_with_groups(
    context: JobContext, cycle: Cycle, file: ConsumersFile, maintain: bool
) -> Round[CycleResult]:
    service = QueueService(context, Schedule(None), cycle, file, maintain)
    with housekeeping_afterwards(context, maintain), service.running():
        first, last = service.run_round().result, service.finish()
    assert first is not None
    return Round(first if last.result is None else first.followed_by(last.result), last.failure)
