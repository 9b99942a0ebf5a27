"""The `ui` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import ReplicaOption
from commitlake.jobs.launch.run import Run


@job
def ui(
    run: Run,
    port: Annotated[
        int, typer.Option(min=0, max=65_535, help="The port on localhost. 0 picks a free one.")
    ] = 0,
    every: Annotated[float, typer.Option(min=1, help="Seconds between refreshes of the report.")] = 30,
    replica: ReplicaOption = None,
) -> dict[str, Any]:
    """Search messages and watch the store in a browser. Read-only, on localhost, until Ctrl-C."""
    from commitlake.jobs.launch.live_page import serve  # Flask is slow to import

    serve(run, port, every, replica)
    return {}


if __name__ == "__main__":
    main(ui)
