"""Acquire, renew and release a run's exclusive leases on its queues (docs/rocketmq/consume-filter-ha.md 2.4)."""

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import TypedDict

from commitlake.pipelines.engine.spark_internals.process import process_of
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.storage.provisioning.create import make_table
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lease_renewal import LeaseRenewal
from commitlake.pipelines.storage.store.leases import (
    LOCK_MS,
    Locks,
    QueueLock,
    forget_renewals,
    holder_names,
    is_held,
    plan_locks,
    read_locks,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import format_time
from commitlake.schemas import QUEUE_LOCKS

log = logging.getLogger("commitlake")

# The maximum number of skipped queues to report by name.
QUEUES_LISTED = 20


class LockedQueues(TypedDict):
    held: list[Queue]
    left: dict[Queue, QueueLock]
    expired: set[str]


def plan_lock(
    snapshot: Snapshot,
    group: str,
    queues: Collection[Queue],
    mine: QueueLock,
    is_held: Callable[[QueueLock], bool],
    may_lock: Callable[[Snapshot, Locks], bool] | None = None,
    needs_all: bool = False,
) -> Plan[LockedQueues]:
    """Plan to lock those queues that no other consumer job holds. `is_held` tells whether a lock is still valid.

    `may_lock` gets the valid locks of the other jobs. If it returns False, nothing is locked. With `needs_all`, no
    queue is locked unless all are free; an instance's entries still are.

    The result has `held`, the queues locked, `left`, the other queues with their locks, and `expired`, the runs whose
    locks the plan removes.
    """
    known = read_locks(snapshot, group)
    # A run's locks are all equal, so each run is checked once.
    valid = {lock for lock in {*known.values()} if lock.holder != mine.holder and is_held(lock)}
    others = {queue: lock for queue, lock in known.items() if lock in valid}
    if may_lock is not None and not may_lock(snapshot, others):
        queues = ()
    left = {queue: others[queue] for queue in queues if queue in others}
    if needs_all and left:
        left = dict.fromkeys((queue for queue in queues if queue[1] >= 0), next(iter(left.values()))) | left
    held = [queue for queue in queues if queue not in left]
    expired = {lock.holder for lock in known.values()} - {lock.holder for lock in (mine, *valid)}
    result: LockedQueues = {"held": held, "left": left, "expired": expired if held else set()}
    if not held:
        return Plan((), result)
    return plan_locks(snapshot, group, {**others, **dict.fromkeys(held, mine)}, result)


def plan_unlock(snapshot: Snapshot, group: str, holder: str) -> Plan:
    """Plan to release a run's locks."""
    others = {queue: lock for queue, lock in read_locks(snapshot, group).items() if lock.holder != holder}
    return plan_locks(snapshot, group, others, {})


class HeldQueues:
    """The queues that a run has locked, and the thread that renews the locks.

    Args:
        reports_left: Log the queues that other runs hold.
        needs_all: See `plan_lock`.

    Attributes:
        held: Queues that this run has locked. See `holds`.
        left: Queues locked by other runs, with their locks.
        takeovers: How often it has found locks that their run has not released, as after a kill.
    """

    def __init__(
        self, context: JobContext, group: str, reports_left: bool = True, needs_all: bool = False
    ) -> None:
        self._needs_all = needs_all
        self._reports_left = reports_left
        self.context = context
        self.group = group
        self.left: Mapping[Queue, QueueLock] = {}
        self.held: frozenset[Queue] = frozenset()
        self.takeovers = 0
        self._mine: QueueLock | None = None
        # Renewals need an advancing clock even if --now fixes the run's, so elapsed time is added to it.
        self._began = context.now_ms, time.monotonic()
        self._renewal = LeaseRenewal(context, f"the queue locks of group {group}", lambda: self.now_ms)

    def lock(
        self, queues: Collection[Queue], may_lock: Callable[[Snapshot, Locks], bool] | None = None
    ) -> None:
        """Lock the queues that are free, and keep renewing the locks until `unlock` or `stop_renewing`.

        If called again, it releases any other queues. It commits nothing if the run already has the same locks.
        See `plan_lock` for `may_lock`.
        """
        context, store = self.context, self.context.store
        if context.fixed_now_ms is None:  # over days, the two clocks drift apart
            self._began = context.now_ms, time.monotonic()
        if self._mine is None or not self.held or self.now_ms >= self._ends_ms:
            self.stop_renewing()
            make_table(store, QUEUE_LOCKS)
            self._mine = QueueLock(context.run_id, process_of(context.spark), self.now_ms + LOCK_MS)
            self._renewal.add(self.group, self._mine.expires_ms)
        mine = self._mine
        result = context.commit(
            lambda snapshot: plan_lock(
                snapshot,
                self.group,
                queues,
                mine,
                lambda lock: is_held(store, lock, self.now_ms),
                may_lock,
                self._needs_all,
            )
        ).result
        if self._reports_left and result["left"].keys() != self.left.keys():
            self._report(result["left"])
        self.held = frozenset(result["held"])
        self.left = result["left"]
        if result["expired"]:
            self.takeovers += 1
            context.info(
                "an earlier run ended without releasing its queues, so its last calls may be repeated"
            )
        for holder in result["expired"]:
            forget_renewals(store, holder)
        if self.held:
            self._renewal.start()

    def keep_only(self, names: Collection[Queue]) -> None:
        """Release all other locks, and begin a new `lease`. If that fails, release them all."""
        try:
            self.lock(names)
        except Exception:  # `unlock` reports a lasting failure
            self.unlock()
        self._mine = self._mine and replace(self._mine)
        self.left = {}

    def holds(self, queue: Queue) -> bool:
        """Return whether this run locked the queue and has renewed the lock in time."""
        return queue in self.held and self.now_ms < self._ends_ms

    @property
    def lease(self) -> object:
        """An object that stays the same for as long as the run holds its queues without a gap."""
        return self._mine

    def held_until(self, queue: Queue, lease: object) -> float:
        """Return the `time.monotonic` at which the lock of a queue ends unless it is renewed. Any thread may call this."""
        began_ms, began = self._began
        is_held = queue in self.held and lease is self._mine
        return began + (self._ends_ms - began_ms) / 1_000 if is_held else -math.inf

    def unlock(self) -> None:
        """Release all locks. A failure is only logged, because the locks expire anyway."""
        self.stop_renewing()
        held, self.held, self.left = self.held, frozenset(), {}
        if not held:
            return
        try:
            commit(self.context.store, partial(plan_unlock, group=self.group, holder=self.context.run_id))
            forget_renewals(self.context.store, self.context.run_id)
        except Exception as failure:  # the offsets are committed, so the run has succeeded
            log.warning(
                "Could not release the queue locks of group %s; they will expire: %s",
                self.group,
                describe_failure(failure),
            )

    def stop_renewing(self) -> None:
        """Let the locks expire. Use this instead of `unlock` if Spark tasks may still be calling the listener."""
        self._renewal.stop()

    def _report(self, left: Mapping[Queue, QueueLock]) -> None:
        names = holder_names(read_locks(self.context.store.snapshot(), self.group)) if left else {}
        for (topic, queue_id), lock in sorted(left.items())[:QUEUES_LISTED]:
            # The table has only the lease's first end, because renewals are files.
            until = f" until {format_time(lock.expires_ms)} or later" if lock.expires_ms > self.now_ms else ""
            self.context.info(
                f"Skipping queue {queue_id} of {topic}: consumer {names.get(lock.holder, lock.holder)} of group "
                f"{self.group} has locked it{until}."
            )
        if len(left) > QUEUES_LISTED:
            self.context.info(f"… and {len(left) - QUEUES_LISTED:,} more queues")

    @property
    def now_ms(self) -> int:
        """The time by which the run judges leases."""
        began_ms, began = self._began
        return began_ms + int((time.monotonic() - began) * 1_000)

    @property
    def _ends_ms(self) -> int:
        return self._renewal.end_ms(self.group)
