"""The `report` command."""

import time
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import ReplicaOption
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.execution.failures import first_line
from commitlake.pipelines.monitoring.report import operation
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches


@job
def report(
    run: Run,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The HTML file to write. It works offline.")
    ] = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", help="Serve a refreshing report and message search on localhost until Ctrl-C."
        ),
    ] = False,
    port: Annotated[
        int, typer.Option(min=0, max=65_535, help="The port for --watch. 0 picks a free one.")
    ] = 0,
    every: Annotated[float, typer.Option(min=1, help="Seconds between refreshes with --watch.")] = 30,
    replica: ReplicaOption = None,
) -> operation.ReportResult | dict[str, Any]:
    """Write an HTML report of throughput, consumer lag, delays, failures and job runs."""
    if watch:
        return _watch(run, out, replica, port, every)
    if out is None:
        raise BadInput("report needs --out FILE, or --watch to serve it.", code="MISSING_OPTION")
    return operation.report(run, out, replica=replica)


def _watch(run: Run, out: Path | None, replica: str | None, port: int, every: float) -> dict[str, Any]:
    """Serve the report and message search until Ctrl-C. If a refresh fails, the previous report stays up."""
    # Only --watch needs Flask.
    from commitlake.jobs.launch.live_page import LivePage
    from commitlake.pipelines.monitoring.ui.routes import search_routes

    counts = {"out": None if out is None else str(out), "bytes": 0, "pages": 0}
    searches = ActiveSearches()
    try:
        with LivePage(port, search_routes(run, searches, replica)) as live:
            while True:
                started = time.monotonic()
                pause = searches.wait_until_idle if live.shown else None
                try:
                    page = operation.render_report(run, out, replica, live.next_version, pause)
                except Exception as failure:
                    if live.shown == 0 or run.is_interruption(failure):
                        raise
                    run.warn(f"the report could not be refreshed: {first_line(failure)}")
                else:
                    live.show(page.html)
                    counts |= {"bytes": page.bytes, "pages": live.shown}
                    if live.shown == 1:
                        run.info(
                            f"serving {live.address} and refreshing it every {every:g} s; press Ctrl-C to stop"
                        )
                time.sleep(every)
                if run.fixed_now_ms is not None:  # --now sets the time of the first version only
                    run.fixed_now_ms += int((time.monotonic() - started) * 1000)
    except (Exception, KeyboardInterrupt) as failure:
        if not run.is_interruption(failure):
            raise
        run.info("stopped")
    return counts


if __name__ == "__main__":
    main(report)
