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
            "last error, as in error LIKE 'ConnectionError%'. The redrive acts on the messages of the matching rows.",
        ),
    ],
    all_groups: Annotated[
        bool,
        typer.Option(
            "--all-groups",
            help="Publish one copy of each message, even a consumed one, to its original topic, where every group receives "
            "it. By default, only the groups that failed get it again.",
        ),
    ] = False,
    group_only: Annotated[
        bool,
        typer.Option(
            "--group-only",
            help="Refuse if --where also matches messages that no group has failed on. A matched retry that "
            "its group has consumed goes to that group again.",
        ),
    ] = False,
    to_topic: Annotated[
        str | None,
        typer.Option(help="Publish one copy of each message, even a consumed one, to this topic."),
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
    """Give failed messages another attempt now, or publish any messages in the log again."""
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
