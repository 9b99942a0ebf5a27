"""A consumer's share of its group's queues: their locks and offsets. An offset is committed before its lock is released."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from commitlake.pipelines.messaging.consume.delivery import Delivery
from commitlake.pipelines.messaging.consume.member import GroupMember
from commitlake.pipelines.messaging.consume.offsets.absent_clients import AbsentClients
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.shared import SharedCommits
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import queues_by_client
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.queues.instances import GroupInstances
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.messaging.consume.subscriptions.joining import GroupMembership
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, subscriptions_of
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class AssignedQueues:
    """The queues of one poll. `unread` has the lock names of those with messages to read."""

    snapshot: Snapshot
    selections: Sequence[Selection]
    trackers: Sequence[OffsetTracker]
    unread: set[Queue]

    @classmethod
    def locate(
        cls, snapshot: Snapshot, selections: Sequence[Selection], trackers: Sequence[OffsetTracker]
    ) -> AssignedQueues:
        unread = {each.client.lock_name(queue) for each in trackers for queue in each.locate(snapshot).unread}
        return cls(snapshot, selections, trackers, unread)

    @property
    def lock_names(self) -> set[Queue]:
        return {each.client.lock_name(queue) for each in self.trackers for queue in each.client.queues}


class QueueShare:
    """The share of a consumer that polls once. It locks only the queues that it reads, and defers no commit.

    Args:
        cycle_hash: See `GroupInstance`.
    """

    is_long_running = False

    def __init__(self, member: GroupMember, delivery: Delivery, cycle_hash: str = "") -> None:
        self._context = context = member.context
        self.member = member
        self.delivery = delivery
        self._commits: SharedCommits | None = None
        client = member.client if self.is_long_running else replace(member.client, rebalances=False)
        self.locks = HeldQueues(
            context, member.group, not client.rebalances, needs_all=member.arguments.newest_only
        )
        self.instances = GroupInstances(context, self.locks, client, self.is_long_running, cycle_hash)
        self._trackers: list[OffsetTracker] = []
        self._is_stopping = False

    @property
    def has_due_commit(self) -> bool:
        """Whether the next poll commits offsets that an earlier one has deferred."""
        return any(tracker.has_due_commit for tracker in self._trackers)

    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether the group's other instances or clients call for a poll, even if no queue has grown."""
        return (self.instances.is_waiting or bool(self.locks.left)) and self.instances.have_changed(snapshot)

    def locks_for(self, orderly: bool) -> HeldQueues | None:
        """Return the locks, if a poll needs any. They also keep a second long-running instance waiting."""
        return self.locks if self.is_long_running or self.member.client.needs_locks(orderly) else None

    def limit_poll(self, limits: PollLimits) -> PollLimits:
        return limits

    def assign(
        self, snapshot: Snapshot, membership: GroupMembership, selections: Sequence[Selection]
    ) -> list[tuple[Selection, list[Queue]]]:
        """Look for the group's other instances, and choose the queues of a poll."""
        needs_entries = (self.is_long_running or membership.changes_filter) and not self._is_stopping
        self.instances.look(snapshot, membership.topics, self.member.wanted, needs_entries)
        return self._choose(snapshot, selections)

    def tracker_of(self, queues: ClientQueues) -> OffsetTracker:
        """Return the last poll's tracker of the same queues, which has their deferred offsets, or else a new one."""
        return next(
            (tracker for tracker in self._trackers if tracker.client == queues), None
        ) or OffsetTracker(self._context, queues, self.member.offsets_file, self._commits)

    def enter(self, assigned: AssignedQueues) -> bool:
        """Announce the consumer if necessary. Release its queues and return False if another filter blocks it."""
        # One commit leases both the entries and the queues.
        queues = assigned.lock_names if self.is_long_running else ()
        if self.instances.enter(assigned.snapshot, queues, not self.member.has_joined):
            return True
        self.member.leave()
        self._release(lambda: self.instances.wait(assigned.snapshot))
        self.delivery.forget()
        return False

    def track(self, trackers: Sequence[OffsetTracker]) -> None:
        """Replace the trackers, and commit the deferred offsets of those that leave."""
        kept = [tracker for tracker in self._trackers if tracker in trackers]
        for tracker in self._trackers:
            if tracker not in kept:
                tracker.commit_deferred()
        self._trackers = [*kept, *(tracker for tracker in trackers if tracker not in kept)]

    def lock(self, assigned: AssignedQueues) -> int:
        """After `track`, take the locks that a poll needs. Return the number of unread queues that other runs hold."""
        locks, unread = self.locks, assigned.unread
        # A run's part of the rate follows from its locks, so it takes those of its empty queues too.
        needs_all = self.member.arguments.has_rate or self.member.arguments.newest_only
        locks_all = self.is_long_running or (needs_all and bool(unread))
        wanted = self.instances.entries | (assigned.lock_names if locks_all else unread)
        if not wanted:
            locks.unlock()
        elif unread or wanted != locks.held:
            locks.lock(wanted)
        return len(unread & locks.left.keys())

    def part_of_rate(self, assigned: AssignedQueues, own_queues: int) -> float:
        """Return the consumer's part of the group's queues. No other consumer has the same, so the parts add up to 1."""
        group, client, snapshot = self.member.group, self.member.client, assigned.snapshot
        subscribed = {each.topic for each in subscriptions_of(snapshot, group)}
        if others := sorted(subscribed - {each.subscription.topic for each in assigned.selections}):
            self._context.warn_once(
                f"The rate limit of this run does not count the messages of {', '.join(others)}, to which group {group} "
                "also subscribes. To limit all topics together, name no topic."
            )
        if client.is_broadcasting:
            return 1 / len(client.clients)
        total = sum(
            len(queues) for _, queues in queues_by_client(snapshot, ClientOptions(), assigned.selections)
        )
        return max(own_queues, 1) / max(total, own_queues, 1)

    def in_reading_order(self, held_ms: Mapping[Queue, int]) -> list[OffsetTracker]:
        """Return the trackers. Those whose queues have just held the group come last."""
        return sorted(
            self._trackers,
            key=lambda each: max((held_ms.get(queue, 0) for queue in each.client.queues), default=0),
        )

    def rotate(self, trackers: Sequence[OffsetTracker]) -> None:
        """Change the order in which a poll has read, because one that ends early must not always serve the same topic."""
        self._trackers = [*trackers[1:], *trackers[:1]]

    def begin_handover(self) -> bool:
        """Stop, and return whether another poll would hand queues over to other instances."""
        return False

    def release_others(self, busy: Collection[Queue]) -> None:
        """Commit all offsets, and release the queues whose lock names are not `busy`."""
        for tracker in self._trackers:
            tracker.commit_deferred()
        kept = self.locks.held & {*busy, *self.instances.entries}
        if kept and kept != self.locks.held and all(map(self.locks.holds, kept)):
            self.locks.lock(kept)

    def release(self, is_pause: bool = False) -> None:
        """Commit the offsets, and release the queues. After a pause, a later poll takes them again."""
        self._release(self.instances.pause if is_pause and self.is_long_running else self.locks.unlock)

    def forget(self) -> None:
        """Drop the deferred offsets and unsettled results, which may belong to other messages after a failover."""
        self._trackers = []
        self.delivery.forget()

    def _choose(
        self, snapshot: Snapshot, selections: Sequence[Selection]
    ) -> list[tuple[Selection, list[Queue]]]:
        return queues_by_client(snapshot, self.member.client, selections)

    def _release(self, unlock: Callable[[], None]) -> None:
        trackers, self._trackers = self._trackers, []
        with ExitStack() as afterwards:
            afterwards.callback(unlock)
            for tracker in trackers:
                afterwards.callback(tracker.commit_deferred)
            self.delivery.release()


class LongRunningShare(QueueShare):
    """The share of a running instance. It locks all its queues once, and commits at most every `pacing.COMMIT_SECONDS`.

    Args:
        commits: Lets it commit its offsets together with the job's other consumers.
    """

    is_long_running = True

    def __init__(
        self, member: GroupMember, delivery: Delivery, cycle_hash: str, commits: SharedCommits
    ) -> None:
        super().__init__(member, delivery, cycle_hash)
        self._commits = commits
        commits.add(lambda: self._trackers)
        client = member.client
        self._has_fixed_share = bool(client.clients and client.client_id) and not client.is_broadcasting
        self._absent = AbsentClients(member.context, client)

    def needs_poll(self, snapshot: Snapshot) -> bool:
        is_reading = self.member.has_joined and not self.instances.is_waiting
        return super().needs_poll(snapshot) or (is_reading and self._has_fixed_share and self._absent.is_due)

    def enter(self, assigned: AssignedQueues) -> bool:
        """Also stop reading if another instance needs messages that the stored filter skips. Buffered calls end first."""
        if not (self.member.has_joined and (requests := self.instances.requests(assigned.snapshot))):
            return super().enter(assigned)
        if self.delivery.is_busy:
            for tracker in self._trackers:
                tracker.flush()
            return False

        def unlock() -> None:
            if self.instances.give_way(requests):
                self.member.leave()

        self._release(unlock)
        self.delivery.forget()
        return False

    def lock(self, assigned: AssignedQueues) -> int:
        queues_left = super().lock(assigned)
        if self._has_fixed_share and self._absent.is_due:
            self._absent.check(self._context.store.snapshot(), assigned.selections, self.instances.others)
        return queues_left
