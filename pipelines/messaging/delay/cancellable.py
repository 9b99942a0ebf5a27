"""Find the timed messages that cancellations refer to.

A cancellation names its message as `TOPIC+UNIQUE_KEY`, and takes effect only in that message's timer slot
(docs/rocketmq/delay-retry-transaction.md 2.4).
"""

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.delay.deliver import DELIVER
from commitlake.pipelines.messaging.delay.settled import (
    Extent,
    delivery_columns,
    few_with_settled_flag,
    with_settled_flag,
)
from commitlake.pipelines.storage.log.park import HAS_DUE_TIME, is_withdrawn, parked_rows
from commitlake.pipelines.storage.rocketmq.cancel_bounds import NO_BOUND, bound_sql
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.row_filter import between, equal_to
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUTS

TARGET_COLUMNS = ["name", "due_ms", "source_offset"]
_SEARCH = ("search for cancellations",)


def message_name(topic: str, unique_key: str) -> Column:
    """Build the name by which a cancellation refers to a message, from the columns with these names."""
    return F.concat(F.col(topic), F.lit("+"), F.col(unique_key))


def pending_named(snapshot: Snapshot, names: DataFrame) -> pa.Table:
    """Collect the undelivered, uncancelled timers whose name is in the column `name`. Returns TARGET_COLUMNS."""
    found = _named(snapshot, names).toArrow()
    if not found.num_rows:
        return found.select(TARGET_COLUMNS)
    return _pending(few_with_settled_flag(snapshot, found, is_whole=False)).toArrow()


def join_pending(snapshot: Snapshot, names: DataFrame, scratch: Scratch) -> DataFrame:
    """Like `pending_named`, for any number of names. The rows stay on the executors."""
    found = scratch.kept(_named(snapshot, names.select("name")))
    extent = Extent.of_many(found)
    return (
        _pending(with_settled_flag(snapshot, found, extent))
        if extent.spans
        else found.select(*TARGET_COLUMNS)
    )


def _named(snapshot: Snapshot, names: DataFrame) -> DataFrame:
    # `parked` can still list expired messages, whose delivery is no longer in the log.
    is_retained = F.col("physical_offset") >= read_log_offsets(snapshot).min_offset
    is_message = (F.col("kind") == "timer") & F.col("cancels").isNull()
    scheduled = parked_rows(snapshot, is_retained & is_message).select(
        *delivery_columns(), message_name("real_topic", "unique_key").alias("name")
    )
    return scheduled.join(names, "name", "left_semi")


def _pending(flagged: DataFrame) -> DataFrame:
    return flagged.where(~F.col("is_settled")).select(*TARGET_COLUMNS)


def delivered_since(store: StoreTables, earlier: Snapshot) -> DataFrame:
    """Return the `source_offset` of each scheduled message that has been delivered since a snapshot."""
    appended = store.snapshot().read_after(COMMITLOG, earlier.transaction_version(COMMITLOG))
    return appended.where(F.col("purpose") == DELIVER).select("source_offset")


def has_unbounded_cancellations(snapshot: Snapshot, end_offset: int, clean_to: int) -> bool:
    """Return False if the log has no cancellation before an offset that can hit a later message.

    The process remembers how far it has searched, so a job that keeps putting timed messages needs no further query.

    Args:
        clean_to: The caller knows that the log has none from `end_offset` up to here.
    """
    cache, history = snapshot.store.cache, (snapshot.table_id(COMMITLOG), snapshot.identity(CUTS))
    searched_to, is_found = cache.get(_SEARCH, history) or (0, False)
    new = between("physical_offset", searched_to, end_offset - 1)
    if not is_found and snapshot.may_have(COMMITLOG, new & equal_to(topic=TIMER_TOPIC) & HAS_DUE_TIME):
        is_found = not parked_rows(snapshot, _is_unbounded() & new.condition()).isEmpty()
    cache.put(_SEARCH, history, (max(searched_to, clean_to), is_found))
    return bool(is_found)


def count_cancelled_on_arrival(snapshot: Snapshot, first_offset: int, end_offset: int) -> int:
    """Count the timed messages in an offset range for whose name and slot an earlier cancellation has no bound."""
    offset, is_timer = F.col("physical_offset"), F.col("kind") == "timer"
    earlier = parked_rows(snapshot, _is_unbounded() & (offset < first_offset))
    arrived = parked_rows(
        snapshot, is_timer & F.col("cancels").isNull() & offset.between(first_offset, end_offset - 1)
    )
    named = arrived.select("due_ms", message_name("real_topic", "unique_key").alias("cancels"))
    # A broadcast would bring the earlier cancellations to the driver.
    return named.join(earlier.hint("merge"), ["due_ms", "cancels"], "left_semi").count()


def _is_unbounded() -> Column:
    """Match the cancellations that can hit a later message: those that name a time, or come from a broker."""
    is_cancellation = (F.col("kind") == "timer") & F.col("cancels").isNotNull()
    return is_cancellation & (F.expr(bound_sql("unique_key")) == NO_BOUND) & ~is_withdrawn(F.col("due_ms"))
