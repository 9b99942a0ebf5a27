"""The `install_dags` command."""

from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.dag_files import copy_dags


@setup_command
def install_dags(
    to: Annotated[Path, typer.Option(metavar="DIR", help="Airflow's DAG folder.")],
    force: Annotated[bool, typer.Option("--force", help="Overwrite files that you wrote or edited.")] = False,
) -> dict[str, Any]:
    """Install or upgrade the Airflow DAGs."""
    return {"directory": str(to.absolute()), "files": copy_dags(to, force=force)}
