"""Determine where a client resumes each of its queues, and how far it can read."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.offsets.committed import (
    Offset,
    read_in_flight,
    read_retry_positions,
)
from commitlake.pipelines.messaging.consume.offsets.start import start_offset
from commitlake.pipelines.messaging.consume.options import MAX_SUSPEND_MS, StartOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection
from commitlake.pipelines.reading.query.holds import read_hold_end_ms
from commitlake.pipelines.reading.query.queues import QueueState, can_read_ahead, read_queues
from commitlake.pipelines.reading.query.replicas import expect_follows
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions
from commitlake.pipelines.storage.encodings.lease_names import LeasedQueue
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.encodings.waits import Waits
from commitlake.pipelines.storage.rocketmq.imported import ImportWatermark
from commitlake.pipelines.storage.rocketmq.names import retry_topic
from commitlake.pipelines.storage.store.holes import lost_in_queue
from commitlake.pipelines.storage.store.leases import MAX_CLOCK_SKEW_MS
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables


@dataclass(frozen=True)
class ConsumerPosition:
    """The readable range of each of a client's queues.

    Attributes:
        snapshot: The snapshot of the store that holds the offsets.
        source: A snapshot of the replica that serves messages, no older than `snapshot`.
        starts: The next offset to read.
        ends: The end offset; equal to the start while an orderly queue is suspended, or the group is held.
        committed: The committed offsets of the queues that have one.
        in_flight: The messages that block the group's queues. Unless the group is orderly, only its holds.
        is_ahead: Whether the ends include messages that await dispatch.
        keys: For the queues that `fair_by` has read beyond their start, what is left there. See `OffsetTracker.start`.
    """

    snapshot: Snapshot
    source: Snapshot
    starts: Mapping[Queue, int]
    ends: Mapping[Queue, int]
    committed: Mapping[Queue, Offset]
    in_flight: Mapping[Queue, Waits]
    is_ahead: bool = False
    keys: Mapping[Queue, KeyPositions] = field(default_factory=dict)

    def generation_of(self, queue: Queue) -> int:
        return self.committed.get(queue, Offset(0)).generation

    @property
    def unread(self) -> list[Queue]:
        """The queues that have messages to read."""
        return [queue for queue, start in self.starts.items() if start < self.ends[queue]]


@dataclass(frozen=True)
class ClientQueues:
    """The queues that one client reads for one subscription, from the replica `source`.

    Attributes:
        offsets_id: The client id under which its offsets are stored; empty if the group's clients share them.
        reads_ahead: Read the messages that await dispatch too, if the store allows that.
    """

    selection: Selection
    queues: Sequence[Queue]
    start: StartOptions
    source: StoreTables
    orderly: bool
    offsets_id: str = ""
    reads_ahead: bool = False

    def lock_name(self, queue: Queue) -> Queue:
        """Return the name under which a queue is locked. Runs for different topics may read a retry queue concurrently."""
        return LeasedQueue(*queue, self.offsets_id, self.selection.origin_in(queue[0])).lock_name

    def locate(self, snapshot: Snapshot, committed: Mapping[Queue, Offset], now_ms: int) -> ConsumerPosition:
        """Compute the offset at which each queue resumes, and the offset up to which it can be read.

        Read `committed` before the commit log. Otherwise a concurrent commit could appear to be beyond the queue's end.
        """
        is_ahead = self.reads_ahead and can_read_ahead(snapshot)
        bounds = read_queues(snapshot, self.queues, reads_ahead=is_ahead)
        starts, ends = {}, {queue: each.max_offset for queue, each in bounds.items()}
        for queue, each in bounds.items():
            if self.start.ignores_offsets or queue not in committed:
                # A search by time sees only the dispatched messages, and would skip all others.
                known = read_queues(snapshot, [queue])[queue] if self.start.timestamp_ms is not None else each
                offset = start_offset(snapshot, self.start, self.selection, known, committed)
            else:
                offset = clamped_to_end(snapshot, queue, committed[queue].next_offset)
            starts[queue] = max(offset, each.min_offset)
        source = snapshot
        if self.source.uri != snapshot.store.uri:
            source, is_ahead = self.source.snapshot(), False
            ends = self._replica_ends(source, starts, bounds)
            # Checked after reading its queues: once promoted, a replica appends different messages.
            expect_follows(self.source.snapshot(), snapshot.store.uri)
        group = self.selection.subscription.group
        in_flight = read_in_flight(snapshot, group)
        holds = holds_in(in_flight)
        is_held = bool(holds) and read_hold_end_ms(snapshot, group, now_ms) is not None
        in_flight = in_flight if self.orderly else holds
        for queue in bounds:
            waits = in_flight.get(queue, ())
            if (origin := self.selection.origin_in(queue[0])) is not None:
                positions = read_retry_positions(snapshot, group).get(queue, RetryPositions())
                ends[queue] = min(ends[queue], positions.surveyed_to)
                # A retry that blocks another topic must not suspend this one.
                is_shared = starts[queue] in (at for topic, at in positions.behind.items() if topic != origin)
                waits = tuple(wait for wait in waits if wait.queue_offset == starts[queue] and not is_shared)
            # A later due time was written by a wrong clock and is ignored.
            if is_held or (waits and 0 < waits[0].due_ms - now_ms <= MAX_SUSPEND_MS + MAX_CLOCK_SKEW_MS):
                ends[queue] = starts[queue]
        return ConsumerPosition(snapshot, source, starts, ends, committed, in_flight, is_ahead)

    def warnings(self, position: ConsumerPosition, queues: Sequence[Queue]) -> Iterator[str]:
        """Describe committed offsets that are out of range, and lost messages that the run will skip."""
        for queue in queues:
            committed = None if self.start.ignores_offsets else position.committed.get(queue)
            yield from skip_warnings(
                position.snapshot,
                self.selection.subscription.group,
                queue,
                None if committed is None else committed.next_offset,
                position.starts[queue],
                position.ends[queue],
            )

    def _replica_ends(
        self, source: Snapshot, starts: Mapping[Queue, int], bounds: Mapping[Queue, QueueState]
    ) -> dict[Queue, int]:
        """Return how far each queue can be read from the slave `source`: the lower of its and the master's end offset.

        Raises BadInput if the group resumes a queue before the first message that the slave has.
        """
        ends = {}
        for queue, replica in read_queues(source, self.queues).items():
            ends[queue] = min(replica.max_offset, bounds[queue].max_offset)
            if starts[queue] < min(replica.min_offset, bounds[queue].max_offset):
                raise BadInput(
                    f"The replica at {source.store.uri} has no messages before offset {replica.min_offset} in queue "
                    f"{queue[1]} of topic {queue[0]}, but "
                    f"group {self.selection.subscription.group} resumes at {starts[queue]}. Use --replica master.",
                    code="REPLICA_LACKS_MESSAGES",
                )
        return ends


def holds_in(in_flight: Mapping[Queue, Waits]) -> dict[Queue, Waits]:
    """Select the messages whose listener has raised RetryLater."""
    return {
        queue: holds
        for queue, waits in in_flight.items()
        if (holds := tuple(wait for wait in waits if wait.holds_group))
    }


def skip_warnings(
    snapshot: Snapshot, group: str, queue: Queue, offset: int | None, start: int, end: int
) -> Iterator[str]:
    """Describe why a read of [start, end) does not begin at the committed `offset`, and the lost messages within it."""
    where = f"Group {group} is at offset {offset} of queue {queue[1]} of {queue[0]}"
    if offset is not None and start < offset:
        yield f"{where}, which ends at {start}; resuming from the end."
    elif offset is not None and start > offset:
        # Runs for the group's other topics may have read some of the retries.
        bound = "up to " if queue[0] == retry_topic(group) else ""
        yield f"{where}, which begins at {start}: {bound}{plural(start - offset, 'message')} expired unread."
    if start < end and (lost := lost_in_queue(snapshot, *queue, start, end)) is not None:
        yield lost


def clamped_to_end(snapshot: Snapshot, queue: Queue, offset: int) -> int:
    """Move a committed offset back to the queue's log end offset if it is beyond it (docs/rocketmq/store.md 6.1).

    An import writes offsets before messages, so the offset is kept while an import is incomplete.
    """
    log_offsets = read_log_offsets(snapshot)
    end = log_offsets.next_of(*queue)
    is_beyond = offset > end and ImportWatermark.DISPATCH.read(snapshot) <= log_offsets.next_offset
    return end if is_beyond else offset
