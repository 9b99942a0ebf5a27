"""Update the consumer offsets of any number of groups in one commit.

`consumer_offsets` is normally partitioned by group and topic, so that groups commit independently. A mirror updates every
active group in every round, which would write a file for each. Its table is therefore a single file until `promote`.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from commitlake.pipelines.storage.metadata.groups import QueueOfGroup, groups_or_defaults
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import is_mirror
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, FINISHED_AHEAD, IN_FLIGHT, KEY_POSITIONS, OFFSET_HISTORY

# Maps (group, topic, queue_id, client_id) to (next_offset, generation, committed_timestamp).
OffsetRows = dict[tuple[str, str, int, str], tuple[int, int, int]]


def plan_advance_offsets(snapshot: Snapshot, offsets: Mapping[QueueOfGroup, int], now_ms: int) -> Plan:
    """Plan to move consumer offsets forward to `offsets`, except those that an operator has reset in this store."""
    before = _read(snapshot) if offsets else {}
    after = dict(before)
    # Only an offset that is missing or has a later generation can follow an unsubscription.
    names = {queue[0] for queue in offsets if (row := before.get((*queue, ""))) is None or row[1]}
    groups = groups_or_defaults(snapshot, names) if names else {}
    for queue, offset in offsets.items():
        first = groups[queue[0]].first_generation(queue[1]) if queue[0] in groups else 0
        next_offset, generation, _ = before.get((*queue, ""), (offset - 1, first, 0))
        if (not generation or generation == first) and next_offset < offset:
            after[*queue, ""] = (offset, generation or 0, now_ms)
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
    # The generations stay, so these rows would mark the new messages as finished, failed or passed over.
    is_restarted = one_of("topic", {*recreated, *gone})
    deletions = (
        snapshot.replace(table, [], is_restarted, key=ALL_GROUPS if table is not OFFSET_HISTORY else "")
        for table in (FINISHED_AHEAD, KEY_POSITIONS, IN_FLIGHT, OFFSET_HISTORY)
        if snapshot.may_have(table, is_restarted)
    )
    return Plan((*deletions, *_plan_update(snapshot, before, after).writes))


def plan_partition_offsets(snapshot: Snapshot) -> Plan:
    """Plan to partition `consumer_offsets` by group and topic, unless it already is.

    While a store mirrors a live broker, it keeps that table in a single file.
    """
    if not snapshot.groups_share_file(CONSUMER_OFFSETS):
        return Plan()
    return Plan((_replace_all(snapshot, _read(snapshot), single_file=False),))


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
    if is_mirror(snapshot) or snapshot.groups_share_file(CONSUMER_OFFSETS):
        return Plan((_replace_all(snapshot, after, single_file=is_mirror(snapshot)),))
    groups, topics = {key[0] for key in changed}, {key[1] for key in changed}
    affected = {key: values for key, values in after.items() if key[0] in groups and key[1] in topics}
    partitions = {"group": sorted(groups), "topic": sorted(topics)}
    return Plan((snapshot.replace_partitions(CONSUMER_OFFSETS, _rows(affected), partitions, key=ALL_GROUPS),))


def _replace_all(snapshot: Snapshot, offsets: OffsetRows, *, single_file: bool) -> Write:
    """Return a write that replaces all consumer offsets, and changes the table's partitioning if necessary."""
    write = snapshot.replace(CONSUMER_OFFSETS, _rows(offsets), key=ALL_GROUPS)
    if single_file == snapshot.groups_share_file(CONSUMER_OFFSETS):
        return write
    return replace(write, repartition_by=() if single_file else CONSUMER_OFFSETS.partition_by)


def _rows(offsets: OffsetRows) -> list[tuple[object, ...]]:
    return [(*key, *values) for key, values in sorted(offsets.items())]
