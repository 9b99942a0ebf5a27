"""Valid time ranges and overflow-safe time arithmetic.

An imported record may contain any 64-bit value as a timestamp, and one such row must not fail a job.
"""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.limits import FARTHEST_MS as FARTHEST_MS
from commitlake.pipelines.storage.rocketmq.limits import FIRST_MS as FIRST_MS
from commitlake.pipelines.storage.rocketmq.limits import LAST_MS as LAST_MS

# The range that Python's datetime can represent in every time zone.
_FIRST_SHOWN_MS, _LAST_SHOWN_MS = -62_135_510_400_000, 253_402_214_399_999


def clamp_time(time: Column) -> Column:
    """Clamp a time or delay to ±FARTHEST_MS so that sums cannot overflow."""
    return (
        F.when(time > FARTHEST_MS, FARTHEST_MS).when(time < -FARTHEST_MS, -FARTHEST_MS).otherwise(time)
    ).cast("long")


def timestamp_sql(epoch_ms: str) -> str:
    """Return SQL that converts epoch milliseconds to a TIMESTAMP, or to null outside the years 1 to 9999."""
    return (
        f"IF({epoch_ms} BETWEEN {_FIRST_SHOWN_MS} AND {_LAST_SHOWN_MS}, timestamp_millis({epoch_ms}), NULL)"
    )
