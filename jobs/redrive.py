"""The `redrive` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.output import show
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.retry import redrive_operation

SAMPLE_ROWS = 10


@job
def redrive(
    run: Run,
    where: Annotated[
        str,
        typer.Option(
            metavar="SQL",
            help="Predicate over the view messages, such as topic = '%DLQ%shipping'. It can also use a dead letter's "
            "last error, as in error LIKE 'ConnectionError%'.",
        ),
    ],
    all_groups: Annotated[
        bool,
        typer.Option(
            "--all-groups",
            help="Return dead letters to their original topic, where every group receives them again. By default, only "
            "the group that failed does.",
        ),
    ] = False,
    group_only: Annotated[
        bool,
        typer.Option(
            "--group-only", help="Refuse if --where also matches messages that no group has failed on."
        ),
    ] = False,
    to_topic: Annotated[
        str | None,
        typer.Option(
            help="Target topic. Default: the failed group's retry topic, or else the message's own topic."
        ),
    ] = None,
    redrive_id: Annotated[
        str | None,
        typer.Option(
            help="Idempotency key: a message is redriven once per id. Without it, a dead letter is redriven only once."
        ),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            min=1, help="Redrive at most this many messages, oldest first. The next run resumes after them."
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Validate and report without writing.")] = False,
) -> redrive_operation.RedriveResult:
    """Publish dead letters, or any other messages in the log, again."""
    result = redrive_operation.redrive(
        run,
        where,
        all_groups=all_groups,
        group_only=group_only,
        to_topic=to_topic,
        redrive_id=redrive_id,
        limit=limit,
        dry_run=dry_run,
    )
    if dry_run and not run.quiet:
        show(result.selection.limit(SAMPLE_ROWS), "table")
    return result


if __name__ == "__main__":
    main(redrive)
