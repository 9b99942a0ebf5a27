"""Properties and due times of scheduled and uncommitted transactional messages, which are called "parked".

A parked message waits in a system topic and keeps its target topic and queue in properties. Its due time is fixed at
append time in `due_ms`. Section numbers refer to docs/rocketmq/delay-retry-transaction.md.
"""

from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value, stored_property, without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.times import FARTHEST_MS, clamp_time
from commitlake.pipelines.storage.store.progress import (
    dispatched,
    followed_rows,
    last_derived_append,
    undispatched,
)
from commitlake.pipelines.storage.store.row_filter import RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, PARKED

# Properties with the remaining delay levels and the time of day from which they were computed.
LEVEL_LIST, TIME_OF_DAY = "TIMING-LIST", "TIMING"
# Properties of an earlier delay or timer, which a new delay level replaces (1.2).
LEVEL_REPLACES = (
    "DELAY",
    "REAL_TOPIC",
    "REAL_QID",
    "TIMER_DELAY_SEC",
    "TIMER_DELAY_MS",
    "TIMER_DELIVER_MS",
    LEVEL_LIST,
)

# The broker's delay for a level that is not in messageDelayLevel (1.3).
UNKNOWN_LEVEL_MS = 1_000

HAS_DUE_TIME = between("due_ms")


def level_delay_ms(level: Column, levels_ms: Sequence[int]) -> Column:
    """Look up the milliseconds of a RocketMQ delay level. Levels above the highest configured one use its delay."""
    if not levels_ms:
        return F.lit(UNKNOWN_LEVEL_MS).cast("long")
    delays = F.array(*[F.lit(delay).cast("long") for delay in levels_ms])
    index = F.try_subtract(F.least(level, F.lit(len(levels_ms))), F.lit(1))
    return F.coalesce(F.get(delays, index), F.lit(UNKNOWN_LEVEL_MS))


def clamped_level(level: Column, levels_ms: Sequence[int]) -> Column:
    """Cap a delay level at the highest configured one, as a RocketMQ broker does before storing the message."""
    return F.least(level, F.lit(len(levels_ms)))


def level_pairs(level: Column, rest: Column | None, topic: Column) -> Column:
    """Serialize the properties that a delayed message is stored with: its delay level and its target topic.

    For a message that waits through several delay levels in turn, `rest` lists those that follow `level`.
    """
    pairs = [property_pair("DELAY", level.cast("string"))]
    if rest is not None:
        pairs.append(property_pair(LEVEL_LIST, F.coalesce(rest, F.lit(""))))
    return F.concat(*pairs, property_pair("REAL_TOPIC", topic))


def delayed_properties(
    properties: Column, level: Column, rest: Column, topic: Column, queue_id: Column
) -> Column:
    """Add a delay level and the target topic and queue to a message's properties, replacing any earlier schedule."""
    return F.concat(
        without(properties, *LEVEL_REPLACES),
        level_pairs(level, rest, topic),
        property_pair("REAL_QID", queue_id.cast("string")),
    )


def timer_out_ms(deliver_at_ms: Column, precision_ms: int) -> Column:
    """Compute RocketMQ's TIMER_OUT_MS: the largest multiple of `precision_ms` strictly below the delivery time."""
    last = clamp_time(deliver_at_ms) - 1
    return last - F.pmod(last, F.lit(precision_ms))


def withdrawal_ms(out_ms: Column) -> Column:
    """Return by how much a record that must never be delivered is moved out of its timer slot.

    Slots are multiples of 100 ms, so no live message shares the new one. The record keeps its size.
    """
    return F.when(out_ms < 0, -1).otherwise(1)


def is_withdrawn(due_ms: Column) -> Column:
    """Test whether a timer's record has been moved by `withdrawal_ms`."""
    return F.pmod(due_ms, F.lit(2)) == 1


def half_due_ms(born_timestamp: Column, immunity_seconds: Column, time_out_ms: int) -> Column:
    """Return when an unresolved transaction may first be checked with its producer.

    The wait is the message's CHECK_IMMUNITY_TIME_IN_SECONDS if set, otherwise transactionTimeOut.
    """
    limit = F.coalesce(immunity_ms(immunity_seconds), F.lit(min(time_out_ms, FARTHEST_MS)).cast("long"))
    return clamp_time(born_timestamp) + limit


def immunity_ms(immunity_seconds: Column) -> Column:
    """Convert CHECK_IMMUNITY_TIME_IN_SECONDS to milliseconds. Returns null if it is missing, -1 or not an integer."""
    seconds = immunity_seconds.try_cast("long")
    return clamp_time(F.when(seconds != -1, seconds)) * 1000


def immunity_seconds(properties: Column) -> Column:
    return property_value(properties, "CHECK_IMMUNITY_TIME_IN_SECONDS")


def is_parking_topic(topic: Column) -> Column:
    """Match the system topics in which scheduled and uncommitted transactional messages wait."""
    return topic.isin(SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC)


def target_queue(properties: Column) -> tuple[Column, Column]:
    """Return the target topic and queue id of a scheduled or transactional message. Each is null if not recorded."""
    return property_value(properties, "REAL_TOPIC"), property_value(properties, "REAL_QID").try_cast("int")


@per_application
def is_parked() -> Column:
    """Match the log rows that `parked` lists. An erased one is never due."""
    return F.col("due_ms").isNotNull() & has_content()


def parked_messages(log: DataFrame) -> DataFrame:
    """Extract the scheduled and transactional messages from log rows, as rows of the due-time index `parked`."""
    return log.where(is_parked()).select(*_parked_columns())


@per_application
def _parked_columns() -> list[Column]:
    topic = F.col("topic")
    derived = {
        "kind": F.when(topic == SCHEDULE_TOPIC, "schedule")
        .when(topic == TIMER_TOPIC, "timer")
        .when(topic == HALF_TOPIC, "half"),
        "origin_offset": F.coalesce("origin_offset", "physical_offset"),
        "real_topic": stored_property("REAL_TOPIC"),
        "unique_key": stored_property("UNIQ_KEY"),
        "cancels": stored_property("TIMER_DEL_UNIQKEY"),
    }
    return [derived.get(name, F.col(name)).alias(name) for name in PARKED.names]


def parked_rows(snapshot: Snapshot, condition: Column, due: RowFilter = HAS_DUE_TIME) -> DataFrame:
    """Return the scheduled and transactional messages that match `condition`, including those not yet indexed.

    `due` is a range of `due_ms` that contains all of them, by which files are skipped.
    """
    derived, later = (
        followed_rows(snapshot, PARKED, due).where(condition),
        undispatched(snapshot, PARKED) & due,
    )
    if not snapshot.may_have(COMMITLOG, later):
        return derived
    return derived.unionByName(parked_messages(snapshot.read(COMMITLOG, later)).where(condition))


def few_parked_rows(snapshot: Snapshot, due: RowFilter, after_append: int = -1) -> pa.Table | None:
    """Read the `parked_rows` of later appends in the range `due` on the driver. None if they are too many."""
    if (derived := snapshot.read_few(PARKED, due & dispatched(snapshot, PARKED, after_append))) is None:
        return None
    if (later := snapshot.read_few(COMMITLOG, due & _unindexed(snapshot, after_append))) is None:
        return None
    if not later.num_rows:
        return derived
    return pa.concat_tables([derived, RowFunction.of(parked_messages).evaluate(snapshot.store.spark, later)])


def may_be_parked(snapshot: Snapshot, due: RowFilter, after_append: int = -1) -> bool:
    """Return False if metadata shows that no later append has a message in the range `due` of `due_ms`."""
    return snapshot.may_have(PARKED, due & between("append_seq", after_append + 1)) or snapshot.may_have(
        COMMITLOG, due & _unindexed(snapshot, after_append)
    )


def _unindexed(snapshot: Snapshot, after_append: int) -> RowFilter:
    return between("append_seq", max(last_derived_append(snapshot, PARKED), after_append) + 1)
