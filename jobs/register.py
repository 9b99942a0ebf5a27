"""The `register` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.catalog_options import Metastore, use_metastore
from commitlake.jobs.launch.cluster_option import ClusterOption, select_target
from commitlake.jobs.launch.job import job_for_any_store, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.reading.query import catalog


@job_for_any_store
def register(
    run: Run,
    database: Annotated[
        str, typer.Option(metavar="NAME", help="The database to register them in.")
    ] = "commitlake",
    cluster: ClusterOption = None,
    metastore: Metastore = None,
) -> catalog.RegisterResult:
    """Add the tables and views to the catalog, for spark-sql, notebooks and BI tools."""
    select_target(run, cluster)
    use_metastore(run, metastore)
    return catalog.register(run, database=database, cluster=cluster)


if __name__ == "__main__":
    main(register)
