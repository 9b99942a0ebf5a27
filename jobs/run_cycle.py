"""The `run_cycle` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.input_options import INPUT_PATHS, message_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.panels import FIRST, in_panels
from commitlake.jobs.launch.put_options import (
    BatchId,
    Checker,
    CheckTimeout,
    ForceClock,
    OnBad,
    Outcomes,
    ProducerGroup,
    SkipChangeCommits,
    parse_checkers,
)
from commitlake.jobs.launch.repeating import (
    CONCURRENT_STEPS,
    Every,
    For,
    MetricsHost,
    MetricsPort,
    run_job,
    schedule_of,
)
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.runtime.task_slots import LISTENERS
from commitlake.pipelines.lake.targets.result import closing_error
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS
from commitlake.pipelines.monitoring.execution.step_context import StepContext
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.operation import run_single_cycle
from commitlake.pipelines.workflows.cycle.rounds import Cycle, CycleResult
from commitlake.pipelines.workflows.cycle.service import QueueService


@job
@in_panels(
    {
        FIRST: "every consumers inbox maintain materialize",
        "Metrics": "metrics_port metrics_host",
        "Result": "grown_since",
        "When to stop": "for_ until_quiet",
        "Transactions": "checker producer_group check_timeout outcomes ends",
        "Input": "input_ batch_id on_bad skip_change_commits force_clock",
    }
)
@message_input_options
def run_cycle(
    run: Run,
    input_options: InputOptions,
    input_: Annotated[list[str] | None, INPUT_PATHS] = None,
    batch_id: BatchId = None,
    on_bad: OnBad = "reject",
    skip_change_commits: SkipChangeCommits = False,
    ends: Annotated[
        list[str] | None,
        typer.Option(metavar="PATH", help="File of end requests, as for end_transactions. Repeatable."),
    ] = None,
    checker: Checker = None,
    outcomes: Outcomes = None,
    producer_group: ProducerGroup = None,
    check_timeout: CheckTimeout = CHECK_TIMEOUT_SECONDS,
    until_quiet: Annotated[
        bool, typer.Option("--until-quiet", help="Repeat the round until it appends nothing.")
    ] = False,
    force_clock: ForceClock = False,
    materialize: Annotated[
        bool, typer.Option("--materialize", help="Finally refresh the registered materialized tables.")
    ] = False,
    inbox: Annotated[
        str | None,
        typer.Option(
            metavar="DIR", help="Put the files that commitlake.Producer writes here, and delete them."
        ),
    ] = None,
    consumers: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Run the consumer groups of this TOML file. Each takes the options of consume.",
        ),
    ] = None,
    maintain: Annotated[
        bool,
        typer.Option(
            "--maintain/--no-maintain",
            help="Run the daily maintenance, which applies any retention, and compact small files, if either is due.",
        ),
    ] = True,
    grown_since: Annotated[
        int | None,
        typer.Option(
            metavar="OFFSET",
            min=0,
            help="Also list in grown_topics the topics that have grown since an earlier result's dispatched_to.",
        ),
    ] = None,
    every: Every = None,
    for_: For = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> CycleResult | dict[str, Any]:
    """Run the queue: put new messages, dispatch, deliver due messages, resolve transactions and call listeners."""
    schedule = schedule_of(every, for_, metrics_port)
    cycle = Cycle(
        messages=input_ or None,
        batch_id=batch_id,
        on_bad=on_bad,
        skip_change_commits=skip_change_commits,
        ends=ends or None,
        checker=parse_checkers(checker),
        outcomes=outcomes or None,
        producer_group=producer_group or None,
        check_timeout_seconds=check_timeout,
        input_options=input_options,
        until_quiet=until_quiet,
        force_clock=force_clock,
        materialize=materialize,
        inbox=inbox,
        grown_since=grown_since,
    )
    if every is None and consumers is None:
        return _run_single_cycle(run, cycle, maintain)
    file = None if consumers is None else ConsumersFile.read(consumers)
    # A checker waits in a task too.
    listeners = (0 if file is None else len(file.consumers)) + (cycle.checker is not None)
    run.session_settings |= CONCURRENT_STEPS | ({LISTENERS: str(listeners)} if listeners else {})
    service = QueueService(run, schedule, cycle, file, maintain)
    return run_job(run, service, schedule, metrics_port, metrics_host)


def _run_single_cycle(run: Run, cycle: Cycle, maintain: bool) -> CycleResult | dict[str, Any]:
    small = None
    if maintain and run.workload.is_short and not run.workload.is_small:
        # The session has the settings that the maintenance of a large store needs, but the cycle is small.
        small = StepContext(run, run.run_id)
        small.begin()
    outcome = run_single_cycle(run, cycle, maintain, small)
    result = outcome.result
    assert result is not None
    if outcome.failure is not None:
        run.end_with(EXIT_FAILED, str(outcome.failure))
        return result.as_dict() | {"error_code": outcome.failure.code}
    if result.materialize is not None and result.materialize.errors:
        run.end_with(EXIT_FAILED, str(closing_error(result.materialize)))
    return result


if __name__ == "__main__":
    main(run_cycle)
