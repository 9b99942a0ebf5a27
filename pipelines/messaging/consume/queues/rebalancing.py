"""Divide a topic's queues among the running instances of a group (docs/rocketmq/consume-filter-ha.md 2.4).

Each instance computes its own share from the entries in `queue_locks`. The leases keep two instances whose views differ from
reading the same queue, and an instance releases a queue only once its calls have ended and its offset is committed.
"""

import math
import time
from collections.abc import Callable, Collection, Sequence
from itertools import groupby

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import assign_queues
from commitlake.pipelines.messaging.consume.queues.instances import GroupInstances
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.storage.encodings.lease_names import GroupInstance, instances_in
from commitlake.pipelines.storage.store.context import JobContext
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


class Rebalancer:
    """Chooses the queues of each poll of one instance.

    Attributes:
        draining: The queues outside the instance's share that it keeps until their calls have ended.
    """

    def __init__(self, context: JobContext, group: str, instances: GroupInstances) -> None:
        self._context = context
        self._group = group
        self._instances = instances
        self._share: set[Queue] = set()
        self._reported: set[Queue] | None = None
        self.draining: Collection[Queue] = ()

    def assign(
        self,
        snapshot: Snapshot,
        selections: Sequence[Selection],
        drain_others: Callable[[Collection[Queue]], Collection[Queue]],
    ) -> list[tuple[Selection, list[Queue]]]:
        """Return the queues to hold in this poll. The instance releases any others.

        Args:
            drain_others: Starts to drain all queues except the given ones, and returns those that are not drained yet.
        """
        by_topic = {each.subscription.topic: each for each in selections}
        others, self._share = instances_in(self._instances.others), set()
        for own in self._instances.own:
            client = allocation_options(own, others)
            self._warn_of_differences(own, others, client.strategy)
            self._share.update(*assign_queues(snapshot, client, by_topic[own.topic]))
        self.draining = drain_others(self._share)
        kept = {*self._share, *self.draining}
        assigned = [
            (each, [queue for queue in queues if queue in kept])
            for each in selections
            for queues in assign_queues(snapshot, ClientOptions(), each)
        ]
        return [(each, queues) for each, queues in assigned if queues]

    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether a handover is in progress or due."""
        return bool(self.draining) or self._instances.have_changed(snapshot)

    def ending_for_handovers(self, must_end: Callable[[], bool]) -> Callable[[], bool]:
        """Extend a poll's `must_end`, so that a backlog does not delay a handover. The poll still delivers a batch."""
        watch_at, is_due = math.inf, False

        def must_end_now() -> bool:
            nonlocal watch_at, is_due
            if time.monotonic() >= watch_at:
                is_due, watch_at = is_due or self.needs_poll(self._context.store.snapshot()), math.inf
            watch_at = min(watch_at, time.monotonic() + WATCH_SECONDS)
            return must_end() or is_due

        return must_end_now

    def report(self, held: set[Queue]) -> None:
        """Log the queues that the instance holds, if they have changed."""
        if held == self._reported or not self._instances.own:
            return
        self._reported = held
        parts = [
            f"{topic} {', '.join(str(queue_id) for _, queue_id in queues)}"
            for topic, queues in groupby(sorted(held), key=lambda queue: queue[0])
        ]
        running = (
            len({instance.run for instance in instances_in(self._instances.others) if instance.takes_share})
            + 1
        )
        self._context.info(
            f"rebalanced among {plural(running, 'instance')}; {self._instances.own[0].client} holds "
            + (f"the queues {'; '.join(parts)}" if parts else "no queue")
        )

    def _warn_of_differences(
        self, own: GroupInstance, others: Collection[GroupInstance], strategy: str
    ) -> None:
        if strategy != own.strategy:
            self._context.warn_once(
                f"Group {self._group} divides {own.topic} by {strategy} instead of {own.strategy}, as another running "
                "instance does. Give all instances the same strategy."
            )
        if fixed := sorted(
            instance.client for instance in others if instance.topic == own.topic and not instance.strategy
        ):
            self._context.warn_once(
                f"Group {self._group} has running instances that do not rebalance ({', '.join(fixed)}), and keep any "
                f"queue of {own.topic} that they get. Restart them with rebalancing."
            )
