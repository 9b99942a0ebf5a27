"""The run_cycle operation."""

from collections.abc import Sequence
from dataclasses import fields

from pyspark.sql import DataFrame

from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS, Checkers
from commitlake.pipelines.monitoring.execution.run import BaseRun
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.result import CycleResult as CycleResult
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.repeating.runner import result_or_raise, run_rounds
from commitlake.pipelines.workflows.repeating.schedule import Schedule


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
        materialize: Finally refresh the registered materialized tables. One that fails does not stop the others.
        inbox: A local directory to which `Producer` sends. Its files are put first, and then deleted.
        consumers: A TOML file that lists consumer groups. After the round, they consume their messages concurrently.
        maintain: Run the daily maintenance and compact small files, if either is due. The maintenance applies any
            retention that is set, and is left to another job that is already running it.
        grown_since: The `dispatch.dispatched_to` of an earlier result. `grown_topics` then also lists the topics that
            have grown since, through another job or in a run that failed.

    Raises:
        BadInput: If an argument or input is invalid, or the store is a slave.
        PartialFailureError: If a group, a refresh or the maintenance failed. The other steps ran, and its `result` has
            the counts.
    """
    given = locals()
    arguments = CycleArguments(**{each.name: given[each.name] for each in fields(CycleArguments)})
    assert isinstance(context, BaseRun), "a cycle is a whole job, not a step of another"
    file = None if consumers is None else ConsumersFile.read(consumers)
    once = Schedule(None)
    return result_or_raise(*run_rounds(context, QueueService(context, once, arguments, file), once))
