"""Check that the Spark session can use Delta and run commitlake on its Python workers."""

import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import pyarrow as pa
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.process import has_mapped
from commitlake.pipelines.monitoring.doctor.check import Check, CheckFunction, bad, ok, warn
from commitlake.pipelines.monitoring.doctor.machine import SET_UP

ROWS = 100


def session_checks(spark: SparkSession, archive: Path | None) -> list[tuple[str, CheckFunction]]:
    """Return the named session checks. The class data sharing archive is checked only if `archive` is given."""
    checks: list[tuple[str, CheckFunction]] = [
        ("delta", partial(delta, spark)),
        ("python workers", partial(python_workers, spark)),
    ]
    return checks if archive is None else [("class archive", partial(class_archive, spark, archive)), *checks]


def class_archive(spark: SparkSession, archive: Path) -> Check:
    """Check that the JVM uses the class data sharing archive, which only affects start-up time."""
    name = "class archive"
    if not archive.exists():
        return warn(name, f"{archive} is missing, so commands start more slowly", SET_UP)
    is_used = has_mapped(spark, archive)
    if is_used is None:
        return ok(name, f"{archive} exists; this system does not report whether Java uses it")
    if is_used:
        return ok(name, f"Java uses {archive}")
    found = f"Java does not use {archive}, so commands start more slowly; it was built for another JVM or other jars"
    return warn(name, found, f"{SET_UP} with this Java, and submit jobs with .venv/bin/spark-submit")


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


def _unchanged(batches: Iterable[pa.RecordBatch]) -> Iterable[pa.RecordBatch]:
    return batches
