"""The `run_cycle` command."""

from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import BatchId, Checker, ForceClock, Format, OnBad, Outcomes
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_sense, repeat
from commitlake.pipelines.cycle import operation


@job
def run_cycle(
    run: Run,
    input_: Annotated[
        str | None,
        typer.Option("--input", metavar="PATH", help="Put these messages first: a file or directory."),
    ] = None,
    format_: Format = "jsonl",
    batch_id: BatchId = None,
    on_bad: OnBad = "reject",
    ends: Annotated[
        str | None, typer.Option(metavar="PATH", help="File of end requests, as for end_transactions.")
    ] = None,
    checker: Checker = None,
    outcomes: Outcomes = None,
    until_quiet: Annotated[
        bool, typer.Option("--until-quiet", help="Repeat the round until it appends nothing.")
    ] = False,
    force_clock: ForceClock = False,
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
) -> operation.CycleResult:
    """Put new messages, dispatch, deliver due messages, and end and check transactions."""
    expect_sense(every, for_)
    cycle = partial(
        operation.run_cycle,
        run,
        format=format_,
        batch_id=batch_id,
        on_bad=on_bad,
        ends=ends,
        checker=checker,
        outcomes=outcomes,
        until_quiet=until_quiet,
        force_clock=force_clock,
    )
    if every is None:
        return cycle(input_)
    total: operation.CycleResult | None = None

    def tick() -> None:
        nonlocal total
        run.store.read_settings_again()
        total = cycle(input_) if total is None else total.followed_by(cycle())

    ticks = repeat(run, every, for_, tick)
    assert total is not None
    return replace(total, ticks=len(ticks))


if __name__ == "__main__":
    main(run_cycle)
