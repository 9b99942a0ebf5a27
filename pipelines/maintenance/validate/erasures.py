"""Check that no file holds the data of a completed erasure."""

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.erase.proof import remaining_files
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck, check
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables

SUITE = "erasures"
ERASED = Invariant("erased", "no file holds the data of a completed erasure", "critical")


def completed_erasures(snapshot: Snapshot) -> InvariantCheck:
    """Search the current and the unused files of every table that an erasure cleans, whatever the validation's scope."""
    spark = snapshot.store.spark
    found = [
        (f"{each}; --repair erases it again",)
        for each in remaining_files(StoreTables(spark, snapshot.store.uri))
    ]
    rows = frame_of(spark, found or [(None,)], "violation string")
    return check(SUITE, rows, F.lit(0), {ERASED: F.col("violation")})
