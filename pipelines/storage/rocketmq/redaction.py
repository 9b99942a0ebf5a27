"""Recognize redacted log rows: those whose content was overwritten by `erase` or by a topic's early expiry.

Such a row keeps its offsets and size, and the upper half of its `sys_flag`, which RocketMQ does not use, holds a mark. Each
mark is therefore a range of values, which Delta and Parquet statistics can prune. A mark also survives an export and import.
"""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application

ROCKETMQ_BITS = 0xFFFF
# Adjacent, so that one range covers both. Files with only expired rows stay below the range of the rarer erased ones.
EXPIRED_MARK, ERASED_MARK = 0x4551_0000, 0x4552_0000

# Replaces text that quoted an erased message, such as a listener's error.
ERASED_TEXT = "(erased)"
# Starts the property with a checksum of the whole record, ten digits long (docs/rocketmq/store.md 1.7).
RECORD_CRC = "__CRC32#\x01"

# Deterministic under any session settings, as views require. A damaged row without a sys_flag stays visible.
HAS_CONTENT_SQL = (
    f"(sys_flag < {EXPIRED_MARK} OR sys_flag > {ERASED_MARK | ROCKETMQ_BITS} OR sys_flag IS NULL)"
)


@per_application
def has_content() -> Column:
    """Match the log rows that readers may see, which are all but the redacted ones. Never null."""
    return F.expr(HAS_CONTENT_SQL)


def is_redacted() -> Column:
    """Match the log rows that are erased or have expired before their segment."""
    return F.col("sys_flag").between(EXPIRED_MARK, ERASED_MARK | ROCKETMQ_BITS)


def is_erased() -> Column:
    """Match the log rows that `erase` has redacted."""
    return F.col("sys_flag").between(ERASED_MARK, ERASED_MARK | ROCKETMQ_BITS)


def is_expired_early() -> Column:
    """Match the log rows that their topic's retention has redacted."""
    return F.col("sys_flag").between(EXPIRED_MARK, EXPIRED_MARK | ROCKETMQ_BITS)
