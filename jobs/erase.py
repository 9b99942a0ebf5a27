"""The `erase` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.erase import operation


@job
def erase(
    run: Run,
    where: Annotated[
        str,
        typer.Option(
            metavar="SQL",
            help="Predicate over the view messages, such as array_contains(keys, 'customer-42'). It is not stored.",
        ),
    ],
    reason: Annotated[
        str,
        typer.Option(help="Recorded in the table erasures, such as a ticket number. Do not name the person."),
    ],
    topic: Annotated[
        str | None, typer.Option(help="Evaluate --where over this topic's typed view instead.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Report what would be erased per topic, without writing.")
    ] = False,
    purge: Annotated[
        bool,
        typer.Option(
            "--purge",
            help="Delete the old files now, on slaves too, instead of in seven days. Time travel to them is lost.",
        ),
    ] = False,
) -> operation.EraseResult:
    """Irreversibly remove the content of the matching messages and of all their copies."""
    result = operation.erase(run, where, reason, topic=topic, dry_run=dry_run, purge=purge)
    if result.still_readable:
        run.end_with(EXIT_FAILED, "A materialized table may still have the erased rows; see the warnings.")
    elif purge and result.waiting_for:
        run.end_with(
            EXIT_FAILED, "The messages are erased, but some files could not be purged; see the warnings."
        )
    return result


if __name__ == "__main__":
    main(erase)
