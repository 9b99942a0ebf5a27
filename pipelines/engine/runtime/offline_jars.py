"""Fill a jar cache in advance, for container images and machines without network access."""

from collections.abc import Iterable
from pathlib import Path

import pyspark

from commitlake.pipelines.engine.runtime.delta_jars import delta_jars
from commitlake.pipelines.engine.runtime.log_store_jar import log_store_jar
from commitlake.pipelines.engine.runtime.maven import CACHE_VARIABLE, Artifact, add_to_cache, fetch_jars
from commitlake.pipelines.engine.runtime.session import environment
from commitlake.pipelines.errors import StoreError


def fill_jar_cache(directory: Path, extra: Iterable[Artifact] = ()) -> list[Path]:
    """Put the Delta jars, the log store and any extra artifacts into a directory that can serve as COMMITLAKE_JARS."""
    log_store = log_store_jar()  # First, so that its compile-time dependencies stay out of the directory.
    with environment({CACHE_VARIABLE: str(directory)}):
        jars = [*delta_jars(), *fetch_jars(extra)]
        if log_store is not None:
            jars.append(add_to_cache(log_store.name, log_store.read_bytes()))
    return jars


def installed_hadoop_version() -> str:
    """Return the version of the Hadoop client that the installed PySpark ships, without starting a JVM."""
    jars = Path(pyspark.__file__).parent / "jars"
    for jar in jars.glob("hadoop-client-api-*.jar"):
        return jar.stem.removeprefix("hadoop-client-api-")
    raise StoreError(
        f"Found no Hadoop client in {jars}. Install PySpark with pip.", code="ENGINE_UNSUPPORTED"
    )
