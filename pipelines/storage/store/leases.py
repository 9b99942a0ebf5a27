"""Leases in the table `queue_locks`, by which a run has exclusive access to a queue or to a batch of half messages.

A run takes a lease in one commit and releases it in another. It renews its leases by creating an empty file named after
the new expiry time. A commit would need a Spark task, and user code may occupy every task slot until the lease expires.

A lease is honoured for a minute after it expires, to allow for clock skew. It is released immediately if its holder was a
local-mode driver on this machine whose Python and JVM have both exited.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, is_not_found, write_bytes
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.engine.spark_internals.process import is_gone
from commitlake.pipelines.storage.encodings.lease_names import GroupInstance, LeasedQueue, instances_in
from commitlake.pipelines.storage.rocketmq.names import TRANSACTION_GROUP
from commitlake.pipelines.storage.store.old_files import delete_in_bulk
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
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
    """A run's lease, as stored in the table `queue_locks`.

    Attributes:
        holder: The run id.
        process: Identifies the holder's Python and JVM in local mode; None on a cluster.
        expires_ms: The expiry time before any renewal.
    """

    holder: str
    process: str | None
    expires_ms: int

    def has_ended(self, now_ms: int) -> bool:
        """Return whether the lock has expired, or was written by a clock that is too far ahead."""
        return not -MAX_CLOCK_SKEW_MS <= self.expires_ms - now_ms <= LOCK_MS + MAX_CLOCK_SKEW_MS


# By the names of `encodings/lease_names.py`.
Locks = Mapping[tuple[str, int], QueueLock]


def read_locks(snapshot: Snapshot, group: str) -> Locks:
    """Read a group's locks, including expired ones."""

    def find() -> Locks:
        rows = snapshot.rows(QUEUE_LOCKS, group=group)  # one row per locked queue
        return {(row.topic, row.queue_id): QueueLock(row.holder, row.process, row.expires_ms) for row in rows}

    return snapshot.cached(f"locks of {group}", (QUEUE_LOCKS,), find)


def plan_locks(snapshot: Snapshot, group: str, after: Locks, result: Mapping[str, object]) -> Plan:
    """Plan to replace all of a group's locks with `after`."""
    known = read_locks(snapshot, group)
    if after == known:
        return Plan((), result)
    rows = [
        (group, topic, queue_id, lock.holder, lock.process, lock.expires_ms)
        for (topic, queue_id), lock in sorted(after.items())
    ]
    if not known:  # an append is faster
        return Plan((snapshot.append(QUEUE_LOCKS, rows, key=group),), result)
    return Plan((snapshot.replace_partitions(QUEUE_LOCKS, rows, {"group": [group]}, key=group),), result)


def is_held(store: OpenStore, lock: QueueLock, now_ms: int) -> bool:
    """Return whether a lock is still valid, taking renewals into account."""
    if lock.process is not None and is_gone(lock.process):
        return False
    if not lock.has_ended(now_ms):
        return True
    renewed = renewed_until(store, lock.holder)
    return renewed is not None and not replace(lock, expires_ms=renewed).has_ended(now_ms)


def holder_names(locks: Locks) -> dict[str, str]:
    """Name each holder of some leases by its client, or by its run id if it has no entry."""
    clients = {instance.run: instance.client for instance in instances_in(locks)}
    return {lock.holder: lock.holder for lock in locks.values()} | clients


def running_groups(snapshot: Snapshot, now_ms: int) -> list[str]:
    """List the consumer groups that have a valid lease."""
    if not snapshot.store.has_table(QUEUE_LOCKS):
        return []
    groups = {row.group for row in snapshot.rows(QUEUE_LOCKS)} - {TRANSACTION_GROUP}
    return [group for group in sorted(groups) if queue_holders(snapshot, group, now_ms)]


def queue_holders(snapshot: Snapshot, group: str, now_ms: int) -> dict[tuple[str, str, int], str]:
    """Name the holders of a group's valid leases, by broadcasting client (or empty text), topic and queue id.

    A retry queue is leased per original topic, so it can have several holders. Commas separate them.
    """
    if not snapshot.store.has_table(QUEUE_LOCKS):
        return {}
    locks = read_locks(snapshot, group)
    valid = {lock for lock in {*locks.values()} if is_held(snapshot.store, lock, now_ms)}
    names, holders = holder_names(locks), defaultdict(set)
    for name, lock in locks.items():
        if lock in valid and GroupInstance.of(name) is None:
            queue = LeasedQueue.of(name)
            holders[queue.client_id, queue.topic, queue.queue_id].add(names[lock.holder])
    return {queue: ", ".join(sorted(each)) for queue, each in holders.items()}


def renew(store: StoreTables, holder: str, until_ms: int) -> None:
    """Extend all locks of a run by writing a marker file. The previous marker stays, so a concurrent listing finds one."""
    path = f"{store.path_of(RENEWALS)}/{holder}"
    before = sorted(int(name) for name in _names(store, path) if name.isdigit() and int(name) != until_ms)
    write_bytes(store.spark, f"{path}/{until_ms}", b"")
    delete_in_bulk(store.spark, path, [str(each) for each in before[:-1]])


def renewed_until(store: OpenStore, holder: str) -> int | None:
    """Return the time, in epoch ms, to which a run has extended its locks, or None if it never renewed them."""
    ends = [int(name) for name in _names(store, f"{store.path_of(RENEWALS)}/{holder}") if name.isdigit()]
    return max(ends, default=None)


def holders_named(store: OpenStore, prefix: str) -> list[str]:
    """List the runs that have renewed a lease, and whose names start with a prefix."""
    return [name for name in _names(store, store.path_of(RENEWALS)) if name.startswith(prefix)]


def forget_renewals(store: StoreTables, holder: str) -> None:
    """Delete the marker files with which the run `holder` extended its locks."""
    store.remove(f"{store.path_of(RENEWALS)}/{holder}")


def _names(store: OpenStore, path: str) -> list[str]:
    directory, files = hadoop_path(store.spark, path)
    try:
        return [str(each.getPath().getName()) for each in files.listStatus(directory)]
    except Py4JJavaError as failure:
        if is_not_found(failure):
            return []
        raise
