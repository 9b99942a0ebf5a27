"""The `install_jars` command."""

from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.runtime.maven import jar_cache
from commitlake.pipelines.runtime.offline_jars import fill_jar_cache


@setup_command
def install_jars(
    to: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="The target directory. Default: COMMITLAKE_JARS, else ~/.cache/commitlake/jars.",
        ),
    ] = None,
) -> dict[str, Any]:
    """Download the jars in advance, for use without a network."""
    directory = to.absolute() if to else jar_cache()
    return {"directory": str(directory), "jars": [jar.name for jar in fill_jar_cache(directory)]}
