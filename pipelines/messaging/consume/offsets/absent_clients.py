"""Warn if a client in a fixed `--clients` list is not running, because no other client reads its queues."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.offsets.committed import Offset, read_offsets
from commitlake.pipelines.messaging.consume.options import ClientOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import assign_queues
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.reading.query.queues import read_queues
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.encodings.lease_names import LeasedQueue, instances_in
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import Locks
from commitlake.pipelines.storage.store.snapshot import Snapshot

# A queue is reported if its offset has not moved for this long, which gives a client time to restart.
CHECK_SECONDS = 30.0


class AbsentClients:
    """Watches the queues of the other clients in one client's list. Each absence is reported once."""

    def __init__(self, context: JobContext, client: ClientOptions) -> None:
        self._context = context
        self._client = client
        self._checked_at = -math.inf
        # By topic and client, the offsets of its lagging queues at the last check.
        self._lagging: dict[tuple[str, str], set[tuple[Queue, int]]] = {}
        self._reported: set[tuple[str, str]] = set()

    @property
    def is_due(self) -> bool:
        return time.monotonic() - self._checked_at >= CHECK_SECONDS

    def check(self, snapshot: Snapshot, selections: Sequence[Selection], others: Locks) -> None:
        """Warn of the queues that have had lag and no running client since the last check.

        Args:
            others: The valid leases of the group's other runs.
        """
        self._checked_at, before, self._lagging = time.monotonic(), self._lagging, {}
        running = {(instance.topic, instance.client) for instance in instances_in(others)}
        self._reported -= running
        for selection in selections:
            group, topic = selection.subscription.group, selection.subscription.topic
            for name in self._client.clients:
                key = topic, name
                if name == self._client.client_id or key in running or key in self._reported:
                    continue
                lags = dict(self._lags(snapshot, selection, name, others))
                self._lagging[key] = set(lags)
                if stalled := sorted(lags.keys() & before.get(key, ())):
                    self._reported.add(key)
                    queues = ", ".join(f"queue {number} of {of}" for (of, number), _ in stalled)
                    self._context.warn(
                        f"Client {name} of group {group} is not running, and no other client reads its "
                        f"{plural(sum(lags[each] for each in stalled), 'unread message')} in {queues}. Start that client, "
                        "or replace the list of clients with rebalancing."
                    )

    def _lags(
        self, snapshot: Snapshot, selection: Selection, name: str, others: Locks
    ) -> Iterator[tuple[tuple[Queue, int], int]]:
        """Yield each of a client's queues that has unread messages and no lease, with its progress, and their number."""
        offsets = read_offsets(snapshot, selection.subscription.group, origin=selection.origin)
        keys = read_key_positions(snapshot, selection.subscription.group)
        for queues in assign_queues(snapshot, replace(self._client, client_id=name), selection):
            for queue, bounds in read_queues(snapshot, queues).items():
                origin, offset = selection.origin_in(queue[0]), offsets.get(queue, Offset(0)).next_offset
                read = keys.get(ReadQueue(*queue, origin=origin or ""), KeyPositions(offset))
                lag = bounds.max_offset - max(read.front, bounds.min_offset) + read.waiting
                if lag > 0 and LeasedQueue(*queue, origin=origin).lock_name not in others:
                    yield (queue, read.front - read.waiting), lag
