"""Compute how many queue offsets a record occupies, both for broker files and for log rows.

A record normally occupies one offset. An inner batch (sys_flag bit 0x80) occupies one per message, as given by its
INNER_NUM property (docs/rocketmq/store.md 1.13, 1.14). RocketMQ reads that as a Java short, with a minimum of 1.

Imported records may be corrupt. If INNER_NUM is missing, not numeric or too large, the record occupies one offset. A record
without a topic, or with an offset that no queue file can address, belongs to no queue.
"""

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, INNER_BATCH, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.settings import CONSUME_QUEUE_UNIT_BYTES, LONG_MAX
from commitlake.schemas.queue_bounds import LOG_TOPIC

MOST_IN_A_BATCH = 2**15 - 1
HAVE_A_SLOT = (PLAIN, COMMITTED)
# The highest valid queue offset. Queue files are named by byte position, at 20 bytes per entry, and a whole batch must
# still fit.
LAST_OFFSET = LONG_MAX // CONSUME_QUEUE_UNIT_BYTES - MOST_IN_A_BATCH

# Matches the last occurrence, which wins if the property is repeated (1.8).
_INNER_NUM = "(?s)^(?:.*\x02)?INNER_NUM\x01(?<value>[^\x02]+)"
_WHOLE_NUMBER = r"\A[+-]?[0-9]{1,18}\z"


@per_application
def has_queue_slot() -> Column:
    """Return whether a log row belongs to a queue: its offset is valid, and it is not uncommitted or rolled back."""
    is_in_queue = F.col("sys_flag").bitwiseAND(TRANSACTION_BITS).isin(*HAVE_A_SLOT)
    # queue_bounds reserves the empty topic for the log itself.
    return is_in_queue & F.col("queue_offset").between(0, LAST_OFFSET) & (F.col("topic") != LOG_TOPIC)


@per_application
def slots_taken() -> Column:
    """Return the number of queue offsets that a log row occupies, from its `sys_flag` and `properties`."""
    value = F.regexp_extract("properties", _INNER_NUM, 1)
    number = F.when(value.rlike(_WHOLE_NUMBER), value).try_cast("long")
    held = F.when(number.between(1, MOST_IN_A_BATCH), number.cast("int")).otherwise(1)
    return F.when(F.col("sys_flag").bitwiseAND(INNER_BATCH) != 0, held).otherwise(1)


@per_application
def next_in_queue() -> Column:
    """Return the queue offset that follows a log row, or null if the row's own offset is invalid."""
    offset = F.col("queue_offset")
    return F.when(offset.between(0, LAST_OFFSET), offset + slots_taken())


def records_with_queue_slot(
    sys_flag: npt.NDArray[np.int64], queue_offset: npt.NDArray[np.int64], topic_bytes: npt.NDArray[np.int64]
) -> npt.NDArray[np.bool_]:
    """Return a mask of the records in a broker's file that belong to a queue. `topic_bytes` holds the topic lengths."""
    is_in_queue = np.isin(sys_flag & TRANSACTION_BITS, HAVE_A_SLOT)
    return is_in_queue & (queue_offset >= 0) & (queue_offset <= LAST_OFFSET) & (topic_bytes > 0)


def slots_of_batches(properties: pa.Array) -> npt.NDArray[np.int64]:
    """Return the number of messages in each batch record of a broker's file, given the records' raw properties."""
    number = whole_numbers(pc.struct_field(pc.extract_regex(properties, _INNER_NUM), "value"), 1)
    return np.where((number >= 1) & (number <= MOST_IN_A_BATCH), number, 1)


def whole_numbers(text: pa.Array, otherwise: int) -> npt.NDArray[np.int64]:
    """Parse integers of up to 18 digits, substituting `otherwise` for null or invalid text.

    >>> whole_numbers(pa.array(["12", "+3", "-4", "x", "", None, "1" * 30]), 0).tolist()
    [12, 3, -4, 0, 0, 0, 0]
    """
    is_number = pc.fill_null(pc.match_substring_regex(text, _WHOLE_NUMBER), False)
    plain = pc.if_else(is_number, text, pa.scalar(str(otherwise)).cast(text.type))
    unsigned = pc.replace_substring_regex(plain, r"^\+", "")
    found: npt.NDArray[np.int64] = pc.cast(pc.cast(unsigned, pa.string()), pa.int64()).to_numpy(
        zero_copy_only=False
    )
    return found
