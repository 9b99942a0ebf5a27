"""Replicate a master's metadata and consumer offsets (docs/rocketmq/consume-filter-ha.md 5.3).

Topics, groups, subscriptions, filter classes, body schemas and import watermarks (`floors`) are replaced by the master's,
including deletions. Consumer offsets are overwritten but never deleted, as in RocketMQ, so a group that reads from both
stores is reset to its position on the master. The exceptions are the offsets of an unsubscribed topic, and the positions per
topic in a retry queue. `offset_history` and `key_positions` follow the offsets. `in_flight` and `finished_ahead` are
replaced too, so that holds and orderly attempts survive a failover. Delivery progress is part of the log. For settings, see
master_settings.py.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from pyspark.sql import Row

from commitlake.pipelines.maintenance.recovery.rewind import rewound_key_positions
from commitlake.pipelines.maintenance.retention.consumption import cursor_of, retained_history
from commitlake.pipelines.messaging.consume.offsets.committed import keyed_write
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.encodings.retry_positions import is_position_row
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    BODY_SCHEMAS,
    CONSUMER_OFFSETS,
    EPOCHS,
    FILTER_CLASSES,
    FINISHED_AHEAD,
    FLOORS,
    IN_FLIGHT,
    KEY_POSITIONS,
    OFFSET_HISTORY,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    TOPICS,
    Table,
)

METADATA_TABLES = (TOPICS, SUBSCRIPTION_GROUPS, SUBSCRIPTIONS, FILTER_CLASSES, BODY_SCHEMAS, FLOORS)


def plan_metadata(snapshot: Snapshot, master: Master) -> Plan:
    """Plan replacing each metadata table that differs from the master's.

    The master's snapshot pins these tables after its log, so the topic of every copied message is known.
    """
    writes: list[Write] = []
    for table in METADATA_TABLES:
        writes += write_if_changed(snapshot, table, _by_key(snapshot, table), _by_key(master.snapshot, table))
    return Plan(tuple(writes), follows_master=master.uri)


def _by_key(snapshot: Snapshot, table: Table) -> dict[tuple[Any, ...], Mapping[str, Any]]:
    return {tuple(row[name] for name in table.key): row.asDict() for row in snapshot.rows(table)}


def plan_epochs(snapshot: Snapshot, master: Master) -> Plan:
    """Plan copying the master's epoch history, including epochs whose records are not copied yet."""
    if list(read_epochs(snapshot)) == list(master.epochs):
        return Plan()
    rows = [(epoch.epoch, epoch.start_offset) for epoch in master.epochs]
    return Plan((snapshot.replace(EPOCHS, rows),), follows_master=master.uri)


Key = tuple[str, int, str]  # topic, queue, client
Offsets = Mapping[Key, Row]


def groups_behind(snapshot: Snapshot, master: Master) -> dict[str, Offsets]:
    """Return the master's offsets of each group whose offsets differ on the slave."""
    own = _offsets_by_group(snapshot.read(CONSUMER_OFFSETS).collect())  # one row per group, queue and client
    masters = _offsets_by_group(master.snapshot.read(CONSUMER_OFFSETS).collect())
    return {
        group: offsets for group, offsets in sorted(masters.items()) if _differ(own.get(group, {}), offsets)
    }


def _offsets_by_group(rows: Sequence[Row]) -> dict[str, dict[Key, Row]]:
    groups: dict[str, dict[Key, Row]] = {}
    for row in rows:
        groups.setdefault(row.group, {})[row.topic, row.queue_id, row.client_id] = row
    return groups


def _differ(own: Offsets, masters: Offsets) -> bool:
    return _merged(own, masters) != own


def _merged(own: Offsets, masters: Offsets) -> Offsets:
    """Overlay the master's offsets. A queue's positions per topic are valid only together, so they are not mixed."""
    queues = {key[:2] for key in masters}
    return {
        **{key: row for key, row in own.items() if not (key[:2] in queues and is_position_row(row))},
        **masters,
    }


def plan_offsets(snapshot: Snapshot, master: Master, group: str, masters: Offsets) -> Plan:
    """Plan overwriting a group's offsets with the master's, keeping those that exist only on the slave."""
    own = _offsets_by_group(snapshot.rows(CONSUMER_OFFSETS, group=group)).get(group, {})
    if not _differ(own, masters):
        return Plan()
    rows = [tuple(row[name] for name in CONSUMER_OFFSETS.names) for row in _merged(own, masters).values()]
    return Plan(
        (keyed_write(snapshot, CONSUMER_OFFSETS, rows, group, None, is_first=not own),),
        follows_master=master.uri,
    )


def plan_unsubscribed(snapshot: Snapshot, master: Master) -> Plan:
    """Plan deleting the offsets of the topics that groups have unsubscribed from. It must precede `plan_metadata`."""
    if list(read_epochs(snapshot)) != list(master.epochs):
        return Plan()  # after a failover, the master may never have had the subscription
    gone: dict[str, list[str]] = {}
    for group, topic in sorted(
        _by_key(snapshot, SUBSCRIPTIONS).keys() - _by_key(master.snapshot, SUBSCRIPTIONS).keys()
    ):
        if snapshot.rows(CONSUMER_OFFSETS, group=group, topic=topic):
            gone.setdefault(group, []).append(topic)
    writes = [
        keyed_write(snapshot, CONSUMER_OFFSETS, [], group, topics, False) for group, topics in gone.items()
    ]
    return Plan(tuple(writes), follows_master=master.uri)


def plan_offset_history(snapshot: Snapshot, master: Master) -> Plan:
    """Plan copying the master's `offset_history`.

    The slave keeps its rows for the queues that a group reads only here, and those that have expired only on the master.
    """
    own, masters = snapshot.rows(OFFSET_HISTORY), master.snapshot.rows(OFFSET_HISTORY)
    if not (own or masters):
        return Plan()
    local, key = _local_cursors(snapshot, master), attrgetter(*OFFSET_HISTORY.key)
    copied = sorted((row for row in masters if cursor_of(row) not in local), key=key)
    last = {cursor_of(row): row.sequence for row in copied}
    kept = [row for row in own if cursor_of(row) in local or row.sequence < last.get(cursor_of(row), 0)]
    merged = {key(row): row for row in (*kept, *copied)}
    rows = retained_history(merged.values(), read_unverified_log_offsets(snapshot))
    if rows == sorted(own, key=key):
        return Plan()
    return Plan((snapshot.replace(OFFSET_HISTORY, rows),), follows_master=master.uri)


def _local_cursors(snapshot: Snapshot, master: Master) -> set[tuple[Any, ...]]:
    """Return the keys of the offsets that exist only on the slave."""
    own, masters = ({*map(cursor_of, each.rows(CONSUMER_OFFSETS))} for each in (snapshot, master.snapshot))
    return own - masters


def _replicated_rows(snapshot: Snapshot, master: Master, table: Table) -> set[tuple[Any, ...]]:
    """Return the master's rows of a group's table for the messages that the slave has. Each row starts with its group."""
    ends = read_unverified_log_offsets(snapshot)
    rows = master.snapshot.rows(table)
    if table is not KEY_POSITIONS:
        return {row for row in rows if row.queue_offset < ends.next_of(row.topic, row.queue_id)}
    own = snapshot.rows(table)
    local = _local_cursors(snapshot, master) if own else set()
    copied = [row for row in rows if cursor_of(row) not in local]
    queue_ends = {(row.topic, row.queue_id): ends.next_of(row.topic, row.queue_id) for row in copied}
    kept = (row for row in own if cursor_of(row) in local)
    return {*rewound_key_positions(copied, queue_ends, ends.next_offset), *kept}


def _plan_rows(snapshot: Snapshot, master: Master, table: Table, group: str) -> Plan:
    rows = [tuple(row) for row in _replicated_rows(snapshot, master, table) if row[0] == group]
    write = keyed_write(snapshot, table, rows, group, None, is_first=False)
    return Plan((write,), follows_master=master.uri)


def _row_planners(snapshot: Snapshot, master: Master, table: Table) -> list[Any]:
    changed = _replicated_rows(snapshot, master, table).symmetric_difference(snapshot.rows(table))
    groups = sorted({row[0] for row in changed})
    return [partial(_plan_rows, master=master, table=table, group=group) for group in groups]


def offset_planners(snapshot: Snapshot, master: Master) -> list[Any]:
    """Return a planner for each group and each table of its progress that differs from the master's."""
    return [
        *_row_planners(snapshot, master, IN_FLIGHT),
        *_row_planners(snapshot, master, FINISHED_AHEAD),
        *(
            partial(plan_offsets, master=master, group=group, masters=offsets)
            for group, offsets in groups_behind(snapshot, master).items()
        ),
        # Last, because a queue that loses its rows resumes at its offset.
        *_row_planners(snapshot, master, KEY_POSITIONS),
    ]
