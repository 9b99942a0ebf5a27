"""Look up a few messages in the view `message_states`, without scanning their topic."""

from collections.abc import Sequence

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.reading.query.lookup import rows_with_keys
from commitlake.pipelines.storage.rocketmq.imported import is_imported
from commitlake.pipelines.storage.rocketmq.names import OP_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.states import MESSAGE_STATES
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS

# The most records that a lookup considers. The newest are kept.
MAX_RECORDS = 1_000


def states_of_keys(snapshot: Snapshot, topic: str, unique_keys: Sequence[str]) -> list[Row]:
    """Return the view's rows for a topic's messages with these unique keys, newest first and then by group."""
    snapshot.version(CONSUMER_OFFSETS)  # newer offsets than the log would show a failed message as consumed
    keys = frame_of(snapshot.store.spark, [(key,) for key in unique_keys], "key string")
    records = (
        rows_with_keys(snapshot, keys, None)
        .where(F.col("unique_key") == F.col("key"))
        .select(F.coalesce("origin_offset", "physical_offset").alias("origin"), "due_ms")
        .orderBy(F.desc("origin"))
        .limit(MAX_RECORDS)
        .collect()
    )
    if not records:
        return []
    origins, slots = {row.origin for row in records}, {row.due_ms for row in records} - {None}
    is_related = (
        F.col("physical_offset").isin(*origins)
        | F.col("origin_offset").isin(*origins)
        | ((F.col("topic") == TIMER_TOPIC) & F.col("due_ms").isin(*slots))  # cancellations
        | ((F.col("topic") == OP_TOPIC) & is_imported())
    )
    views = ViewReader(snapshot, {COMMITLOG.name: snapshot.read(COMMITLOG).where(is_related)})
    is_wanted = (F.col("topic") == topic) & F.col("unique_key").isin(*unique_keys)
    return (
        views.frame(MESSAGE_STATES.name)
        .where(is_wanted)
        .orderBy(F.desc("physical_offset"), "group")
        .collect()
    )
