"""Divide a topic's queues among the running instances of a group (docs/rocketmq/consume-filter-ha.md 2.4).

Each instance computes its own share from the entries in `queue_locks`. The leases keep two instances whose views differ from
reading the same queue, and an instance releases a queue only once its calls have ended and its offset is committed.
"""

import math
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import groupby

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import assign_queues, queues_by_client
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.messaging.consume.share import AssignedQueues, LongRunningShare
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.encodings.lease_names import GroupInstance, instances_in
from commitlake.pipelines.storage.store.snapshot import Snapshot

# A poll looks for changes among the instances this often.
WATCH_SECONDS = 1.0


def allocation_options(own: GroupInstance, others: Collection[GroupInstance]) -> ClientOptions:
    """Return the fixed list of clients that is equivalent to the rebalancing instances of a topic.

    All instances use the strategy of the first, because different strategies could leave a queue to none of them.
    """
    sharing = [
        own,
        *(instance for instance in others if instance.topic == own.topic and instance.takes_share),
    ]
    strategies = {_client_id(instance): instance.strategy for instance in sharing}
    return ClientOptions(False, _client_id(own), sorted(strategies), strategies[min(strategies)])


def _client_id(instance: GroupInstance) -> str:
    return f"{instance.client} {instance.run}"  # two instances may have the same name


class RebalancingShare(LongRunningShare):
    """A share that follows the group's running instances."""

    # The queues outside the instance's share that it keeps until their calls have ended.
    _draining: Collection[Queue] = ()
    _reported: set[Queue] | None = None

    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether a handover is in progress or due."""
        is_draining = bool(self._draining) and not self.instances.is_waiting
        return is_draining or self.instances.have_changed(snapshot)

    def limit_poll(self, limits: PollLimits) -> PollLimits:
        """End a poll early, so that a backlog does not delay a handover. The poll still delivers a batch."""
        watch_at, is_due = math.inf, False

        def is_handover_due() -> bool:
            nonlocal watch_at, is_due
            if time.monotonic() >= watch_at:
                is_due, watch_at = is_due or self.needs_poll(self._context.store.snapshot()), math.inf
            watch_at = min(watch_at, time.monotonic() + WATCH_SECONDS)
            return is_due

        return replace(
            limits,
            must_end=lambda: is_handover_due() or limits.must_end(),
            must_stop=lambda: is_handover_due() or limits.must_stop(),
        )

    def lock(self, assigned: AssignedQueues) -> int:
        queues_left, clients = super().lock(assigned), [each.client for each in assigned.trackers]
        self._report(
            {queue for each in clients for queue in each.queues if each.lock_name(queue) in self.locks.held}
        )
        return queues_left

    def begin_handover(self) -> bool:
        self._is_stopping = True  # it then has no share, so a poll drains all its queues
        return bool(self.locks.held) and not self.instances.is_waiting

    def _choose(
        self, snapshot: Snapshot, selections: Sequence[Selection]
    ) -> list[tuple[Selection, list[Queue]]]:
        """Return the instance's share, and the other queues that are not drained yet."""
        by_topic = {each.subscription.topic: each for each in selections}
        others, share = instances_in(self.instances.others), set[Queue]()
        for own in self.instances.own:
            client = allocation_options(own, others)
            self._warn_of_differences(own, others, client.strategy)
            share.update(*assign_queues(snapshot, client, by_topic[own.topic]))
        self._draining = self.delivery.drain_others(share, self.locks.held)
        kept = {*share, *self._draining}
        assigned = [
            (each, [queue for queue in queues if queue in kept])
            for each, queues in queues_by_client(snapshot, ClientOptions(), selections)
        ]
        return [(each, queues) for each, queues in assigned if queues]

    def _report(self, held: set[Queue]) -> None:
        """Log the queues that the instance holds, if they have changed."""
        if held == self._reported or not self.instances.own:
            return
        self._reported = held
        parts = [
            f"{topic} {', '.join(str(queue_id) for _, queue_id in queues)}"
            for topic, queues in groupby(sorted(held), key=lambda queue: queue[0])
        ]
        others = {each.run for each in instances_in(self.instances.others) if each.takes_share}
        self._context.info(
            f"rebalanced among {plural(len(others) + 1, 'instance')}; {self.instances.own[0].client} holds "
            + (f"the queues {'; '.join(parts)}" if parts else "no queue")
        )

    def _warn_of_differences(
        self, own: GroupInstance, others: Collection[GroupInstance], strategy: str
    ) -> None:
        if strategy != own.strategy:
            self._context.warn_once(
                f"Group {self.member.group} divides {own.topic} by {strategy} instead of {own.strategy}, as another "
                "running instance does. Give all instances the same strategy."
            )
        if fixed := sorted(
            instance.client for instance in others if instance.topic == own.topic and not instance.strategy
        ):
            self._context.warn_once(
                f"Group {self.member.group} has running instances that do not rebalance ({', '.join(fixed)}), and keep any "
                f"queue of {own.topic} that they get. Restart them with rebalancing."
            )
