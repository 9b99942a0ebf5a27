"""Rewind consumer groups to the ends of queues that have become shorter, because new messages reuse the offsets."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from pyspark.sql import Row

from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue, in_order
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import Queue, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import (
    CONSUMER_OFFSETS,
    FAILURES,
    FINISHED_AHEAD,
    IN_FLIGHT,
    KEY_POSITIONS,
    OFFSET_HISTORY,
    SKIPS,
    Table,
)

_BY_GROUP = (IN_FLIGHT, FINISHED_AHEAD, KEY_POSITIONS, CONSUMER_OFFSETS)
REWOUND_TABLES = (*_BY_GROUP, OFFSET_HISTORY, FAILURES, SKIPS)


def rewind_groups(store: StoreTables, unknown_are_empty: bool = False) -> None:
    """Move every group's offsets that are beyond their queue's end back to it, and forget the lost messages. Idempotent.

    Args:
        unknown_are_empty: A queue without a recorded end may have lost all of its messages.
    """
    for group in _groups(store.snapshot()):
        commit(store, partial(_plan_offsets, group=group, unknown_are_empty=unknown_are_empty))
    commit(store, partial(_plan_history, unknown_are_empty=unknown_are_empty))
    for table in (FAILURES, SKIPS):
        commit(store, partial(_plan_forget, table=table))


def _plan_history(snapshot: Snapshot, unknown_are_empty: bool) -> Plan:
    """Plan limiting the ranges in `offset_history` to their queues' ends."""
    before = [row.asDict() for row in snapshot.rows(OFFSET_HISTORY)]
    ends, after = read_unverified_log_offsets(snapshot).next_queue_offsets, []
    for row in before:
        end = ends.get((row["topic"], row["queue_id"]), 0 if unknown_are_empty else LONG_MAX)
        limited = {name: min(row[name], end) for name in ("read_from", "read_to", "next_offset")}
        behind = row["behind"] and {topic: min(offset, end) for topic, offset in row["behind"].items()}
        after.append({**row, **limited, "behind": behind})
    return Plan() if after == before else Plan((snapshot.replace(OFFSET_HISTORY, after),))


def _plan_forget(snapshot: Snapshot, table: Table) -> Plan:
    """Plan deleting the rows whose `source_offset` is beyond the log's end."""
    snapshot.version(table)  # pinned before the log, so that it is never ahead of it
    is_lost = between("source_offset", read_unverified_log_offsets(snapshot).next_offset)
    return Plan((snapshot.replace(table, [], is_lost),)) if snapshot.may_have(table, is_lost) else Plan()


def _groups(snapshot: Snapshot) -> Sequence[str]:
    """Return all consumer groups, including those with no offsets yet, whose first commit may be in progress."""
    return sorted(
        {*read_groups(snapshot), *(row.group for table in _BY_GROUP for row in snapshot.rows(table))}
    )


def _plan_offsets(snapshot: Snapshot, group: str, unknown_are_empty: bool) -> Plan:
    """Plan rewinding a group's offsets and fronts to the queue ends, and dropping its waits and finished calls beyond them.

    New messages will reuse the truncated offsets. The tables are written even if unchanged, so that a consumer's commit
    planned before the truncation conflicts.
    """
    log_offsets = read_unverified_log_offsets(snapshot)
    ends = log_offsets.next_queue_offsets
    if unknown_are_empty:
        known = (row for table in _BY_GROUP for row in snapshot.rows(table, group=group))
        ends = {**{(row.topic, row.queue_id): 0 for row in known}, **ends}
    offsets = []
    for row in snapshot.rows(CONSUMER_OFFSETS, group=group):
        values = row.asDict()
        values["next_offset"] = min(row.next_offset, ends.get((row.topic, row.queue_id), row.next_offset))
        offsets.append(tuple(values[name] for name in CONSUMER_OFFSETS.names))
    waiting, finished = (
        [
            tuple(row)
            for row in snapshot.rows(table, group=group)
            if row.queue_offset < ends.get((row.topic, row.queue_id), LONG_MAX)
        ]
        for table in (IN_FLIGHT, FINISHED_AHEAD)
    )
    keys = rewound_key_positions(snapshot.rows(KEY_POSITIONS, group=group), ends, log_offsets.next_offset)
    return Plan(
        tuple(
            snapshot.replace_partitions(table, rows, {"group": [group]}, key=group)
            if snapshot.rows(table, group=group)
            else snapshot.append(table, rows, key=group)
            for table, rows in zip(_BY_GROUP, (waiting, finished, keys, offsets), strict=True)
        )
    )


def rewound_key_positions(
    rows: Iterable[Row], ends: Mapping[Queue, int], log_end: int
) -> list[tuple[Any, ...]]:
    """Limit rows of `key_positions` to the queues' `ends`, and forget the examples from byte `log_end` on."""
    queues: dict[tuple[str, ReadQueue, int], list[Row]] = {}
    for row in rows:
        queues.setdefault((row.group, ReadQueue.of(row), row.generation), []).append(row)
    rewound: list[tuple[Any, ...]] = []
    for (group, queue, generation), own in queues.items():
        end = ends.get(queue.queue, LONG_MAX)
        if own[0].front <= end and all((row.example_offset or -1) < log_end for row in own):
            rewound += map(tuple, own)
            continue
        positions, keys = KeyPositions.of_rows(own).within(0, end), {}
        # A held key outlasts its ranges. It keeps one empty range, which new messages can extend.
        for each in positions.keys:
            start = min(each.next_offset, end)
            example = (
                None if each.example_offset is None or each.example_offset >= log_end else each.example_offset
            )
            keys[each.key_hash, start] = each._replace(
                next_offset=start, end_offset=min(each.end_offset, end), example_offset=example
            )
        rewound += replace(positions, keys=in_order(keys.values())).as_rows(group, queue, generation)
    return rewound
