"""The `validate` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.command_line import EXIT_VIOLATION
from commitlake.jobs.launch.findings import show_findings
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.validate import operation
from commitlake.pipelines.maintenance.validate.operation import FailedTo, FailOn
from commitlake.pipelines.maintenance.validate.suites import ALL_SUITES


@job
def validate(
    run: Run,
    suite: Annotated[
        list[str] | None, typer.Option(help=f"Run only this suite (repeatable): {', '.join(ALL_SUITES)}.")
    ] = None,
    fail_on: Annotated[
        FailOn, typer.Option(help="Lowest severity of a violation that causes exit status 3.")
    ] = FailOn.warning,
    since_append_seq: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=-1,
            help="Check only log segments written after append_seq N. Default: since the last validation.",
        ),
    ] = None,
    full: Annotated[
        bool, typer.Option("--full", help="Check the whole log, including segments validated earlier.")
    ] = False,
    repair: Annotated[
        bool,
        typer.Option(
            "--repair",
            help="Rebuild inconsistent indexes, and undo the last append if it wrote the wrong rows.",
        ),
    ] = False,
    cut_damaged: Annotated[
        bool,
        typer.Option(
            "--cut-damaged",
            help="Discard the rows of missing or corrupt data files. Preview the loss with --dry-run.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List what --cut-damaged would discard, without writing.")
    ] = False,
    expectations: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:NAME",
            help="Function that returns your own message expectations, to run instead of the built-in suites.",
        ),
    ] = None,
    topic: Annotated[str | None, typer.Option(help="Topic to check with --expectations.")] = None,
    failed_to: Annotated[
        FailedTo | None,
        typer.Option(help="Destination of messages that fail --expectations. Default: only report them."),
    ] = None,
    group: Annotated[
        str | None, typer.Option(help="Consumer group for --failed-to retry or dead-letter.")
    ] = None,
    output: Annotated[
        Output, typer.Option(help="Print a table, or one JSON object per invariant.")
    ] = Output.table,
) -> operation.ValidateResult:
    """Check the store's invariants; exit with status 3 if any is violated."""
    result = operation.validate(
        run,
        suite=suite or (),
        fail_on=fail_on,
        since_append_seq=since_append_seq,
        full=full,
        repair=repair,
        cut_damaged=cut_damaged,
        dry_run=dry_run,
        expectations=expectations,
        topic=topic,
        failed_to=failed_to,
        group=group,
    )
    if result.findings:
        show_findings(result.findings, output, run.quiet)
    if result.failure is not None:
        run.end_with(EXIT_VIOLATION, result.failure)
    return result


if __name__ == "__main__":
    main(validate)
