"""The `install_jars` command."""

from pathlib import Path
from typing import Annotated, Any

import pyspark
import typer

from commitlake.jobs.launch.archive_building import WORKLOAD
from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.class_archive import SWITCH, class_archive
from commitlake.pipelines.engine.runtime.class_archive_build import build
from commitlake.pipelines.engine.runtime.maven import CACHE_VARIABLE, jar_cache
from commitlake.pipelines.engine.runtime.offline_jars import fill_jar_cache, installed_hadoop_version
from commitlake.pipelines.engine.runtime.profiles import active_profile, read_settings
from commitlake.pipelines.engine.runtime.session import environment
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.body_schemas.jars import format_artifacts
from commitlake.pipelines.storage.store.s3 import s3_artifacts
from commitlake.pipelines.workflows.mysql.source import DRIVER_ARTIFACT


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
    mysql: Annotated[
        bool, typer.Option("--mysql", help="Include the JDBC driver for `sync --snapshot`.")
    ] = False,
    with_archive: Annotated[
        bool,
        typer.Option(
            "--class-archive",
            help="Also build the JVM class archive for this machine now, instead of in the background.",
        ),
    ] = False,
) -> dict[str, Any]:
    """Download the jars in advance, for use without a network."""
    directory = to.absolute() if to else jar_cache()
    extra = s3_artifacts(installed_hadoop_version()) if s3 else []
    if body_formats:
        extra += format_artifacts(pyspark.__version__).values()
    if mysql:
        extra.append(DRIVER_ARTIFACT)
    jars = fill_jar_cache(directory, extra)
    result: dict[str, Any] = {"directory": str(directory), "jars": [jar.name for jar in jars]}
    if with_archive:
        with environment({CACHE_VARIABLE: str(directory)}):
            result["class_archive"] = str(_build_archive())
    return result


def _build_archive() -> Path:
    archive = class_archive(read_settings(active_profile()))
    if archive is None:
        raise StoreError(
            f"A class archive cannot be used here. It needs Java, a cache path without a colon, no Spark configuration "
            f"files outside the profile (such as in SPARK_CONF_DIR), and {SWITCH} not set to off.",
            code="CLASS_ARCHIVE_FAILED",
        )
    build(archive, WORKLOAD)
    return archive.file
