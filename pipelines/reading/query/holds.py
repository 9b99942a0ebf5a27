"""Find out which consumer groups are paused by an operator, or held by a listener that has raised `RetryLater`.

A hold is a row of `in_flight` that stays until the group has passed its message.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.storage.encodings.retry_positions import slowest_offsets
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.limits import MAX_HOLD_MS
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.store.leases import MAX_CLOCK_SKEW_MS
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, IN_FLIGHT

ACTIVE, HELD, PAUSED = "active", "held", "paused"


def hold_end_ms(due_times_ms: Iterable[int], now_ms: int) -> int | None:
    """Return until when some holds stop their group, or None if they have ended.

    A time beyond the longest hold was written by a wrong clock, and is ignored.

    >>> hold_end_ms([500, 3_000, 2_000], 1_000), hold_end_ms([1_000, 10**12], 1_000)
    (3000, None)
    """
    return max(
        (due for due in due_times_ms if 0 < due - now_ms <= MAX_HOLD_MS + MAX_CLOCK_SKEW_MS), default=None
    )


def _read_holds(snapshot: Snapshot, **partition: str) -> list[Row]:
    """Read the holds, except those on deleted topics. A group reads its retry topics even without a configuration."""
    holds = [row for row in snapshot.rows(IN_FLIGHT, **partition) if Wait.of(row).holds_group]
    topics = read_topics(snapshot) if holds else {}
    return [row for row in holds if row.topic in topics or row.topic.startswith(RETRY_PREFIX)]


def read_hold_end_ms(snapshot: Snapshot, group: str, now_ms: int) -> int | None:
    """Return until when a group is held, or None."""
    return hold_end_ms((row.due_ms for row in _read_holds(snapshot, group=group)), now_ms)


def is_paused(snapshot: Snapshot, group: str) -> bool:
    """Return whether an operator has disabled a group's consumption."""
    config = read_groups(snapshot).get(group)
    return config is not None and not config.consume_enable


def is_paused_or_held(snapshot: Snapshot, group: str, now_ms: int) -> bool:
    return is_paused(snapshot, group) or read_hold_end_ms(snapshot, group, now_ms) is not None


@dataclass(frozen=True)
class GroupState:
    """Whether a group may call its listener. A pause outranks a hold.

    Attributes:
        name: ACTIVE, HELD or PAUSED.
    """

    name: str = ACTIVE
    held_until_ms: int | None = None


def stopped_groups(snapshot: Snapshot, now_ms: int) -> dict[str, GroupState]:
    """Return the groups that are paused or held."""
    holding, states = {row.group for row in _read_holds(snapshot)}, {}
    for group, config in sorted(read_groups(snapshot).items()):
        until_ms = read_hold_end_ms(snapshot, group, now_ms) if group in holding else None
        if until_ms is not None or not config.consume_enable:
            states[group] = GroupState(HELD if config.consume_enable else PAUSED, until_ms)
    return states


def held_queues(snapshot: Snapshot, group: str, now_ms: int) -> set[tuple[str, int]]:
    """Return the queues whose messages hold a group now."""
    holds = _read_holds(snapshot, group=group)
    return {(row.topic, row.queue_id) for row in holds if hold_end_ms([row.due_ms], now_ms) is not None}


def held_offsets(snapshot: Snapshot) -> dict[tuple[str, str, int], int]:
    """Return the first message that has held its group and is not passed yet, by group, topic and queue id.

    Paused and deleted groups are left out, because they are not expected to advance.
    """
    holds = _read_holds(snapshot)
    if not holds:
        return {}
    enabled = {group for group, config in read_groups(snapshot).items() if config.consume_enable}
    slowest = slowest_offsets(snapshot.rows(CONSUMER_OFFSETS))
    return {
        key: row.queue_offset
        for row in sorted(holds, key=lambda row: -row.queue_offset)
        if row.group in enabled
        and row.queue_offset >= slowest.get(key := (row.group, row.topic, row.queue_id), 0)
    }
