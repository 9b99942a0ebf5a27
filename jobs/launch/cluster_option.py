"""The `--cluster` option, an alternative to `--store`."""

import os
from typing import Annotated

import typer

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput

ClusterOption = Annotated[
    str | None,
    typer.Option(
        "--cluster",
        metavar="FILE",
        help="Read several stores instead of --store: a TOML file whose brokers table maps names to store URIs.",
    ),
]


def select_target(run: Run, cluster: str | None) -> None:
    """Check that exactly one of `--store` and `--cluster` is set. `--cluster` overrides the variable COMMITLAKE_STORE."""
    if cluster is None:
        if not run.store_uri:
            raise BadInput(
                "Missing option '--store'. Pass it, set COMMITLAKE_STORE or use --cluster.", code="USAGE"
            )
    elif run.store_uri in ("", os.environ.get("COMMITLAKE_STORE")):
        run.store_uri = ""
    else:
        raise BadInput("Pass --store or --cluster, not both.", code="CONFLICTING_OPTIONS")
