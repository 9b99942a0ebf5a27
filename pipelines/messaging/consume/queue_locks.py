"""Leases that give one run of a group exclusive access to a queue (docs/rocketmq/consume-filter-ha.md 2.4).

A run locks its queues in one commit and unlocks them in another. It renews the locks by creating an empty file named after
the new expiry time. A commit would need a Spark task, and the listener may occupy every task slot until the lock expires.

A lock is honoured for a minute after it expires, to allow for clock skew. It is released immediately if its holder was a
local-mode JVM on this machine that has exited.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import TypedDict

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.process import is_gone
from commitlake.pipelines.messaging.consume.offsets import Queue, keyed_write
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import QUEUE_LOCKS

# RocketMQ's defaults for rebalance.lockMaxLiveTime and lockInterval.
LOCK_MS = 60_000
RENEWED_AFTER_SECONDS = 20.0
# The tolerated clock skew between machines.
MAX_CLOCK_SKEW_MS = 60_000

# Renewals are stored as RENEWALS/HOLDER/EXPIRES_MS under the store.
RENEWALS = "_queue_locks"


@dataclass(frozen=True)
class QueueLock:
    """A consumer job's lease on one queue, as stored in the table `queue_locks`.

    Attributes:
        holder: The run id.
        process: Identifies the holder's JVM in local mode; None on a cluster.
        expires_ms: The expiry time before any renewal.
    """

    holder: str
    process: str | None
    expires_ms: int

    def has_ended(self, now_ms: int) -> bool:
        """Return whether the lock has expired, or was written by a clock that is too far ahead."""
        return not -MAX_CLOCK_SKEW_MS <= self.expires_ms - now_ms <= LOCK_MS + MAX_CLOCK_SKEW_MS


Locks = Mapping[Queue, QueueLock]


def read_locks(snapshot: Snapshot, group: str) -> Locks:
    """Read a group's locks, including expired ones."""

    def find() -> Locks:
        rows = snapshot.rows(QUEUE_LOCKS, group=group)  # one row per locked queue
        return {(row.topic, row.queue_id): QueueLock(row.holder, row.process, row.expires_ms) for row in rows}

    return snapshot.cached(f"locks of {group}", (QUEUE_LOCKS,), find)


class LockedQueues(TypedDict):
    held: list[Queue]
    left: dict[Queue, QueueLock]


def plan_lock(
    snapshot: Snapshot,
    group: str,
    queues: Collection[Queue],
    mine: QueueLock,
    is_held: Callable[[QueueLock], bool],
) -> Plan[LockedQueues]:
    """Plan to lock those queues that no other consumer job holds. `is_held` tells whether a lock is still valid.

    The result has `held`, the queues locked, and `left`, the other queues with their locks.
    """
    known = read_locks(snapshot, group)
    others = {queue: lock for queue, lock in known.items() if lock.holder != mine.holder and is_held(lock)}
    held = [queue for queue in queues if queue not in others]
    left = {queue: others[queue] for queue in queues if queue in others}
    result: LockedQueues = {"held": held, "left": left}
    if not held:
        return Plan((), result)
    return _plan(snapshot, group, known, {**others, **dict.fromkeys(held, mine)}, result)


def plan_unlock(snapshot: Snapshot, group: str, holder: str) -> Plan:
    """Plan to release a run's locks."""
    known = read_locks(snapshot, group)
    return _plan(
        snapshot, group, known, {queue: lock for queue, lock in known.items() if lock.holder != holder}, {}
    )


def _plan(snapshot: Snapshot, group: str, known: Locks, after: Locks, result: Mapping[str, object]) -> Plan:
    if after == known:
        return Plan((), result)
    rows = [
        (group, topic, queue_id, lock.holder, lock.process, lock.expires_ms)
        for (topic, queue_id), lock in sorted(after.items())
    ]
    return Plan((keyed_write(snapshot, QUEUE_LOCKS, rows, group, None, is_first=not known),), result)


def is_held(store: StoreTables, lock: QueueLock, now_ms: int) -> bool:
    """Return whether a lock is still valid, taking renewals into account."""
    if lock.process is not None and is_gone(lock.process):
        return False
    if not lock.has_ended(now_ms):
        return True
    renewed = renewed_until(store, lock.holder)
    return renewed is not None and not replace(lock, expires_ms=renewed).has_ended(now_ms)


def renew(store: StoreTables, holder: str, until_ms: int) -> None:
    """Extend all locks of a run by writing a marker file. The previous marker stays, so a concurrent listing finds one."""
    path = f"{store.path_of(RENEWALS)}/{holder}"
    target, files = hadoop_path(store.spark, f"{path}/{until_ms}")
    before = sorted(int(name) for name in _names(store, path) if name.isdigit() and int(name) != until_ms)
    files.create(target, True).close()
    for name in before[:-1]:
        store.remove(f"{path}/{name}")


def renewed_until(store: StoreTables, holder: str) -> int | None:
    """Return the time, in epoch ms, to which a run has extended its queue locks, or None if it never renewed them."""
    ends = [int(name) for name in _names(store, f"{store.path_of(RENEWALS)}/{holder}") if name.isdigit()]
    return max(ends, default=None)


def forget_renewals(store: StoreTables, holder: str) -> None:
    """Delete the marker files with which the consumer run `holder` extended its queue locks."""
    store.remove(f"{store.path_of(RENEWALS)}/{holder}")


def _names(store: StoreTables, path: str) -> list[str]:
    directory, files = hadoop_path(store.spark, path)
    if not files.exists(directory):
        return []
    return [str(each.getPath().getName()) for each in files.listStatus(directory)]
