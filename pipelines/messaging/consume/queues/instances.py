"""Announce a consumer to the other instances of its group, and keep it waiting while they use another filter."""

import hashlib
import os
import socket
from collections.abc import Collection
from dataclasses import replace

from commitlake.pipelines.engine.spark_internals.process import is_gone
from commitlake.pipelines.errors import Command
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription, stored_subscription
from commitlake.pipelines.storage.store.consumer_leases import (
    PAUSED,
    GroupInstance,
    holder_names,
    instances_in,
    leased_topic,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import Locks, QueueLock, read_locks, renewed_until
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import QUEUE_LOCKS


def filter_hash(subscription: Subscription | None) -> str:
    """Return a short name for a filter, or empty text for none."""
    if subscription is None:
        return ""
    return hashlib.sha256(f"{subscription.expression_type} {subscription.expression}".encode()).hexdigest()[
        :16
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
    if stored is not None and not stored.has_filter_of(wanted):
        return {lock.holder for lock in of_topic.values()}
    return {
        instance.run
        for instance in instances_in(of_topic)
        if instance.filter_hash not in ("", filter_hash(wanted))
    }


class GroupInstances:
    """A consumer's entries in `queue_locks`, and its view of the other instances. One thread at a time may use it.

    Args:
        wanted: The filter that the consumer was started with, if any.
        cycle_hash: See `GroupInstance`.

    Attributes:
        own: The consumer as an instance of each topic that it reads. Empty if it needs no entry, or is stopping.
        others: The valid leases of other runs on those topics, as of the last `look` or refusal.
        is_waiting: Whether the last `enter` was refused.
    """

    def __init__(
        self,
        context: JobContext,
        locks: HeldQueues,
        client: ClientOptions,
        wanted: Subscription | None,
        cycle_hash: str,
    ) -> None:
        self._context = context
        self._locks = locks
        self._wanted = wanted
        name = client.client_id or f"{socket.gethostname()}@{os.getpid()}"
        strategy = client.strategy if client.rebalances else ""
        self._instance = GroupInstance("", context.run_id, name, filter_hash(wanted), strategy, cycle_hash)
        self._topics: Collection[str] = ()
        # The latest renewal seen of each lease, so that its files are listed only when that one has run out.
        self._renewed: dict[QueueLock, QueueLock] = {}
        self.own: list[GroupInstance] = []
        self.others: Locks = {}
        self.is_waiting = False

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

    def look(self, snapshot: Snapshot, topics: Collection[str], needs_entries: bool) -> None:
        """Begin a poll that reads these topics."""
        self._topics = topics
        self.own = [replace(self._instance, topic=topic) for topic in topics] if needs_entries else []
        self.others = self._read_others(snapshot) if needs_entries else {}

    def have_changed(self, snapshot: Snapshot) -> bool:
        """Return whether another instance has started, stopped, died, or taken or released a queue."""
        return self._read_others(snapshot) != self.others

    def enter(self, queues: Collection[Queue], stores_filter: bool) -> bool:
        """Lease the entries if necessary, and with them these queues. Return False if the consumer must wait instead.

        Args:
            stores_filter: The consumer will then store its filter. Otherwise it follows the stored one.
        """
        locks, wanted = self._locks, self._wanted
        if all(map(locks.holds, self.entries)):
            self.is_waiting = False
            return True
        blocking: set[str] = set()

        def may_lock(snapshot: Snapshot, others: Locks) -> bool:
            nonlocal blocking
            stored = None
            if wanted is not None and stores_filter and not is_slave(snapshot):
                stored = stored_subscription(snapshot, locks.group, wanted.topic)
            if blocking := blocking_holders(wanted, stored, others):
                self.others = self._of_own_topics(others)
            return not blocking

        locks.lock({*self.entries, *locks.held, *queues}, may_lock)
        if wanted is not None and blocking and not self.is_waiting:
            names = ", ".join(sorted({holder_names(self.others)[holder] for holder in blocking}))
            self._context.warn(self._waiting_warning(wanted, names))
        self.is_waiting = bool(blocking)
        return not blocking

    def pause(self) -> None:
        """Release the queues. An instance with a filter keeps its entries, so that no other replaces that filter."""
        if self._wanted is None or not self._locks.held:
            self._locks.unlock()
        else:
            paused = (replace(instance, strategy=instance.strategy and PAUSED) for instance in self.own)
            self._locks.keep_only([instance.lock_name for instance in paused])

    def _waiting_warning(self, wanted: Subscription, names: str) -> str:
        store, group, topic = self._context.store, wanted.group, wanted.topic
        text = (
            f"Group {group} takes no queue of {topic} yet, because its filter {wanted.expression!r} differs from that of "
            f"other running instances ({names}). It is applied once they have stopped."
        )
        stored = stored_subscription(store.snapshot(), group, topic)
        if stored is None or stored.has_filter_of(wanted):
            return text
        words = "--filter-type", wanted.expression_type, "--filter", wanted.expression
        remedy = Command.of("subscribe", store.uri, "--group", group, "--topic", topic, *words)
        return (
            f"{text} Until then, the group skips the messages that {stored.expression!r} does not select, and it does "
            f"not get them later. To apply the new filter to all instances now, run {remedy}."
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
