"""The `run_cycle` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.input_options import INPUT_PATHS, message_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.metrics_options import MetricsHost, MetricsPort, expect_repeating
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
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval, repeat
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.lake.targets.result import closing_error
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.stdin import is_stream
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK, serve_metrics
from commitlake.pipelines.workflows.cycle import operation
from commitlake.pipelines.workflows.cycle.repeating import RepeatingCycle


@job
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
    every: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", min=0.1, help="Keep running, and start a cycle at this interval."),
    ] = None,
    for_: Annotated[
        float | None,
        typer.Option(
            "--for",
            metavar="SECONDS",
            min=0,
            help="With --every, start no new cycle after this time. Default: run until SIGTERM.",
        ),
    ] = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> operation.CycleResult:
    """Put new messages, dispatch, deliver due messages, and end and check transactions."""
    expect_interval(every, for_)
    expect_repeating(metrics_port, every)
    cycle = operation.Cycle(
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
        spacing=None if every is None else RewriteSpacing(run, every),
    )
    if every is None:
        return _with_exit_status(run, cycle.run(run))
    if any(is_stream(path) for paths in (input_, ends, outcomes) for path in paths or ()):
        raise BadInput(
            "--every reads its inputs repeatedly, so they cannot be stdin or pipes.", code="INVALID_OPTION"
        )
    cycles = RepeatingCycle(run, cycle)
    with serve_metrics(run, metrics_port, metrics_host) as round_ended:

        def tick() -> None:
            cycles.tick()
            round_ended(cycles.error is None)

        repeat(run, every, for_, tick)
    if cycles.error is not None:
        raise StoreError(f"The last cycle skipped an invalid input. {cycles.error}", code=cycles.error.code)
    return _with_exit_status(run, cycles.total)


def _with_exit_status(run: Run, result: operation.CycleResult) -> operation.CycleResult:
    """Fail if a materialized table could not be refreshed, but keep the counts of the other steps."""
    if result.materialize is not None and result.materialize.errors:
        run.end_with(EXIT_FAILED, str(closing_error(result.materialize)))
    return result


if __name__ == "__main__":
    main(run_cycle)
