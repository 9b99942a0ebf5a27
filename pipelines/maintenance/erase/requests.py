"""Find the requests to cancel that quote an erased message's topic and unique key, but are not in its timer slot.

A request that shares its slot with a timer of that name belongs to the timer, and `lineage.py` erases the two together.
The others cancel no stored message, so erasing them revives none. They lead to no further rows.
"""

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.lineage import described
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.messaging.unique.keys import real_topic, stored_name
from commitlake.pipelines.storage.log.park import is_withdrawn
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.metadata.unique_windows import Windows
from commitlake.pipelines.storage.rocketmq.cancel_bounds import BOUND_PATTERN
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import stored_property

# A timer can be appended after its due time, by a running put or from an inbox. Its cancellation must still be there.
LATE_TIMER_MS = 86_400_000


def quoting_requests(log: DataFrame, erased: RowSet, is_pending: Column) -> RowSet:
    """Identify the requests in `log` that quote the name of an `erased` row, and share no slot with a timer of that name.

    Args:
        erased: Rows of `described`.
        is_pending: A condition on a request's log row, which is returned as the column `is_pending`.
    """
    cancels = stored_property("TIMER_DEL_UNIQKEY")
    timers = log.where(F.col("topic") == TIMER_TOPIC).select(
        *IDENTITY,
        "due_ms",
        F.coalesce(cancels, stored_name()).alias("cancel_name"),
        cancels.isNotNull().alias("is_request"),
        F.coalesce(is_pending, F.lit(False)).alias("is_pending"),
    )
    named = timers.join(erased.joinable(erased.rows.select("cancel_name")), "cancel_name", "left_semi")
    slot = Window.partitionBy("cancel_name", "due_ms")
    alone = named.withColumn("has_no_timer", F.bool_and("is_request").over(slot)).where("has_no_timer")
    return RowSet.of(erased.without(alone).select(*IDENTITY, "is_pending"))


def with_spent_requests(rows: DataFrame, log: DataFrame, requests: RowSet) -> DataFrame:
    """Add the `quoting_requests` that are not pending to `rows`, which are `described`."""
    spent = RowSet.of(requests.rows.where("NOT is_pending"))
    return rows.unionByName(described(spent.among(log, IDENTITY)).dropDuplicates(list(IDENTITY)))


def can_cancel_later_message(windows: Windows, now_ms: int) -> Column:
    """Match the requests that hold a key of a unique topic, or name a due time for which a timer may still arrive."""
    due_ms = F.col("due_ms")
    is_hold = is_withdrawn(due_ms) & (stored_property("TIMER_DEL_UNIQKEY") == stored_name())
    by_topic = (F.when(real_topic() == topic, each_ms) for topic, each_ms in windows.items())
    window_ms = F.coalesce(*by_topic, F.lit(None).cast("long"))
    # As in `cancels_by_key`. Other records have carried out such a request before its own row is stored.
    is_by_key = is_withdrawn(due_ms) & (
        stored_property("TIMER_DELIVER_MS").isNull() | stored_property("TIMER_DELAY_MS").isNotNull()
    )
    is_unbounded = ~F.coalesce(stored_property("UNIQ_KEY").rlike(BOUND_PATTERN), F.lit(False))
    return F.when(is_hold, due_ms > now_ms - window_ms).otherwise(
        ~is_by_key & is_unbounded & (due_ms > now_ms - LATE_TIMER_MS)
    )
