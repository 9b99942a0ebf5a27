"""The `backup` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.recovery import backup as operation


@job
def backup(
    run: Run,
    to: Annotated[
        str,
        typer.Option(
            "--to", metavar="DIR", help="An empty directory, or an earlier backup of this store to update."
        ),
    ],
) -> operation.BackupResult:
    """Take an online, incremental backup that can be opened as a store."""
    return operation.backup(run, to)


if __name__ == "__main__":
    main(backup)
