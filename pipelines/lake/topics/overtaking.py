"""Find the keys of an upsert whose changes a broker's outage has reordered.

While a broker is down, producers send its keys to another. The messages that it still holds are archived later, and so
follow newer ones in the log. Only a refresh during or just after an outage searches for them.
"""

from dataclasses import replace
from functools import reduce
from operator import or_

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.targets.columns import VERSION
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.doubts import DoubtMarks
from commitlake.pipelines.lake.topics.rows import stored_messages, target_rows, topic_messages
from commitlake.pipelines.lake.topics.upsert import key_columns
from commitlake.pipelines.storage.rocketmq.upstream import first_stored_ms, is_archived
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name

_STORED_MS = "_commitlake_stored_ms"


def may_be_overtaken(marks: DoubtMarks, outages: int, replays: bool) -> bool:
    """Return whether a refresh may read messages that were held back by an outage. `outages` is odd during one."""
    return outages > 0 and (replays or outages % 2 == 1 or outages != marks.outages)


def after_outages(marks: DoubtMarks, outages: int, start: int) -> DoubtMarks:
    """Return the marks after a refresh from `start`.

    `ordered_to` stays one refresh behind, because an outage is recorded after the first messages that overtake others.
    """
    if may_be_overtaken(marks, outages, replays=False):
        return replace(marks, outages=outages)
    return replace(marks, ordered_to=start)


def first_overtaken(
    snapshot: Snapshot,
    spark: SparkSession,
    definition: Definition,
    schema: StructType,
    earlier: int,
    new: range,
) -> int | None:
    """Return the first of the `new` messages that is its key's last, although a broker stored another one later.

    Args:
        earlier: The offset from which messages may have overtaken the new ones.
    """
    times = _upstream_times(snapshot, spark, definition.topic, min(earlier, new.start), new.stop)
    oldest_ms = times.where(F.col(VERSION) >= new.start).agg(F.min(_STORED_MS)).collect()[0][0]
    if oldest_ms is None:
        return None
    since = times.where(F.col(_STORED_MS) > oldest_ms).agg(F.min(VERSION)).collect()[0][0]
    if since is None:
        return None
    messages = topic_messages(snapshot, spark, definition.topic, since, new.stop)
    rows = target_rows(snapshot, messages, definition, schema)[0]
    keys = [F.col(quoted_name(name)) for name in key_columns(rows, definition)]
    by_key = (
        rows.where(~reduce(or_, (key.isNull() for key in keys)))
        .select(F.struct(*keys).alias("key"), VERSION)
        .join(times, VERSION)
        .groupBy("key")
        .agg(
            F.max(VERSION).alias("last"),
            (F.max_by(_STORED_MS, VERSION) < F.max(_STORED_MS)).alias("is_outdated"),
        )
    )
    outdated = by_key.where(F.col("is_outdated") & (F.col("last") >= new.start))
    first: int | None = outdated.agg(F.min("last")).collect()[0][0]
    return first


def _upstream_times(snapshot: Snapshot, spark: SparkSession, topic: str, start: int, end: int) -> DataFrame:
    archived = stored_messages(snapshot, topic, start, end).where(is_archived())
    return moved(
        archived.select(F.col("physical_offset").alias(VERSION), first_stored_ms().alias(_STORED_MS)), spark
    )
