"""The `dispatch` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.storage.dispatch import operation


@job
def dispatch(
    run: Run,
    rebuild: Annotated[
        bool, typer.Option("--rebuild", help="Recompute the derived tables from the whole log.")
    ] = False,
) -> operation.DispatchResult:
    """Update the consume queues and key index from the commit log."""
    return operation.dispatch(run, rebuild=rebuild)


if __name__ == "__main__":
    main(dispatch)
