"""The options with which `sync` and `materialize` name their tables in a catalog."""

from typing import Annotated

import typer

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.runtime.profiles import WAREHOUSE
from commitlake.pipelines.errors import BadInput

Metastore = Annotated[
    str | None,
    typer.Option(
        metavar="thrift://HOST:PORT",
        help="The Hive metastore. Default: Spark's configured one, or else one in the working directory.",
    ),
]


def use_metastore(run: Run, metastore: str | None = None) -> None:
    """Give the session a catalog that outlives it: a Hive metastore or, like spark-sql, one in the working directory."""
    run.session_settings |= {"spark.sql.catalogImplementation": "hive", WAREHOUSE: "spark-warehouse"}
    if metastore is None:
        return
    if not all(each.startswith("thrift://") for each in metastore.split(",")):
        raise BadInput(f"--metastore is {metastore!r}; expected thrift://HOST:PORT.", code="INVALID_OPTION")
    run.session_settings["spark.hadoop.hive.metastore.uris"] = metastore


def expect_database(database: str | None, metastore: str | None) -> None:
    if metastore is not None and database is None:
        raise BadInput("--metastore needs --database, in which the tables are named.", code="MISSING_OPTION")
