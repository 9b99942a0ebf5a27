"""The `tables` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.listings import list_lake_tables
from commitlake.jobs.launch.output import Output
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake import listing


@job
def tables(
    run: Run,
    output: Annotated[
        Output, typer.Option(help="Print a table, or one JSON object per table.")
    ] = Output.table,
) -> listing.TablesResult:
    """List the lake's tables with their status, rows, lag and last proof, and the remedy of any problem."""
    result = listing.tables(run)
    if result.tables:
        list_lake_tables(result.tables, output, run.quiet)
    else:
        run.info("the store has no tables in a lake; `sync` and `materialize` create them")
    return result


if __name__ == "__main__":
    main(tables)
