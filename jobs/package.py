"""The `package` command."""

from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.bundle import write_bundle


@setup_command
def package(
    to: Annotated[
        Path, typer.Option(metavar="DIR", help="The output directory. Replaces an earlier bundle.")
    ] = Path("dist"),
    with_reports: Annotated[
        bool,
        typer.Option(
            "--with-reports",
            help="Include the packages that validate and report need in cluster deploy mode.",
        ),
    ] = False,
    packages_from: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Take dependencies from this pip --target directory, for nodes on another platform.",
        ),
    ] = None,
) -> dict[str, Any]:
    """Bundle the code, dependencies and Spark profiles for a cluster."""
    files = write_bundle(to, with_reports=with_reports, packages_from=packages_from)
    return {"files": [str(file) for file in files]}
