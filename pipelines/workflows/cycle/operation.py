"""The run_cycle operation."""

from collections.abc import Sequence

from pyspark.sql import DataFrame

from commitlake.pipelines.brokers.remoting.errors import PartialFailureError
from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS, Checkers
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.rounds import Cycle
from commitlake.pipelines.workflows.cycle.rounds import CycleResult as CycleResult
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.housekeeping import housekeeping_afterwards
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
    maintain: bool = False,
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
        maintain: Run the daily maintenance and compact small files, if either is due.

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
    )
    if consumers is None and not maintain:
        return cycle.run(context)
    file = None if consumers is None else ConsumersFile.read(consumers)
    service = QueueService(context, Schedule(None), cycle, file, maintain)
    with housekeeping_afterwards(context, maintain), service.running():
        first, last = service.run_round().result, service.finish()
    assert first is not None
    result = first if last.result is None else first.followed_by(last.result)
    if last.failure is not None:
        raise PartialFailureError(str(last.failure), code=last.failure.code, result=result) from last.failure
    return result
