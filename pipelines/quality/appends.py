"""The log as its writers leave it: its last append is the one that was planned, and rows only come."""

from pyspark.sql import functions as F

from commitlake.pipelines.admin.cut import APPEND_ONLY as PROPERTY
from commitlake.pipelines.admin.cut import is_append_only
from commitlake.pipelines.quality.invariant import Invariant, InvariantCheck, check
from commitlake.pipelines.spark_internals.arrow import frame_of
from commitlake.pipelines.store.planned import damage_of, lost_in_words
from commitlake.pipelines.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

PLANNED = Invariant("planned", "the last append holds what was planned", "critical")
APPEND_ONLY = Invariant("append_only", "rows are added to the log and never taken out", "warning")


def last_append(snapshot: Snapshot) -> InvariantCheck:
    """The log's last append, and what Delta lets be done to the log."""
    damage = damage_of(snapshot)
    complaints = (
        lost_in_words(snapshot) if damage is None else str(damage),
        None if is_append_only(snapshot) else f"commitlog has {PROPERTY} off",
    )
    rows = frame_of(
        snapshot.store.spark,
        [(snapshot.number(COMMITLOG), *complaints)],
        "append_seq long, planned string, append_only string",
    )
    columns = {PLANNED: F.col("planned"), APPEND_ONLY: F.col("append_only")}
    return check("log", rows, F.col("append_seq"), columns)
