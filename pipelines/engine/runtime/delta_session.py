"""Check that a session which commitlake did not configure can use Delta Lake."""

import re
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.delta_jars import OLDEST_DELTA, delta_artifact
from commitlake.pipelines.engine.runtime.java_version import expect_java
from commitlake.pipelines.engine.spark_internals.sessions import (
    DELTA_CATALOG,
    DELTA_EXTENSION,
    delta_version,
)
from commitlake.pipelines.errors import BadInput, StoreError

EXTENSIONS, CATALOG = "spark.sql.extensions", "spark.sql.catalog.spark_catalog"


def expect_delta(spark: SparkSession) -> None:
    """Check a classic session before its first access to a store, where a missing class would look like damage.

    Raises:
        BadInput: If the session lacks Delta's jars, extension or catalog, or its Delta is too old for its Spark.
        StoreError: If its Java is too old, or if it lacks one of them and its Spark is not supported.
    """
    expect_java(spark)
    extensions, catalog = spark.conf.get(EXTENSIONS, None), spark.conf.get(CATALOG, None)
    if faults := session_faults(spark.version, delta_version(spark), extensions, catalog):
        raise BadInput(
            f"This Spark session cannot use Delta Lake: {'; '.join(faults)}. Start Spark with the profile that "
            "`commitlake install_profile` writes, or with these options: "
            f"`{delta_options(spark.version, _installed_delta())}`.",
            code="DELTA_NOT_CONFIGURED",
        )


def session_faults(
    spark_version: str, delta: str | None, extensions: str | None, catalog: str | None
) -> list[str]:
    """Describe what a session lacks, given the version of its Delta jars and its two settings."""
    faults = []
    oldest = OLDEST_DELTA.get(_release(spark_version))
    if delta is None:
        faults.append("Delta's jars are not on its class path")
    elif oldest is not None and () < _numbers(delta) < _numbers(oldest):
        faults.append(f"it has Delta {delta}, but Spark {spark_version} needs {oldest} or later")
    if DELTA_EXTENSION.rpartition(".")[2] not in (extensions or ""):
        faults.append(f"{EXTENSIONS} lacks Delta's extension")
    # Delta also accepts a catalog that delegates to its own, such as Unity Catalog's.
    if catalog in (None, "", "builtin"):
        faults.append(f"{CATALOG} is not set")
    return faults


def delta_options(spark_version: str, preferred_delta: str | None) -> str:
    """Return spark-submit's options for Delta Lake, in the preferred version if that runs on this Spark.

    Raises:
        StoreError: If this Spark is not supported.
    """
    artifact = delta_artifact(spark_version, OLDEST_DELTA.get(_release(spark_version), "0"))
    if preferred_delta is not None:
        with suppress(StoreError):
            artifact = delta_artifact(spark_version, preferred_delta)
    return (
        f"--packages {artifact.group}:{artifact.name}:{artifact.version} "
        f"--conf {EXTENSIONS}={DELTA_EXTENSION} --conf {CATALOG}={DELTA_CATALOG}"
    )


def _installed_delta() -> str | None:
    try:
        return version("delta-spark")
    except PackageNotFoundError:
        return None


def _release(spark_version: str) -> str:
    return ".".join(spark_version.split(".")[:2])


def _numbers(text: str) -> tuple[int, ...]:
    """Parse a version, ignoring a vendor's suffix as in 4.4.1-amzn-0. Empty if it has another form."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()
