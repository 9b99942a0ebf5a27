"""Check that the Spark session can use Delta and run commitlake on its Python workers."""

import os
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.class_archive import ClassArchive, archive_mode
from commitlake.pipelines.engine.spark_internals.process import has_mapped
from commitlake.pipelines.monitoring.doctor.check import Check, CheckFunction, bad, ok, warn

ROWS = 100


def session_checks(spark: SparkSession, archive: ClassArchive | None) -> list[tuple[str, CheckFunction]]:
    """Return the named session checks. The class data sharing archive is checked only if `archive` is given."""
    checks: list[tuple[str, CheckFunction]] = [
        ("delta", partial(delta, spark)),
        ("python workers", partial(python_workers, spark)),
    ]
    return checks if archive is None else [("class archive", partial(class_archive, spark, archive)), *checks]


def class_archive(spark: SparkSession, archive: ClassArchive) -> Check:
    """Check that the JVM uses the class data sharing archive, which only affects start-up time."""
    name, build = "class archive", "run `commitlake install_jars --class-archive`"
    if not archive.is_ready:
        if archive.failure_marker.exists():
            return warn(
                name, f"the last build failed, so commands start more slowly; see {archive.log}", build
            )
        existing = next(path for path in (archive.directory, *archive.directory.parents) if path.exists())
        if not os.access(existing, os.W_OK):
            found = f"{existing} is not writable, so commands start more slowly"
            return warn(name, found, "set XDG_CACHE_HOME to a writable directory")
        if archive_mode() == "auto":
            return ok(name, "not built yet; commands build it in the background")
        return warn(name, f"{archive.file} is missing, so commands start more slowly", build)
    is_used = has_mapped(spark, archive.file)
    if is_used is None:
        return ok(name, f"{archive.file} exists; this system does not report whether Java uses it")
    if is_used:
        return ok(name, f"Java uses {archive.file}")
    found = f"Java does not use {archive.file}, so commands start more slowly; it was built for another JVM or its options"
    return warn(name, found, f"delete {archive.directory} and {build}")


def delta(spark: SparkSession) -> Check:
    """Check that a temporary Delta table can be appended to and read with time travel."""
    master = spark.sparkContext.master or ""
    if not master.startswith("local"):
        # Executors cannot reach the driver's temporary directory.
        return warn("delta", f"not tested on {master}", "test it by putting a message into a scratch store")
    with tempfile.TemporaryDirectory(prefix="commitlake-doctor-") as directory:
        path = str(Path(directory) / "table")
        for mode in ("append", "append"):
            spark.range(ROWS).write.format("delta").mode(mode).save(path)
        newest = spark.read.format("delta").load(path).count()
        first = spark.read.format("delta").option("versionAsOf", 0).load(path).count()
    if (first, newest) != (ROWS, 2 * ROWS):
        found = f"wrote {ROWS} rows twice, read {first} and {newest}"
        return bad("delta", found, "remove any other Delta version from the session's class path")
    return ok("delta", "writes, reads and time travel work")


def python_workers(spark: SparkSession) -> Check:
    """Check that Python workers can import commitlake and its dependencies."""
    found = spark.range(ROWS).mapInArrow(_unchanged, "id long").count()
    if found != ROWS:
        return bad("python workers", f"sent {ROWS} rows, got {found}", "check the executor logs")
    return ok("python workers", "workers start and can import commitlake")


def _unchanged(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return batches
