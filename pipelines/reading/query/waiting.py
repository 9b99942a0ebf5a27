"""Find the messages that wait for a topic: delayed and timed ones, and those of open transactions.

They are stored in system topics until they are delivered or committed, and name their own topic in a property.
"""

from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.park import is_parking_topic
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.messages import MESSAGES
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.waiting import HALF_MESSAGES, SCHEDULED_MESSAGES

_VIEWS = {SCHEDULE_TOPIC: SCHEDULED_MESSAGES, TIMER_TOPIC: SCHEDULED_MESSAGES, HALF_TOPIC: HALF_MESSAGES}


def parking_topics(snapshot: Snapshot) -> list[str]:
    """Return the system topics in which a message of this log has ever waited. It needs no query."""
    used = {topic for topic, _ in read_unverified_log_offsets(snapshot).next_queue_offsets}
    return sorted(used.union(deleted_topics(snapshot)) & _VIEWS.keys())


def is_parked_for(topic: str) -> Column:
    """Match the rows of `messages` that wait for a topic, or did so until they were delivered or cancelled."""
    return is_parking_topic(F.col("topic")) & F.col("properties")["REAL_TOPIC"].eqNullSafe(topic)


def is_addressed_to(topic: str) -> Column:
    """Match a topic's rows of `messages`, and those that are parked for it."""
    return (F.col("topic") == topic) | is_parked_for(topic)


def still_waiting(snapshot: Snapshot, parked: DataFrame) -> DataFrame:
    """Keep the rows of `messages` that have not been delivered, cancelled, committed or rolled back."""
    reader = ViewReader(snapshot, {MESSAGES.name: parked})
    views = dict.fromkeys(_VIEWS[topic].name for topic in parking_topics(snapshot))
    return reduce(
        DataFrame.union, (reader.frame(view).select(*parked.columns) for view in views), parked.limit(0)
    )


def of_topic(snapshot: Snapshot, found: DataFrame, topic: str) -> DataFrame:
    """Narrow the result of a lookup to a topic's messages and those that still wait for it, each of them once."""
    own = found.where(F.col("topic") == topic)
    if topic in _VIEWS or not parking_topics(snapshot):
        return own
    # The views scan the log, so they are planned only if there is a candidate.
    parked = found.where(is_parked_for(topic))
    return own if parked.isEmpty() else own.union(still_waiting(snapshot, parked))
