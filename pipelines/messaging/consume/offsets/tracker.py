"""Commit the progress of one client, to `consumer_offsets` or to its offsets file.

The store gets a copy of a file's offsets, which shows the client's lag. The client itself reads only the file.
"""

import math
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import (
    CommittedOffsets,
    Offset,
    OffsetAdvance,
    has_started,
    has_unsubscribed,
    plan_commit,
    plan_copy,
    plan_in_flight,
    read_in_flight,
    read_offsets,
    read_retry_positions,
    tries_of,
)
from commitlake.pipelines.messaging.consume.offsets.files import read_broker_offsets, write_broker_offsets
from commitlake.pipelines.messaging.consume.offsets.finished import FinishedAhead
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues, ConsumerPosition
from commitlake.pipelines.messaging.consume.offsets.shared import Deferring, SharedCommits, with_others
from commitlake.pipelines.messaging.consume.offsets.start import queues_started_together, start_offset
from commitlake.pipelines.messaging.consume.offsets.truncations import KnownTruncations
from commitlake.pipelines.messaging.consume.options import From
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.reading.query.queues import read_queues
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.encodings.waits import Wait, Waits
from commitlake.pipelines.storage.metadata.groups import read_first_generation
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot


class OffsetTracker:
    """Reads and commits a client's offsets. One thread at a time may use it, besides the commits of `shared`.

    Args:
        shared: With it, commit at most every `pacing.COMMIT_SECONDS`, if `commit` allows that, and together with the job's
            other trackers. Until then, `locate` and `start` continue from the deferred offsets.

    Attributes:
        lock: Guards the offsets that are deferred and expected.
        finished: The calls that have ended above the offsets.
        complete: Adds the keys' positions to the requests of a commit, if the reader cannot afford that for each request.
    """

    def __init__(
        self,
        context: JobContext,
        client: ClientQueues,
        offsets_file: str | None = None,
        shared: SharedCommits | None = None,
    ) -> None:
        self._context = context
        self.client = client
        self._client_id = client.offsets_id
        self._file = offsets_file
        self._shared = shared if offsets_file is None else None
        self._store_uri = context.store.uri
        self.lock = threading.RLock()
        self._deferred_at = -math.inf
        self._deferred: dict[Queue, OffsetAdvance] = {}
        self._group = client.selection.subscription.group
        self._topic = client.selection.subscription.topic
        # The committed offsets as this run last saw them, or the start offset of a queue without one.
        self._expected: dict[Queue, int] = {}
        # Start offsets to include in the next commit: of new queues, and of those whose offset was out of range.
        self._uncommitted: dict[Queue, OffsetAdvance] = {}
        self._beyond_end: set[Queue] = set()
        self._truncations: KnownTruncations | None = None
        self._is_copy_stale = False
        self._copied_at = -math.inf
        self.finished = self._nothing_finished()
        self.complete: Callable[[Snapshot, Sequence[OffsetAdvance]], Sequence[OffsetAdvance]] | None = None

    @property
    def has_due_commit(self) -> bool:
        """Whether `flush` would commit deferred offsets, or copy those of the file."""
        return (bool(self._deferred) and not self._may_wait) or self._is_copy_due

    @property
    def is_in_store(self) -> bool:
        """False if the offsets are in a client's file."""
        return self._file is None

    @property
    def follows_store(self) -> bool:
        """False if the client can go back without a new generation: by a reset of its file, or by ignoring its offsets."""
        return self.is_in_store and not self.client.start.ignores_offsets

    @property
    def truncations(self) -> KnownTruncations:
        """The truncations of the log before the last `start`."""
        assert self._truncations is not None, "start() has read them"
        return self._truncations

    @property
    def _may_wait(self) -> bool:
        # The job's last commit may have left this tracker out.
        is_overdue = bool(self._deferred) and time.monotonic() - self._deferred_at >= pacing.COMMIT_SECONDS
        return self._shared is not None and self._shared.is_recent() and not is_overdue

    @property
    def _is_copy_due(self) -> bool:
        return self._is_copy_stale and time.monotonic() - self._copied_at >= pacing.COMMIT_SECONDS

    def locate(self, snapshot: Snapshot) -> ConsumerPosition:
        """Return the start and end offset of each of the client's queues, without writing anything."""
        with self.lock:
            committed = self._read(snapshot)
        return self.client.locate(snapshot, committed, self._context.now_ms)

    def start(self, queues: Sequence[Queue], may_have_keys: bool = False) -> ConsumerPosition:
        """Prepare to consume: determine where each queue resumes, and warn about offsets that are out of range."""
        with self.lock:
            position = self._start(queues)
            return (
                replace(position, keys=self._keys_at(position))
                if may_have_keys and self.follows_store
                else position
            )

    def read_queue(self, queue: Queue) -> ReadQueue:
        return ReadQueue(*queue, self._client_id, self.client.selection.origin_in(queue[0]) or "")

    def _keys_at(self, position: ConsumerPosition) -> dict[Queue, KeyPositions]:
        stored, found = read_key_positions(position.snapshot, self._group), {}
        for queue, start in position.starts.items():
            deferred = self._deferred.get(queue)
            keys = (deferred and deferred.keys) or stored.get(self.read_queue(queue))
            if keys is not None and start < keys.front:
                found[queue] = keys.within(start, keys.front)
        return found

    def _start(self, queues: Sequence[Queue]) -> ConsumerPosition:
        options = self.client.start
        self._beyond_end = set()
        if self._deferred:
            self._expect_not_truncated(self._context.store.snapshot())
        snapshot = self._context.store.snapshot()
        if options.from_ != From.first or self._first_generation(snapshot):
            self._commit_first_offsets(snapshot)
            snapshot = self._context.store.snapshot()
        self._read_truncations(snapshot)
        self._deferred = self._still_deferred(self._read_stored(snapshot))
        position = self.locate(snapshot)
        self.finished.load(position)
        # The file may also have been reset or replaced since the last copy.
        self._is_copy_stale = not self.is_in_store and bool(self._plan_copy(snapshot).writes)
        if self.is_in_store and has_unsubscribed(snapshot, self._group, self._topic):
            position = replace(position, ends=position.starts)  # without offsets, the topic would be replayed
        for warning in self.client.warnings(position, queues):
            self._context.warn(warning)
        for queue in queues:
            start = position.starts[queue]
            committed = position.committed.get(queue, Offset(start))
            deferred = self._deferred.get(queue)
            self._expected[queue] = committed.next_offset if deferred is None else deferred.was
            if start < committed.next_offset and not options.ignores_offsets:
                self._beyond_end.add(queue)
            # A replay that ignores offsets must not decide where the group itself starts a new queue.
            is_replay = options.ignores_offsets and has_started(queue[0], position.committed)
            is_new = queue not in position.committed and not is_replay
            if is_new or queue in self._beyond_end or start > committed.next_offset:
                first = self.advance(queue, start, committed.generation, is_exclusive=True)
                self._uncommitted[queue] = replace(first, is_start=True)
        if options.from_ != From.first:
            self.flush()  # if this run were killed, the next could compute a later start
        return position

    def advance(self, queue: Queue, next_offset: int, generation: int, is_exclusive: bool) -> OffsetAdvance:
        """Build a request to commit an offset."""
        may_decrease = self.client.orderly or queue in self._beyond_end
        origin = self.client.selection.origin_in(queue[0])
        return OffsetAdvance(
            queue, next_offset, generation, self._expected[queue], is_exclusive, may_decrease, origin
        )

    def commit(self, advances: Sequence[OffsetAdvance], may_defer: bool = False) -> set[Queue]:
        """Commit consumer offsets, together with the initial offsets of queues that have none stored yet.

        Returns the queues whose commit was accepted. A queue that was reset or taken over by another consumer is
        rejected, as are all queues once the group has unsubscribed.
        """
        with self.lock:
            by_queue = {each.queue: each for each in self._rebased(advances)}
            # A retry counts as waiting until its position is stored, so an operator could still make it a dead letter.
            has_retries = any(each.origin is not None for each in advances)
            if may_defer and self._may_wait and not self._uncommitted and not has_retries:
                self._deferred_at = self._deferred_at if self._deferred else time.monotonic()
                self._deferred |= by_queue
                return set(by_queue)
            has_progress = bool(by_queue or self._deferred)
            advances = list((self._deferred | self._uncommitted | by_queue).values())
            self._deferred = {}
            self._uncommitted = {}
            if self._file is not None:
                self._expect_not_truncated(self._context.store.snapshot())
                offsets = {each.queue: each.next_offset for each in advances}
                write_broker_offsets(self._file, self._context.store.settings["brokerName"], offsets)
                self._is_copy_stale = True
                if self._is_copy_due:
                    self._copy_file()
                return set(offsets)
            # An early commit, as for a retry, would otherwise rewrite the files of every busy group each time.
            if self._shared is not None and has_progress and not (by_queue and self._shared.is_recent()):
                with self._shared.others(self, self._store_uri) as others:
                    if others and (recorded := self._try_commit_with(advances, others)) is not None:
                        return recorded
            result = self._context.commit(lambda snapshot: self._plan_commit(snapshot, advances)).result
            self.note_committed(result)
            return set(result["recorded"])

    def _try_commit_with(
        self, advances: Sequence[OffsetAdvance], others: Sequence[Deferring]
    ) -> set[Queue] | None:
        """Make one attempt, so that no group waits for another's conflict or fails with it. None if it fails."""
        included: list[tuple[Deferring, CommittedOffsets]] = []

        def plan(snapshot: Snapshot) -> Plan[CommittedOffsets]:
            own = self._plan_commit(snapshot, advances)
            writes, included[:] = with_others(snapshot, own.writes, others)
            return replace(own, writes=writes)

        try:
            committed = commit(self._context.store, plan, attempts=1)
        except Exception as failure:
            if self._context.is_interruption(failure):
                raise
            return None
        self._context.wrote = self._context.wrote or committed.wrote
        for tracker, result in [(self, committed.result), *included]:
            tracker.note_committed(result)
        return set(committed.result["recorded"])

    def has_deferred_in(self, uri: str) -> bool:
        return bool(self._deferred) and uri == self._store_uri

    def plan_deferred(self, snapshot: Snapshot) -> Plan[CommittedOffsets]:
        """Plan to commit the deferred offsets. Call `note_committed` afterwards."""
        return self._plan_commit(snapshot, list(self._still_deferred(self._read_stored(snapshot)).values()))

    def note_committed(self, result: CommittedOffsets) -> None:
        self._deferred = {}
        self._expected |= result["recorded"]

    def _plan_commit(self, snapshot: Snapshot, advances: Sequence[OffsetAdvance]) -> Plan[CommittedOffsets]:
        if not self._may_commit(snapshot):
            return Plan(result={"reset": [], "taken": [], "recorded": {}})
        read_with = self.client.selection.subscription
        advances = advances if self.complete is None else self.complete(snapshot, advances)
        return plan_commit(snapshot, self._group, self._client_id, advances, self._context.now_ms, read_with)

    def _rebased(self, advances: Sequence[OffsetAdvance]) -> list[OffsetAdvance]:
        """Account for a commit that another tracker has made for this one since the requests were built."""
        if self._shared is None:
            return list(advances)
        return [replace(each, was=self._expected.get(each.queue, each.was)) for each in advances]

    def flush(self) -> None:
        """Commit start offsets even if nothing was read, so that `--from` applies only once, and deferred ones if due."""
        with self.lock:
            if self._is_copy_due and not self._uncommitted:
                self._copy_file()
            elif self._uncommitted or self.has_due_commit:
                self.commit(())
            self._store_finished(adds=False)

    def commit_deferred(self) -> None:
        """Commit the deferred offsets now, and store the calls that have ended above them."""
        with self.lock:
            if self._deferred:
                self._deferred = self._still_deferred(self._read_stored(self._context.store.snapshot()))
            if self._deferred:
                self.commit(())
            if self._is_copy_stale:
                self._copy_file()
            self._store_finished(adds=True)

    def _read_truncations(self, snapshot: Snapshot) -> None:
        earlier, self._truncations = self._truncations, KnownTruncations.before(snapshot)
        if earlier is not None and earlier.rows != self._truncations.rows:
            self.finished = self._nothing_finished()  # other messages may have their offsets now

    def _nothing_finished(self) -> FinishedAhead:
        return FinishedAhead(self._group, self._client_id, self.follows_store)

    def _store_finished(self, adds: bool) -> None:
        if self.finished.may_write(adds):
            self._context.commit(
                lambda snapshot: self.finished.plan(snapshot, adds) if self._may_commit(snapshot) else Plan()
            )

    def _copy_file(self) -> None:
        self._is_copy_stale = False
        self._copied_at = time.monotonic()
        self._context.commit(self._plan_copy)

    def _plan_copy(self, snapshot: Snapshot) -> Plan:
        if not self._may_commit(snapshot):
            return Plan()
        stored = self._read_stored(snapshot)
        offsets = {queue: stored[queue].next_offset for queue in self.client.queues if queue in stored}
        return plan_copy(snapshot, self._group, self._client_id, offsets, self._context.now_ms)

    def commit_in_flight(
        self,
        advances: Sequence[OffsetAdvance],
        suspended: Mapping[Queue, Sequence[int]],
        pauses_ms: Mapping[Queue, int],
        before: Mapping[Queue, Waits],
        retried: Mapping[Queue, Collection[int]],
        holding: Collection[Queue] = (),
    ) -> None:
        """Persist which messages now block their queues, and their attempt counts.

        `suspended` has the offsets that just failed. In the `holding` queues, that was RetryLater, which uses no attempt.
        Messages that the consumer has moved past are removed. In a retry queue, other topics have blocking messages too,
        so `retried` has the offsets that this batch delivered.
        """
        now_ms, failed = self._context.now_ms, dict[Queue, Waits]()
        for queue, offsets in suspended.items():
            tries, due_ms = tries_of(before.get(queue, ())), now_ms + pauses_ms[queue]
            used = 0 if queue in holding else 1
            failed[queue] = tuple(
                Wait(offset, tries.get(offset, 0) + used, due_ms, queue in holding) for offset in offsets
            )

        def plan(snapshot: Snapshot) -> Plan:
            if not self._may_commit(snapshot):
                return Plan()
            stored, changes = read_in_flight(snapshot, self._group), dict[Queue, Waits]()
            for each in advances:
                lowest, called = each.next_offset, {*suspended.get(each.queue, ())}
                if each.origin is not None:
                    positions = read_retry_positions(snapshot, self._group)[each.queue]
                    lowest = positions.moved(each.origin, each.next_offset).lowest
                    blocking = (wait.queue_offset for wait in stored.get(each.queue, ()))
                    called.update(offset for offset in blocking if offset in retried[each.queue])
                elif called and self.client.orderly:
                    lowest = sys.maxsize  # the failed call replaces the last one, whatever its size
                # A broadcasting client can be past the message with which another has just held the group.
                kept = [
                    wait
                    for wait in stored.get(each.queue, ())
                    if wait.queue_offset not in called
                    and (
                        wait.queue_offset >= lowest
                        or (self._client_id and wait.holds_group and wait.due_ms > now_ms)
                    )
                ]
                changes[each.queue] = tuple(sorted([*kept, *failed.get(each.queue, ())]))
            # A copy cannot be reset or taken over.
            reached = self._rebased(advances) if self.is_in_store else ()
            return plan_in_flight(snapshot, self._group, changes, reached, self._client_id)

        with self.lock:
            self._context.commit(plan)

    def _first_generation(self, snapshot: Snapshot) -> int:
        return read_first_generation(snapshot, self._group, self._topic) if self.is_in_store else 0

    def _commit_first_offsets(self, snapshot: Snapshot) -> None:
        """Store the initial offsets of all queues atomically when a group consumes for the first time.

        Later, a queue without an offset must therefore be newly created, and is read from its beginning.
        """
        self._read_truncations(snapshot)
        start, selection, committed = self.client.start, self.client.selection, self._read(snapshot)
        queues = queues_started_together(
            snapshot, start, selection, committed, reads_retries=not self._client_id
        )
        topic, generation = self._topic, self._first_generation(snapshot)
        if generation and not (start.ignores_offsets and has_started(topic, committed)):
            own = {queue for queue in self.client.queues if queue[0] == topic} - committed.keys()
            queues = sorted(own.union(queues))
        if not queues:
            return
        advances, skipped = [], 0
        for queue, bounds in read_queues(snapshot, queues).items():
            offset = max(start_offset(snapshot, start, selection, bounds, committed), bounds.min_offset)
            origin = selection.origin_in(queue[0])
            first = generation if queue[0] == topic else 0
            advances.append(
                OffsetAdvance(
                    queue, offset, first, was=offset, is_exclusive=True, origin=origin, is_start=True
                )
            )
            skipped += offset - bounds.min_offset
        if skipped and start.is_default:
            self._context.warn(
                f"Group {self._group} starts at the end of {selection.subscription.topic} and skips "
                f"{plural(skipped, 'existing message')}, because its consume_from_min_enable is false. "
                "`commitlake reset_offsets` rewinds it."
            )
        self.commit(advances)

    def _may_commit(self, snapshot: Snapshot) -> bool:
        """Return False once the group has unsubscribed. Raises StoreError if the log has been truncated since `start`."""
        self._expect_not_truncated(snapshot)
        return not has_unsubscribed(snapshot, self._group, self._topic)

    def _expect_not_truncated(self, snapshot: Snapshot) -> None:
        self.truncations.expect_no_other(snapshot, self._group)

    def _still_deferred(self, stored: Mapping[Queue, Offset]) -> dict[Queue, OffsetAdvance]:
        """Return the deferred offsets, except those of queues that were since reset, unsubscribed or taken over."""
        return {
            queue: each
            for queue, each in self._deferred.items()
            if queue in stored
            and (stored[queue].next_offset, stored[queue].generation) == (each.was, each.generation)
        }

    def _read(self, snapshot: Snapshot) -> dict[Queue, Offset]:
        stored = self._read_stored(snapshot)
        deferred = self._still_deferred(stored)
        return stored | {queue: Offset(each.next_offset, each.generation) for queue, each in deferred.items()}

    def _read_stored(self, snapshot: Snapshot) -> dict[Queue, Offset]:
        if self._file is None:
            return read_offsets(snapshot, self._group, self._client_id, self.client.selection.origin)
        offsets = read_broker_offsets(self._file, snapshot.store.settings["brokerName"])
        return {queue: Offset(offset) for queue, offset in offsets.items()}
