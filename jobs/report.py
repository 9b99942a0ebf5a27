"""The `report` command."""

from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import ReplicaOption
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.report import operation


@job
def report(
    run: Run,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The HTML file to write. It works offline.")
    ] = None,
    watch: Annotated[
        bool,
        typer.Option("--watch", help="Serve the report and message search, like the ui command."),
    ] = False,
    port: Annotated[
        int, typer.Option(min=0, max=65_535, help="The port for --watch. 0 picks a free one.")
    ] = 0,
    every: Annotated[float, typer.Option(min=1, help="Seconds between refreshes with --watch.")] = 30,
    replica: ReplicaOption = None,
) -> operation.ReportResult | dict[str, Any]:
    """Write an HTML report of throughput, consumer lag, delays, failures and job runs."""
    if watch:
        from commitlake.jobs.launch.live_page import serve  # Flask is slow to import

        return serve(run, port, every, replica, out)
    if out is None:
        raise BadInput("report needs --out FILE, or --watch to serve it.", code="MISSING_OPTION")
    return operation.report(run, out, replica=replica)


if __name__ == "__main__":
    main(report)
