"""The `tables` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.listings import list_lake_tables
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake import tables as operation
from commitlake.pipelines.lake.listing import TablesResult


@job
def tables(
    run: Run,
    output: Annotated[
        Output, typer.Option(help="Print a table, or one JSON object per table.")
    ] = Output.table,
    table: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAMES",
            help="Tables, or patterns such as 'lake.shop_*,!*_old'. Repeatable. Default: all.",
        ),
    ] = None,
    wait_until: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="First wait until the tables are complete through this time."),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS", help="With --wait-until, fail after this long. 0 checks once. Default: 3600."
        ),
    ] = None,
) -> TablesResult:
    """List the lake's tables with their status, rows, lag and completeness, and the remedy of any problem."""
    result = operation.tables(run, table or (), wait_until=wait_until, timeout=timeout)
    if result.tables:
        list_lake_tables(result.tables, output, run.quiet)
    else:
        run.info("the store has no tables in a lake; `sync` and `materialize` create them")
    return result


if __name__ == "__main__":
    main(tables)
