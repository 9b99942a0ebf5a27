"""Find out, for all groups with `fair_by` at once, how far they have read beyond their ordinary offsets."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.reading.query.key_positions import is_unfinished, read_key_positions
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.retries import retry_origin_sql
from commitlake.schemas import CONSUMER_OFFSETS, KEY_POSITIONS


def all_key_positions(snapshot: Snapshot) -> dict[tuple[str, ReadQueue], KeyPositions]:
    """Return the results of `read_key_positions` by group and queue."""
    groups = sorted({row.group for row in snapshot.rows(KEY_POSITIONS)})
    return {
        (group, queue): each
        for group in groups
        for queue, each in read_key_positions(snapshot, group).items()
    }


def count_finished(snapshot: Snapshot) -> dict[tuple[str, ReadQueue], int]:
    """Count the finished queue offsets above the ordinary one, by group and queue. A filter may have skipped some."""
    return {key: each.front - each.lowest - each.waiting for key, each in all_key_positions(snapshot).items()}


def finished_rows(snapshot: Snapshot, log: DataFrame) -> DataFrame | None:
    """Select the log rows that a `group` has finished above its shared offset. None if there can be none."""
    shared = {key: each for key, each in all_key_positions(snapshot).items() if not key[1].client_id}
    if not shared:
        return None
    queues = frame_of(
        snapshot.store.spark,
        [
            (group, *queue.queue, queue.origin, each.lowest, index)
            for index, ((group, queue), each) in enumerate(shared.items())
        ],
        "`group` string, topic string, queue_id int, origin string, lowest long, index int",
    )
    return (
        log.join(F.broadcast(queues), ["topic", "queue_id"])
        .alias("log")
        .where(f"queue_offset >= lowest AND (origin = '' OR origin = {retry_origin_sql('`group`')})")
        .where(~is_unfinished(list(shared.values()), F.col("index")))
    )


def offsets_with_fronts(snapshot: Snapshot) -> DataFrame:
    """Return `consumer_offsets`, with each queue's `front`. That is the offset, unless the group has read on."""
    if snapshot.is_empty(KEY_POSITIONS):
        return snapshot.read(CONSUMER_OFFSETS).withColumn("front", F.col("next_offset"))
    key = [*CONSUMER_OFFSETS.key, "generation"]
    fronts = snapshot.read(KEY_POSITIONS).groupBy(*key).agg(F.max("front").alias("front"))
    offsets = snapshot.read(CONSUMER_OFFSETS).fillna({"generation": 0}).join(fronts, key, "left")
    return offsets.withColumn("front", F.greatest("next_offset", "front"))
