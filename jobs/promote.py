"""The `promote` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.replication.replicate import operation


@job
def promote(
    run: Run,
    epoch: Annotated[
        int | None,
        typer.Option("--epoch", metavar="N", min=1, help="The new leader epoch. Default: the next number."),
    ] = None,
    old_master: Annotated[
        str | None,
        typer.Option(
            "--old-master",
            metavar="URI",
            help="The current master, to fence, demote and copy the rest of. Default: the one that this store follows.",
        ),
    ] = None,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="Promote even if the master or broker cannot be stopped, or has messages that cannot be copied.",
        ),
    ] = False,
) -> operation.PromoteResult:
    """Make a read-only replica of a store, or of a RocketMQ broker, the writable master."""
    return operation.promote(run, epoch=epoch, old_master=old_master, accept_loss=accept_loss)


if __name__ == "__main__":
    main(promote)
