"""Read, commit and reset consumer offsets (docs/rocketmq/consume-filter-ha.md 2.2, 3).

A group's offsets share one Delta transaction version, so a commit moves them atomically and concurrent writers conflict.
Each reset increments a per-queue counter, the generation. A consumer that read the queue in an earlier generation cannot
commit, and messages that failed before the reset are delivered again.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from typing import Any, TypedDict

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.offsets.history import ClientChange, with_history
from commitlake.pipelines.messaging.consume.offsets.keys import key_position_writes
from commitlake.pipelines.messaging.consume.offsets.passed import with_passed
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Subscription,
    read_subscriptions,
    stored_subscription,
)
from commitlake.pipelines.messaging.retry.send_back import claim_prefix
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.encodings.offset_changes import Cause, Cursor, OffsetChange
from commitlake.pipelines.storage.encodings.retry_positions import (
    RetryPositions,
    is_position_row,
    retry_positions,
)
from commitlake.pipelines.storage.encodings.waits import Wait, Waits
from commitlake.pipelines.storage.log.claims import claims_taken
from commitlake.pipelines.storage.metadata.groups import read_first_generation
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, IN_FLIGHT, Table


@dataclass(frozen=True)
class Offset:
    """A committed offset.

    Attributes:
        generation: Increased by each reset.
        is_preset: Set by a reset of only some queues before the group's first run. `--from` still applies to the others.
    """

    next_offset: int
    generation: int = 0
    is_preset: bool = False


def has_started(topic: str, offsets: Mapping[Queue, Offset]) -> bool:
    """Return whether a group's offsets show that it has already started consuming a topic.

    If so, any queue without a committed offset must have been added to the topic since then.
    """
    return any(name == topic and not offset.is_preset for (name, _), offset in offsets.items())


@dataclass(frozen=True)
class OffsetAdvance:
    """A request to commit one queue's offset, with the state needed to detect a concurrent reset or takeover.

    Attributes:
        was: The committed offset that the run read, or its start position if there was none.
        is_exclusive: The run has exclusive access, so an offset other than `was` means that another run took the queue over.
        may_decrease: The offset may decrease if it still equals `was`.
        origin: In a queue of `%RETRY%group`, the topic whose position moves. None moves the queue's own offset.
        is_start: The run begins at `next_offset`, and has not read the messages before it.
        keys: How far the run has read beyond `next_offset`. None leaves the stored positions of the keys alone.
    """

    queue: Queue
    next_offset: int
    generation: int = 0
    was: int = -1
    is_exclusive: bool = False
    may_decrease: bool = False
    origin: str | None = None
    is_start: bool = False
    keys: KeyPositions | None = None

    def is_reset(self, found: Offset | None) -> bool:
        """Return whether the queue was reset after the run read it."""
        return found is not None and found.generation != self.generation

    def is_taken(self, found: Offset | None) -> bool:
        """Return whether another run has moved the offset despite this run's exclusive access."""
        is_moved = found is not None and found.next_offset not in (self.was, self.next_offset)
        return self.is_exclusive and is_moved

    def moves(self, found: Offset | None) -> bool:
        """Return whether this request changes `found`, the offset currently committed for the queue."""
        if found is None or self.next_offset > found.next_offset:
            return True
        return self.may_decrease and found.next_offset == self.was and self.next_offset < self.was


def read_offsets(
    snapshot: Snapshot, group: str, client_id: str = "", origin: str | None = None
) -> dict[Queue, Offset]:
    """Read the offsets of a group, or of one of its broadcasting clients.

    Args:
        origin: In the queues of `%RETRY%group`, return the position of this topic instead of the lowest one.
    """
    offsets = _offsets_of(client_id, _read_rows(snapshot, group))
    if origin is not None:
        for queue, positions in read_retry_positions(snapshot, group).items():
            if queue in offsets:
                offsets[queue] = replace(offsets[queue], next_offset=positions.of(origin))
    return offsets


def read_retry_positions(snapshot: Snapshot, group: str) -> dict[Queue, RetryPositions]:
    """Read the position of each topic in those queues of `%RETRY%group` that have an offset."""
    return retry_positions(_read_rows(snapshot, group))


def has_unsubscribed(snapshot: Snapshot, group: str, topic: str) -> bool:
    """Return whether a topic that a run has joined has since been unsubscribed. A slave stores no new subscriptions."""
    return not (
        any(row.topic == topic for row in _read_rows(snapshot, group))
        or any((each.group, each.topic) == (group, topic) for each in read_subscriptions(snapshot))
        or is_slave(snapshot)
    )


def _read_rows(snapshot: Snapshot, group: str) -> Sequence[Row]:
    """Read a group's offset rows, one per queue and client."""
    find = partial(snapshot.rows, CONSUMER_OFFSETS, group=group)
    return snapshot.cached(f"offsets of {group}", (CONSUMER_OFFSETS,), find)


def _offsets_of(client_id: str, rows: Sequence[Row]) -> dict[Queue, Offset]:
    return {
        (row.topic, row.queue_id): Offset(
            row.next_offset, row.generation or 0, row.committed_timestamp is None
        )
        for row in rows
        if row.client_id == client_id
    }


class CommittedOffsets(TypedDict):
    reset: list[Queue]
    taken: list[Queue]
    recorded: dict[Queue, int]


def plan_commit(
    snapshot: Snapshot,
    group: str,
    client_id: str,
    reached: Iterable[OffsetAdvance],
    now_ms: int,
    read_with: Subscription | None = None,
) -> Plan[CommittedOffsets]:
    """Plan to commit a consumer's offsets, except for queues that were reset or taken over by another consumer.

    The result lists those queues as `reset` and `taken`, and has the offsets of the others as `recorded`.

    Args:
        read_with: The consumer's filter, which the group may have replaced since the messages were fetched.
    """
    rows = _read_rows(snapshot, group)
    known = _offsets_of(client_id, rows)
    changed: dict[Queue, Offset] = {}
    moved: dict[Queue, RetryPositions] = {}
    recorded: dict[Queue, int] = {}
    reset, taken, changes = [], [], list[ClientChange]()
    keys: dict[ReadQueue, tuple[int, KeyPositions]] = {}
    for each in reached:
        found = _found(snapshot, group, known, each)
        has_read = each.moves(found) or each.keys is not None
        is_reset = each.is_reset(found) or _is_of_ended_subscription(snapshot, group, known, each)
        is_accepted = has_read and not is_reset and not each.is_taken(found)
        if each.origin is None:
            cursor = _cursor(snapshot, group, each.queue, found)
            change = _change_by(snapshot, each, cursor, read_with) if is_accepted else OffsetChange()
            changes.append((each.queue, client_id, cursor, change))
        if is_reset:
            reset.append(each.queue)
        elif each.is_taken(found):
            taken.append(each.queue)
        elif each.origin is not None:
            positions = moved.get(each.queue) or retry_positions(rows).get(each.queue, RetryPositions())
            after = positions.moved(each.origin, each.next_offset) if each.moves(found) else positions
            if after != positions or found is None:
                moved[each.queue] = after
            recorded[each.queue] = after.of(each.origin)
        else:
            if each.moves(found):
                changed[each.queue] = Offset(each.next_offset, each.generation)
            now = changed.get(each.queue) or found
            assert now is not None, "a queue without an offset gets one"
            recorded[each.queue] = now.next_offset
        if each.keys is not None and each.queue in recorded:
            keys[ReadQueue(*each.queue, client_id, each.origin or "")] = each.generation, each.keys
    by_client = _position_offsets(moved, known)
    by_client.setdefault(client_id, {}).update(changed)
    writes = _offset_writes(snapshot, group, by_client, rows, now_ms, moved)
    writes = with_history(snapshot, group, changes, writes, now_ms)
    writes += key_position_writes(snapshot, group, keys)
    return Plan(writes, {"reset": reset, "taken": taken, "recorded": recorded})


def _is_of_ended_subscription(
    snapshot: Snapshot, group: str, known: Mapping[Queue, Offset], advance: OffsetAdvance
) -> bool:
    """Return whether the group has unsubscribed since the run read a queue, and has yet to start the topic again."""
    topic = advance.queue[0]
    if advance.queue in known or has_started(topic, known):
        return False
    return advance.generation < read_first_generation(snapshot, group, topic)


def _change_by(
    snapshot: Snapshot, advance: OffsetAdvance, cursor: Cursor, read_with: Subscription | None
) -> OffsetChange:
    """Describe a consumer's commit. To begin after expired messages is no late start."""
    used = read_with.filter if read_with is not None and read_with.topic == advance.queue[0] else None
    is_ahead = advance.is_start and advance.next_offset > (cursor.offset or 0)
    if is_ahead and advance.next_offset > read_log_offsets(snapshot).min_queue_offsets.get(advance.queue, 0):
        return OffsetChange(Cause.START, advance.next_offset, used)
    return OffsetChange(filter=used)


def _cursor(snapshot: Snapshot, group: str, queue: Queue, found: Offset | None) -> Cursor:
    if found is None:
        return Cursor(None, read_first_generation(snapshot, group, queue[0]))
    if queue[0] == retry_topic(group) and (positions := read_retry_positions(snapshot, group).get(queue)):
        return Cursor(positions.surveyed_to, found.generation, positions.behind)
    return Cursor(found.next_offset, found.generation)


def cursors_of(snapshot: Snapshot, group: str, topic: str) -> list[tuple[Queue, str, Cursor]]:
    """Return the cursor of each of a group's clients in each queue of a topic, also of those that it has not started."""
    config, cursors = read_topics(snapshot).get(topic), []
    readable = {(topic, queue_id) for queue_id in range(config.read_queue_nums if config else 0)}
    for client_id in clients_of(snapshot, group, topic):
        known = read_offsets(snapshot, group, client_id)
        for queue in sorted(readable | {queue for queue in known if queue[0] == topic}):
            cursors.append((queue, client_id, _cursor(snapshot, group, queue, known.get(queue))))
    return cursors


def plan_record_filter(snapshot: Snapshot, new: Subscription, now_ms: int) -> Plan:
    """Plan to record in the history the filter that a new one is about to replace, if any."""
    stored = stored_subscription(snapshot, new.group, new.topic)
    if stored is None or stored.has_filter_of(new):
        return Plan()
    return Plan(
        with_history(snapshot, new.group, filter_replacements(snapshot, new.group, new.topic), (), now_ms)
    )


def filter_replacements(snapshot: Snapshot, group: str, topic: str) -> list[ClientChange]:
    """List the changes that record a stored filter before it is replaced or deleted."""
    if stored_subscription(snapshot, group, topic) is None:
        return []
    return [(*each, OffsetChange(replaces_filter=True)) for each in cursors_of(snapshot, group, topic)]


def _found(
    snapshot: Snapshot, group: str, known: Mapping[Queue, Offset], advance: OffsetAdvance
) -> Offset | None:
    """Return the committed offset that a request would move."""
    offsets = known if advance.origin is None else read_offsets(snapshot, group, origin=advance.origin)
    return offsets.get(advance.queue)


def plan_copy(
    snapshot: Snapshot, group: str, client_id: str, offsets: Mapping[Queue, int], now_ms: int
) -> Plan:
    """Plan to set a broadcasting client's offsets to those of its file, even if that moves them back.

    The store does not see how the file came by its offsets, so the client keeps no history.
    """
    rows = _read_rows(snapshot, group)
    known = _offsets_of(client_id, rows)
    changed = {
        queue: Offset(offset, known.get(queue, Offset(0)).generation)
        for queue, offset in offsets.items()
        if queue not in known or known[queue].next_offset != offset
    }
    writes = _offset_writes(snapshot, group, {client_id: changed}, rows, now_ms, ())
    unknown = [(queue, client_id, Cursor(None), None) for queue in changed]
    return Plan(with_history(snapshot, group, unknown, writes, now_ms))


def plan_retry_positions(
    snapshot: Snapshot,
    group: str,
    positions: Mapping[Queue, RetryPositions],
    now_ms: int,
    unstarted: Mapping[Queue, RetryPositions] | None = None,
) -> Plan:
    """Plan to replace the positions in some queues of `%RETRY%group`.

    Args:
        unstarted: For the queues that the group starts at a time, the positions before it passed over any retries.
    """
    rows = _read_rows(snapshot, group)
    known, changes = _offsets_of("", rows), list[ClientChange]()
    for queue, after in positions.items():
        cursor, before = (
            _cursor(snapshot, group, queue, known.get(queue)),
            (unstarted or {}).get(queue, after),
        )
        changes.append((queue, "", cursor, OffsetChange()))
        if passed := {topic: offset for topic, offset in before.behind.items() if offset < after.of(topic)}:
            begin = max(map(after.of, passed))
            changes.append((queue, "", Cursor(begin, cursor.generation, passed), OffsetChange(Cause.START)))
    writes = _offset_writes(snapshot, group, _position_offsets(positions, known), rows, now_ms, positions)
    return Plan(with_history(snapshot, group, changes, writes, now_ms))


def _position_offsets(
    positions: Mapping[Queue, RetryPositions], known: Mapping[Queue, Offset]
) -> dict[str, dict[Queue, Offset]]:
    """Convert positions in retry queues to offsets by client id. Each queue keeps its generation."""
    changed: dict[str, dict[Queue, Offset]] = {}
    for queue, each in positions.items():
        for client_id, offset in each.as_offsets().items():
            changed.setdefault(client_id, {})[queue] = Offset(offset, known.get(queue, Offset(0)).generation)
    return changed


def clients_of(snapshot: Snapshot, group: str, topic: str) -> list[str]:
    """Return the client ids under which a group reads a topic. The empty id stands for clustering mode, the default."""
    rows = _read_rows(snapshot, group)
    return sorted({row.client_id for row in rows if row.topic == topic and not is_position_row(row)}) or [""]


def plan_reset(snapshot: Snapshot, group: str, targets: Mapping[Queue, int], now_ms: int) -> Plan:
    """Plan an offset reset for a group and its broadcasting clients. Queues blocked by a failed message are released.

    Each queue's reset counter (generation) is raised above any recorded on the group's retries, even if the offsets table
    was restored to an older version. Reusing a value would skip the messages that failed under it.
    """
    rows = _read_rows(snapshot, group)
    claimed = claimed_generation(snapshot, group) or 0
    changed: dict[str, dict[Queue, Offset]] = {}
    changes: list[ClientChange] = []
    for topic, of_topic in groupby(sorted(targets), key=lambda queue: queue[0]):
        queues, config = list(of_topic), read_topics(snapshot).get(topic)
        queue_count = config.read_queue_nums if config else 0
        others = {(topic, queue_id) for queue_id in range(queue_count)} - set(queues)
        for client_id in clients_of(snapshot, group, topic):
            known = _offsets_of(client_id, rows)
            is_preset = not has_started(topic, known) and not others <= known.keys()
            for queue in queues:
                cursor = _cursor(snapshot, group, queue, known.get(queue))
                changes.append((queue, client_id, cursor, OffsetChange(Cause.RESET, targets[queue])))
                generation = max(cursor.generation, claimed) + 1
                changed.setdefault(client_id, {})[queue] = Offset(targets[queue], generation, is_preset)
    writes = _offset_writes(snapshot, group, changed, rows, now_ms, targets)
    writes = with_passed(
        snapshot, group, targets, with_history(snapshot, group, changes, writes, now_ms), now_ms
    )
    unblocking = _in_flight_writes(snapshot, group, dict.fromkeys(targets, ()))
    return Plan((*writes, *unblocking), {"queues": len(targets)})


def claimed_generation(snapshot: Snapshot, group: str) -> int | None:
    """Return the highest offset-reset counter (generation) recorded on any of a group's retries or dead letters.

    None if the group has none.
    """
    prefix, claim = claim_prefix(group), F.col("claim")
    generation = F.substr(claim, F.lit(len(prefix) + 1)).try_cast("long")
    found = claims_taken(snapshot).where(claim.startswith(prefix)).agg(F.max(generation)).first()
    assert found is not None, "an aggregate has one row"
    last: int | None = found[0]
    return last


def _offset_writes(
    snapshot: Snapshot,
    group: str,
    changed: Mapping[str, Mapping[Queue, Offset]],
    known: Sequence[Row],
    now_ms: int,
    repositioned: Collection[Queue],
) -> tuple[Write, ...]:
    """Build the write that replaces a group's `consumer_offsets` partitions for the topics whose offsets changed.

    Args:
        changed: The new offsets by client id.
        known: All current rows of the group.
        repositioned: The queues whose current positions per topic are dropped.
    """
    new = [
        (group, *queue, client_id, each.next_offset, each.generation, None if each.is_preset else now_ms)
        for client_id, offsets in changed.items()
        for queue, each in offsets.items()
    ]
    if not new:
        return ()
    topics = sorted({row[1] for row in new})
    replaced = [row for row in known if row.topic in topics]
    unchanged = [
        tuple(row)
        for row in replaced
        if (row.topic, row.queue_id)
        not in (repositioned if is_position_row(row) else changed.get(row.client_id, ()))
    ]
    # An import writes all groups without their transaction versions, so an append could duplicate its rows.
    is_first = not replaced and not has_imports(snapshot)
    return (keyed_write(snapshot, CONSUMER_OFFSETS, unchanged + new, group, topics, is_first),)


def read_in_flight(snapshot: Snapshot, group: str) -> dict[Queue, Waits]:
    """Read the messages that block a group's queues."""
    # At most --batch-size rows per queue and concurrent call.
    rows = sorted(((row.topic, row.queue_id), Wait.of(row)) for row in snapshot.rows(IN_FLIGHT, group=group))
    return {queue: tuple(wait for _, wait in waits) for queue, waits in groupby(rows, key=lambda row: row[0])}


def tries_of(blocking: Waits) -> dict[int, int]:
    """Return the failed attempts of the messages that block a queue, by offset."""
    return {wait.queue_offset: wait.attempts for wait in blocking}


def plan_in_flight(
    snapshot: Snapshot,
    group: str,
    changes: Mapping[Queue, Waits],
    reached: Iterable[OffsetAdvance],
    client_id: str = "",
) -> Plan:
    """Plan to update `in_flight`, the table of the messages that block their queues.

    Queues that were reset or taken over by another consumer are left unchanged.
    """
    known = read_offsets(snapshot, group, client_id)
    lost = {
        each.queue
        for each in reached
        if each.is_reset(found := _found(snapshot, group, known, each)) or each.is_taken(found)
    }
    kept = {queue: waits for queue, waits in changes.items() if queue not in lost}
    return Plan(_in_flight_writes(snapshot, group, kept))


def _in_flight_writes(snapshot: Snapshot, group: str, changes: Mapping[Queue, Waits]) -> tuple[Write, ...]:
    known = read_in_flight(snapshot, group)
    changed = {queue: waits for queue, waits in changes.items() if known.get(queue, ()) != waits}
    if not changed:
        return ()
    topics = sorted({topic for topic, _ in changed})
    rows = [
        wait.as_row(group, queue)
        for queue, waits in sorted((known | changed).items())
        if queue[0] in topics
        for wait in waits
    ]
    return (keyed_write(snapshot, IN_FLIGHT, rows, group, topics, is_first=not known),)


def keyed_write(
    snapshot: Snapshot,
    table: Table,
    rows: Sequence[tuple[Any, ...]],
    group: str,
    topics: Sequence[str] | None,
    is_first: bool,
) -> Write:
    """Build a write that replaces a group's rows, or only those of `topics`.

    Args:
        is_first: There are no rows to replace, so a faster append is used.
    """
    if is_first:
        return snapshot.append(table, rows, key=group)
    partitions = {"group": [group]} if topics is None else {"group": [group], "topic": topics}
    return snapshot.replace_partitions(table, rows, partitions, key=group)
