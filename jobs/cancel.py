"""The `cancel` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.produce import cancel as operation


@job
def cancel(
    run: Run,
    unique_keys: Annotated[
        list[str], typer.Argument(metavar="UNIQUE_KEY...", help="The unique keys of the messages.")
    ],
    topic: Annotated[str, typer.Option(help="The topic to which the messages would be delivered.")],
) -> operation.CancelResult:
    """Cancel timed messages that have not been delivered."""
    return operation.cancel(run, topic, unique_keys)


if __name__ == "__main__":
    main(cancel)
