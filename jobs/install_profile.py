"""The `install_profile` command."""

import shlex
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.class_archive import SPARK_HOME
from commitlake.pipelines.engine.runtime.profiles import copy_profile, find_profile
from commitlake.pipelines.engine.runtime.resources import JOB_SCRIPTS


@setup_command
def install_profile(
    to: Annotated[Path, typer.Option(metavar="FILE", help="The properties file to write.")] = Path(
        "commitlake.conf"
    ),
    profile: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="The profile to copy: a file, local or ticks. Default: COMMITLAKE_SPARK_CONF, else local.",
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite a file with other content.")] = False,
) -> dict[str, Any]:
    """Write a Spark profile for plain spark-submit and spark-sql, which works from any directory."""
    path, spark_submit = to.absolute(), SPARK_HOME / "bin" / "spark-submit"
    copy_profile(find_profile(profile), path, force=force)
    command = shlex.join(map(str, (spark_submit, "--properties-file", path, JOB_SCRIPTS / "doctor.py")))
    print(f"To check the profile, run:\n  {command}", file=sys.stderr)
    return {"profile": str(path), "spark_submit": str(spark_submit), "jobs": str(JOB_SCRIPTS)}
