"""Announce a consumer to the other instances of its group, and agree with them on one filter.

All running instances follow the stored filter. An instance that starts with another filter waits:

1. If the stored filter covers its own, until the others have stopped.
2. Otherwise it leases a request, and the others stop reading, because they would skip its messages. If its filter covers
   the stored one, they leave, and it takes over. If not, no instance reads until one side stops.
"""

import os
import socket
from collections.abc import Collection
from dataclasses import replace

from commitlake.pipelines.engine.spark_internals.process import is_gone
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import subscribe_command
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Subscription,
    read_subscriptions,
    stored_subscription,
)
from commitlake.pipelines.storage.encodings.lease_names import (
    OTHER,
    WIDER,
    GroupInstance,
    instances_in,
    leased_topic,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import (
    Locks,
    QueueLock,
    holder_names,
    read_locks,
    renewed_until,
)
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import QUEUE_LOCKS


def request_of(wanted: Subscription | None, stored: Subscription | None) -> str:
    """Return the request of an instance that waits to store a filter. Empty if the stored one skips none of its messages."""
    if wanted is None or stored is None or stored.covers(wanted):
        return ""
    return WIDER if wanted.covers(stored) else OTHER


def open_requests(stored: Collection[Subscription], others: Locks) -> list[GroupInstance]:
    """Return the instances that wait to replace one of a group's stored filters, and need messages that it skips."""
    hashes = {each.topic: each.filter_hash for each in stored}
    return [
        each
        for each in instances_in(others)
        if each.request and hashes.get(each.topic) not in (None, each.filter_hash)
    ]


def blocking_holders(wanted: Subscription | None, stored: Subscription | None, others: Locks) -> set[str]:
    """Return the runs that must stop before a consumer may apply the filter `wanted`.

    Every running instance follows the stored filter, so any of them blocks a change. So does an instance that was
    started with another filter, because it may not have stored that one yet.

    Args:
        others: The valid leases of the group's other runs.
    """
    if wanted is None:
        return set()
    of_topic = {name: lock for name, lock in others.items() if leased_topic(name) == wanted.topic}
    instances = instances_in(of_topic)
    if stored is not None and not stored.has_filter_of(wanted):
        allies = {each.run for each in instances if each.request and each.filter_hash == wanted.filter_hash}
        return {lock.holder for lock in of_topic.values()} - allies
    return {each.run for each in instances if each.filter_hash not in ("", wanted.filter_hash)}


class GroupInstances:
    """A consumer's entries in `queue_locks`, and its view of the other instances. One thread at a time may use it.

    Args:
        is_long_running: Only such a consumer makes requests, and stops reading for them.
        cycle_hash: See `GroupInstance`.

    Attributes:
        own: The consumer as an instance of each topic that it reads. Empty if it needs no entry, or is stopping.
        others: The valid leases of other runs on those topics, as of the last `look` or refusal.
        is_waiting: Whether the consumer reads nothing because of another instance's filter.
        is_stalled: Whether the group's other instances then read nothing either.
    """

    def __init__(
        self,
        context: JobContext,
        locks: HeldQueues,
        client: ClientOptions,
        is_long_running: bool,
        cycle_hash: str,
    ) -> None:
        self._context = context
        self._locks = locks
        self._is_long_running = is_long_running
        self._wanted: Subscription | None = None
        name = client.client_id or f"{socket.gethostname()}@{os.getpid()}"
        strategy = client.strategy if client.rebalances else ""
        self._instance = GroupInstance("", context.run_id, name, "", strategy, cycle_hash)
        self._topics: Collection[str] = ()
        # The latest renewal seen of each lease, so that its files are listed only when that one has run out.
        self._renewed: dict[QueueLock, QueueLock] = {}
        self.own: list[GroupInstance] = []
        self.others: Locks = {}
        self.is_waiting = self.is_stalled = False

    @property
    def entries(self) -> set[Queue]:
        """The lock names of the consumer's entries."""
        return {instance.lock_name for instance in self.own}

    @property
    def is_standby(self) -> bool:
        """Whether other runs held all the queues that the last poll has asked for."""
        locks = self._locks
        return bool(locks.left) and locks.held == self.entries and all(map(locks.holds, self.entries))

    @property
    def is_twin_standby(self) -> bool:
        """Whether the consumer is a standby, and only for services whose cycles do the same work as its own."""
        own = self._instance.cycle_hash
        twins = {each.run for each in instances_in(self.others) if own and each.cycle_hash == own}
        return self.is_standby and all(lock.holder in twins for lock in self._locks.left.values())

    def look(
        self, snapshot: Snapshot, topics: Collection[str], wanted: Subscription | None, needs_entries: bool
    ) -> None:
        """Begin a poll that reads these topics. `wanted` is the filter that the consumer was started with, if any."""
        self._wanted = wanted
        self._instance = replace(self._instance, filter_hash="" if wanted is None else wanted.filter_hash)
        self._topics = topics
        self.own = [replace(self._instance, topic=topic) for topic in topics] if needs_entries else []
        self.others = self._read_others(snapshot) if needs_entries else {}

    def have_changed(self, snapshot: Snapshot) -> bool:
        """Return whether another instance has started, stopped, died, or taken or released a queue."""
        return self._read_others(snapshot) != self.others

    def requests(self, snapshot: Snapshot) -> list[GroupInstance]:
        """Return the open requests among the `others`."""
        return self._requests(snapshot, self.others)

    def enter(self, snapshot: Snapshot, queues: Collection[Queue], stores_filter: bool) -> bool:
        """Lease the entries if necessary, and with them these queues. Return False if the consumer must `wait` instead.

        Args:
            stores_filter: The consumer will then store its filter. Otherwise it follows the stored one.
        """
        locks = self._locks
        is_blocked = False

        def may_lock(snapshot: Snapshot, others: Locks) -> bool:
            nonlocal is_blocked
            if is_blocked := bool(self._blocking(snapshot, others, stores_filter)):
                self.others = self._of_own_topics(others)
            return not is_blocked

        # Asked before the commit too, because a refused commit forgets the leases that the consumer has.
        if not all(map(locks.holds, self.entries)) and may_lock(snapshot, self.others):
            locks.lock({*self.entries, *locks.held, *queues}, may_lock)
        if not is_blocked:
            self.is_waiting = self.is_stalled = False
        return not is_blocked

    def wait(self, snapshot: Snapshot) -> None:
        """After `enter` has failed, release all leases except a request, if the stored filter calls for one."""
        wanted, stored = self._wanted, self._stored(snapshot)
        request = request_of(wanted, stored) if self._is_long_running else ""
        if wanted is not None and request:
            instance = replace(self._instance, topic=wanted.topic, cycle_hash="", request=request)
            self._locks.keep_only([instance.paused.lock_name])
        else:
            self._locks.unlock()
        if not self.is_waiting:
            self._context.warn(self._waiting_warning(snapshot, stored, request))
        self.is_waiting = True
        self.is_stalled = bool(request)

    def give_way(self, requests: Collection[GroupInstance]) -> bool:
        """Release the queues for some requests. Return True if the consumer has also left the group."""
        leaves = all(each.request == WIDER for each in requests)
        if leaves:
            self._locks.unlock()
        else:
            self._locks.keep_only(self.entries)
        if not self.is_waiting:
            names = ", ".join(sorted({each.client for each in requests}))
            self._context.warn(
                f"Group {self._locks.group} leaves its queues to newer instances with a wider filter ({names})."
                if leaves
                else f"Group {self._locks.group} reads nothing, because it would skip messages that newer instances with "
                f"another filter may need ({names}). Stop the instances of one of the two filters."
            )
        self.is_waiting = True
        self.is_stalled = not leaves
        return leaves

    def pause(self) -> None:
        """Release the queues. An instance with a filter keeps its entries, so that no other replaces that filter."""
        if self.is_stalled:
            return  # it holds no queue, and its request or entries still keep the others from skipping messages
        if self._wanted is None or not self._locks.held:
            self._locks.unlock()
        else:
            self._locks.keep_only([instance.paused.lock_name for instance in self.own])

    def _stored(self, snapshot: Snapshot) -> Subscription | None:
        """Return the subscription that the consumer would replace. On a slave, it replaces none."""
        if self._wanted is None or is_slave(snapshot):
            return None
        return stored_subscription(snapshot, self._locks.group, self._wanted.topic)

    def _requests(self, snapshot: Snapshot, others: Locks) -> list[GroupInstance]:
        if not (others and self._is_long_running):
            return []
        stored = [each for each in read_subscriptions(snapshot) if each.group == self._locks.group]
        return open_requests(stored, self._of_own_topics(others))

    def _blocking(self, snapshot: Snapshot, others: Locks, stores_filter: bool) -> set[str]:
        if self._wanted is None:
            return {each.run for each in self._requests(snapshot, others)}
        return blocking_holders(self._wanted, self._stored(snapshot) if stores_filter else None, others)

    def _waiting_warning(self, snapshot: Snapshot, stored: Subscription | None, request: str) -> str:
        group, wanted, holders = self._locks.group, self._wanted, holder_names(self.others)
        names = ", ".join(sorted({holders[run] for run in self._blocking(snapshot, self.others, True)}))
        if wanted is None:
            return (
                f"Group {group} takes no queue until other instances ({names}) have applied their new filter."
            )
        text = (
            f"Group {group} takes no queue of {wanted.topic} yet, because its filter {wanted.expression!r} differs from "
            f"that of other running instances ({names})."
        )
        if request == WIDER:
            return f"{text} It takes over once they have finished their buffered messages."
        if not request_of(wanted, stored):
            return f"{text} It is applied once they have stopped."
        meanwhile = (
            "no instance reads, so that no message is skipped" if request else "they keep the stored filter"
        )
        return (
            f"{text} Until they have stopped, {meanwhile}. To apply the new filter to all instances now, run "
            f"{subscribe_command(snapshot.store.uri, wanted)}."
        )

    def _read_others(self, snapshot: Snapshot) -> Locks:
        if not (self._locks.held or snapshot.store.has_table(QUEUE_LOCKS)):
            return {}
        locks = self._of_own_topics(read_locks(snapshot, self._locks.group))
        others = {lock for lock in locks.values() if lock.holder != self._instance.run}
        self._renewed = {lock: self._renewed.get(lock, lock) for lock in others}
        valid = {lock for lock in others if self._is_held(snapshot, lock)}
        return {name: lock for name, lock in locks.items() if lock in valid}

    def _of_own_topics(self, locks: Locks) -> Locks:
        return {name: lock for name, lock in locks.items() if leased_topic(name) in self._topics}

    def _is_held(self, snapshot: Snapshot, lock: QueueLock) -> bool:
        if lock.process is not None and is_gone(lock.process):
            return False
        now_ms = self._locks.now_ms
        if self._renewed[lock].has_ended(now_ms):
            until_ms = renewed_until(snapshot.store, lock.holder)
            self._renewed[lock] = lock if until_ms is None else replace(lock, expires_ms=until_ms)
        return not self._renewed[lock].has_ended(now_ms)
