"""Keep checks, rollbacks and other puts away from a batch while its put runs the local transactions.

A RocketMQ producer sends each half message just before its local transaction. A put appends the whole batch first, so a
message can time out while it waits for its turn. The put therefore leases the batch:

1. It takes the lease before it appends, and other jobs read the leases after they have pinned the log. A job that sees
   the messages therefore sees the lease.
2. A put that is repeated, or whose lease has lapsed, fences the log after taking the lease. A rollback that was planned
   without the lease then conflicts.
3. Executors start no local transaction after the lease's expiry time, and other jobs honour it for a minute longer.

A lease in `queue_locks` follows the system clock even with `--now`, because it shows whether a process is alive.
"""

import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import reduce
from operator import or_

import numpy as np
import pyarrow as pa
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.engine.spark_internals.process import process_of
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.storage.encodings.lease_names import batch_lock_name, leased_batch
from commitlake.pipelines.storage.log.append_ids import is_put_by, near_batches
from commitlake.pipelines.storage.provisioning.create import make_table
from commitlake.pipelines.storage.rocketmq.names import TRANSACTION_GROUP
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lease_renewal import LeaseRenewal
from commitlake.pipelines.storage.store.leases import (
    LOCK_MS,
    MAX_CLOCK_SKEW_MS,
    QueueLock,
    forget_renewals,
    is_held,
    plan_locks,
    read_locks,
)
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import COMMITLOG, QUEUE_LOCKS

log = logging.getLogger("commitlake")

# An ended lease stays this long, so that a check that is still asking its checker notices that a put has run meanwhile.
ENDED_LOCK_KEPT_MS = 24 * 3_600_000

# By batch id.
BatchLeases = Mapping[str, QueueLock]


def ended_leases(snapshot: Snapshot) -> BatchLeases:
    """Return the leases of the puts that have ended, to pass to `locked_ranges` later."""
    leases = _read_leases(snapshot).items()
    return {batch: lock for batch, lock in leases if not is_held(snapshot.store, lock, system_time_ms())}


@dataclass(frozen=True)
class LockedRanges:
    """The ranges of the log in which running puts first stored their half messages.

    Attributes:
        edges: They lie between the doubled offsets, so an offset is in a range if an odd number of edges precedes it.
    """

    edges: np.ndarray

    def contain(self, origin_offsets: pa.ChunkedArray) -> pa.Array:
        return pa.array(np.searchsorted(self.edges, 2 * origin_offsets.to_numpy()) % 2 == 1)

    def cover(self, origin_offset: Column) -> Column:
        """Like `contain`, in Spark. A search that misses returns -1 minus the number of preceding edges."""
        return search(self.edges, 2 * origin_offset) % 2 == 0 if self else F.lit(False)

    def __bool__(self) -> bool:
        return len(self.edges) > 0


def locked_ranges(snapshot: Snapshot, run_id: str, ended_before: BatchLeases | None = None) -> LockedRanges:
    """Find the half messages that belong to a put that is still running.

    Args:
        run_id: The caller's run, whose own leases do not count.
        ended_before: An earlier result of `ended_leases`. The puts that have run at any time since then also count.
    """
    snapshot.version(COMMITLOG)  # pin the log before the leases
    batches = [
        batch
        for batch, lock in _read_leases(snapshot).items()
        if lock.holder != run_id
        and (
            (ended_before is not None and ended_before.get(batch) != lock)
            or is_held(snapshot.store, lock, system_time_ms())
        )
    ]
    if not batches:
        return LockedRanges(np.empty(0, np.int64))
    rows = snapshot.read(COMMITLOG, near_batches(*batches)).where(reduce(or_, map(is_put_by, batches)))
    # Collects one row per append, whose messages are contiguous.
    appends = rows.groupBy("append_id").agg(F.min("physical_offset"), F.max("physical_offset")).collect()
    edges = sorted(edge for _, first, last in appends for edge in (2 * first - 1, 2 * last + 1))
    return LockedRanges(np.array(edges, np.int64))


def _read_leases(snapshot: Snapshot) -> dict[str, QueueLock]:
    if not snapshot.store.has_table(QUEUE_LOCKS):
        return {}
    return {leased_batch(name): lock for name, lock in read_locks(snapshot, TRANSACTION_GROUP).items()}


def _plan_leases(snapshot: Snapshot, leases: BatchLeases, **result: bool) -> Plan:
    locks = {batch_lock_name(batch): lock for batch, lock in leases.items()}
    return plan_locks(snapshot, TRANSACTION_GROUP, locks, result)


def _plan_fence(snapshot: Snapshot) -> Plan:
    return Plan((snapshot.append(COMMITLOG, [], planned=PlannedContents(0)),))


class BatchLocks:
    """The leases of one put, and the thread that renews them. Leaving the context releases them.

    Attributes:
        clock: Reads the time that the leases follow, also on an executor.
    """

    def __init__(self, context: JobContext) -> None:
        self.clock = system_time_ms
        self._context = context
        self.renewal = LeaseRenewal(context, "the lock of a batch", self.clock, renews_lapsed=True)
        self._abandoned: set[str] = set()
        self._fenced: set[str] = set()
        # The batches whose messages were once without this put's lease, so that a check of them may have begun.
        self._taken_over: set[str] = set()

    def __enter__(self) -> BatchLocks:
        self.renewal.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.renewal.stop()
        self.release(self.batch_ids - self._abandoned)

    @property
    def batch_ids(self) -> set[str]:
        """The batches that this put has leased and not released."""
        return self.renewal.names

    def reserve(self, batch_id: str) -> bool:
        """Lease a batch, unless another put holds it. Return whether this put now does."""
        store, run_id = self._context.store, self._context.run_id
        make_table(store, QUEUE_LOCKS)
        now_ms = self.clock()
        mine = QueueLock(run_id, process_of(self._context.spark), now_ms + LOCK_MS)

        def plan(snapshot: Snapshot) -> Plan:
            leases = _read_leases(snapshot)
            other = leases.get(batch_id)
            if other is not None and other.holder != run_id and is_held(store, other, self.clock()):
                return Plan((), {"is_taken": False})
            kept = {
                batch: lock
                for batch, lock in leases.items()
                if now_ms - lock.expires_ms < ENDED_LOCK_KEPT_MS or is_held(store, lock, now_ms)
            }
            return _plan_leases(
                snapshot, {**kept, batch_id: mine}, is_taken=True, had_lease=other is not None
            )

        result = commit(store, plan).result
        if not result["is_taken"]:
            return False
        if result["had_lease"]:
            self._taken_over.add(batch_id)
        self.renewal.add(batch_id, mine.expires_ms)
        return True

    def acquire(self, batch_id: str, is_new: bool) -> int | None:
        """Return the time until which the batch's local transactions may start, or None if another put holds it.

        Args:
            is_new: Whether this put has appended all of the batch's messages.
        """
        has_lapsed = self.held_until_ms(batch_id) <= self.clock()
        if has_lapsed and not self.reserve(batch_id):
            return None
        if has_lapsed or not (is_new or batch_id in self._fenced):
            self._taken_over.add(batch_id)
            commit(self._context.store, _plan_fence)
            self._fenced.add(batch_id)
        return self.held_until_ms(batch_id)

    def held_until_ms(self, batch_id: str) -> int:
        """Return the end of the lease that this put has held without a gap since it last acquired the batch."""
        return self.renewal.end_ms(batch_id)

    @contextmanager
    def kept_on_failure(self, batch_id: str) -> Iterator[None]:
        """Let the lease expire if the block fails, because Spark's tasks may still be running local transactions."""
        try:
            yield
        except BaseException:
            self._abandoned.add(batch_id)
            raise

    def release(self, batch_ids: Collection[str]) -> None:
        """Release leases. A failure is only logged, because they expire anyway."""
        if not batch_ids:
            return
        store, run_id = self._context.store, self._context.run_id
        ended = QueueLock(f"{run_id}-ended", None, self.clock() - MAX_CLOCK_SKEW_MS - 1)

        def plan(snapshot: Snapshot) -> Plan:
            leases = _read_leases(snapshot)
            own = {batch for batch in batch_ids if batch in leases and leases[batch].holder == run_id}
            others = {batch: lock for batch, lock in leases.items() if batch not in own}
            return _plan_leases(snapshot, {**others, **dict.fromkeys(own & self._taken_over, ended)})

        self.renewal.remove(batch_ids)
        try:
            commit(store, plan)
            if not self.batch_ids:
                forget_renewals(store, run_id)
        except Exception as failure:
            log.warning(
                "Could not release the lock of a batch; it will expire: %s", describe_failure(failure)
            )
