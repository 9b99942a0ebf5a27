"""The `promote` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.replicate import operation


@job
def promote(
    run: Run,
    epoch: Annotated[
        int | None,
        typer.Option("--epoch", metavar="N", min=1, help="Number of the new epoch. Default: the next one."),
    ] = None,
    old_master: Annotated[
        str | None,
        typer.Option(
            "--old-master",
            metavar="URI",
            help="The current master, to fence and demote to a slave of this store.",
        ),
    ] = None,
) -> operation.PromoteResult:
    """Promote a slave to master, or cut over from a broker to its mirror."""
    return operation.promote(run, epoch=epoch, old_master=old_master)


if __name__ == "__main__":
    main(promote)
