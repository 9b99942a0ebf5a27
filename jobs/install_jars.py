"""The `install_jars` command."""

from pathlib import Path
from typing import Annotated, Any

import pyspark
import typer

from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.maven import jar_cache
from commitlake.pipelines.engine.runtime.offline_jars import fill_jar_cache, installed_hadoop_version
from commitlake.pipelines.storage.body_schemas.jars import format_artifacts
from commitlake.pipelines.storage.store.s3 import s3_artifacts


@setup_command
def install_jars(
    to: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="The target directory. Default: COMMITLAKE_JARS, else ~/.cache/commitlake/jars.",
        ),
    ] = None,
    s3: Annotated[bool, typer.Option("--s3", help="Include the S3A connector and the AWS SDK.")] = False,
    body_formats: Annotated[
        bool,
        typer.Option("--body-formats", help="Include Spark's Avro and Protobuf modules, for typed topics."),
    ] = False,
) -> dict[str, Any]:
    """Download the jars in advance, for use without a network."""
    directory = to.absolute() if to else jar_cache()
    extra = s3_artifacts(installed_hadoop_version()) if s3 else []
    if body_formats:
        extra += format_artifacts(pyspark.__version__).values()
    jars = fill_jar_cache(directory, extra)
    return {"directory": str(directory), "jars": [jar.name for jar in jars]}
