"""Update the consumer offsets of any number of groups in one commit."""

from collections.abc import Collection, Mapping

from commitlake.pipelines.broker_files.broker_config import QueueOfGroup
from commitlake.pipelines.spark_internals.arrow import frame_of
from commitlake.pipelines.store.plan import Plan
from commitlake.pipelines.store.snapshot import ALL_GROUPS, Snapshot
from commitlake.schemas import CONSUMER_OFFSETS

# Maps (group, topic, queue_id, client_id) to (next_offset, generation, committed_timestamp).
OffsetRows = dict[tuple[str, str, int, str], tuple[int, int, int]]
# The table has a file per group and topic, so large updates are spread over several tasks.
GROUPS_PER_TASK = 50


def plan_advance_offsets(snapshot: Snapshot, offsets: Mapping[QueueOfGroup, int], now_ms: int) -> Plan:
    """Plan to move consumer offsets forward to `offsets`, except those that an operator has reset in this store."""
    before = _read(snapshot) if offsets else {}
    after = dict(before)
    for queue, offset in offsets.items():
        next_offset, generation, _ = before.get((*queue, ""), (offset - 1, 0, 0))
        if not generation and next_offset < offset:
            after[*queue, ""] = (offset, 0, now_ms)
    return _plan_update(snapshot, before, after)


def plan_restart_offsets(
    snapshot: Snapshot, recreated: Collection[str], gone: Collection[str], now_ms: int
) -> Plan:
    """Plan to rewind all groups to the start of recreated topics, and to drop their offsets for topics that are gone."""
    before = _read(snapshot)
    after = {
        key: (0, values[1], now_ms) if key[1] in recreated else values
        for key, values in before.items()
        if key[1] not in gone
    }
    return _plan_update(snapshot, before, after)


def _read(snapshot: Snapshot) -> OffsetRows:
    # One row per group and queue, as in the broker's own file.
    return {
        (row.group, row.topic, row.queue_id, row.client_id): (
            row.next_offset,
            row.generation,
            row.committed_timestamp,
        )
        for row in snapshot.rows(CONSUMER_OFFSETS)
    }


def _plan_update(snapshot: Snapshot, before: OffsetRows, after: OffsetRows) -> Plan:
    changed = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
    if not changed:
        return Plan()
    groups, topics = {key[0] for key in changed}, {key[1] for key in changed}
    rows = [(*key, *values) for key, values in sorted(after.items()) if key[0] in groups and key[1] in topics]
    spark = snapshot.store.spark
    frame = frame_of(spark, rows, CONSUMER_OFFSETS.columns)
    tasks = min(len(groups) // GROUPS_PER_TASK, spark.sparkContext.defaultParallelism)
    frame = frame.repartition(tasks, "group") if tasks > 1 else frame.coalesce(1)
    partitions = {"group": sorted(groups), "topic": sorted(topics)}
    return Plan((snapshot.replace_partitions(CONSUMER_OFFSETS, frame, partitions, key=ALL_GROUPS),))
