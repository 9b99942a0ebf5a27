"""The `replicate` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.replication.replicate import operation


@job
def replicate(
    run: Run,
    master: Annotated[
        str | None,
        typer.Option("--master", metavar="URI", help="The store to replicate. Default: the current master."),
    ] = None,
    replica_id: Annotated[
        str | None,
        typer.Option("--replica-id", metavar="ID", help="Id under which the master tracks this slave."),
    ] = None,
    from_last_file: Annotated[
        bool,
        typer.Option("--from-last-file", help="Start a new slave at the master's last segment."),
    ] = False,
) -> operation.ReplicateResult:
    """Copy a master's new messages, metadata and offsets to a slave, creating it if needed."""
    return operation.replicate(run, master=master, replica_id=replica_id, from_last_file=from_last_file)


if __name__ == "__main__":
    main(replicate)
