"""Pull one client's queues into their buffers, and settle the results of their calls."""

import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import FAILED, NO_TIMES, BatchOutcome
from commitlake.pipelines.messaging.consume.client_reader import ClientReader, lost_queue_warning
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import (
    BLOCK_ENTRIES,
    POSITIONS,
    BacklogMap,
    Extent,
    FetchBatch,
    QueueRange,
    fetch_batch,
    next_ranges,
)
from commitlake.pipelines.messaging.consume.fetching.tail import PulledRange
from commitlake.pipelines.messaging.consume.keys.turns import KEY
from commitlake.pipelines.messaging.consume.listeners.batch_job import message_rows
from commitlake.pipelines.messaging.consume.offsets.committed import Offset, read_offsets, tries_of
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.offsets.truncations import KnownTruncations
from commitlake.pipelines.messaging.consume.push.buffer import Progress, QueueBuffer
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, Pulled, Vacancy
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.retries.send_back_failures import SEND_BACK_SECONDS, may_wait
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.skipper import CANDIDATE_COLUMNS
from commitlake.pipelines.messaging.consume.skipping.newer import key_hash
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription, subscriptions_of
from commitlake.pipelines.messaging.consume.tracing import trace_deliveries
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.reading.query.holds import is_paused_or_held
from commitlake.pipelines.reading.query.key_positions import fair_key
from commitlake.pipelines.storage.log.redactions import after_redactions, last_redaction
from commitlake.pipelines.storage.store.snapshot import Snapshot

# The most record bytes in one pull. They pass through the JVM's heap.
MAX_PULL_BYTES = 64 * 1024**2
# Fewer matches than this say little about a filter, so the next pull grows at most tenfold.
_MIN_SAMPLE = 100
# A task of a large pull reads at least this much.
_TASK_BYTES = 8 * 1024**2
# A backlog is mapped for this many pulls ahead, if each takes at least this many blocks per queue.
_MAPPED_PULLS, _MIN_BLOCKS = 20, 10


@dataclass(frozen=True)
class _Basis:
    """The state that a buffer's contents depend on.

    Attributes:
        stored: The queue's committed offset when the poll began.
        redaction: The latest erasure that the buffered messages reflect.
    """

    client: ClientQueues
    stored: Offset
    truncations: object
    lease: object
    redaction: int


class _SendBackError(Exception):
    """Tells a failed send-back from a settlement's other failures, which concern all queues."""

    def __init__(self, error: StoreError) -> None:
        self.error = error


class BufferedReader(ClientReader):
    """Continues with the buffers of the last poll's readers, unless the store has changed under them.

    Attributes:
        queues: The buffers of the queues that the client holds.
    """

    def __init__(
        self,
        run: ConsumerRun,
        offsets: OffsetTracker,
        class_filter: ClassFilter | None,
        pool: MessagePool,
        earlier: Sequence[BufferedReader],
    ) -> None:
        super().__init__(run, offsets, class_filter)
        self._pool = pool
        # Keeps `drop_outdated` from changing the ends while a pull is planned. Its holder may call the pool.
        self._lock = threading.Lock()
        self._map: BacklogMap | None = None
        self.queues: dict[Queue, BufferedQueue] = {}
        self._bases: dict[BufferedQueue, _Basis] = {}
        self._bytes_per_entry: float = max((each._bytes_per_entry for each in earlier), default=0.0)
        known = {queue: basis for each in earlier for queue, basis in each._bases.items()}
        lease, redaction = run.locks and run.locks.lease, last_redaction(self._position.source)
        buffered = pool.queues()
        for queue in self._owned:
            stored = self._position.committed.get(queue, Offset(0))
            basis = _Basis(offsets.client, stored, offsets.truncations.rows, lease, redaction)
            if (each := buffered.get(self._lock_name(queue))) is not None:
                self._drop_if_changed(each, known[each], basis)
            self._attach(queue, basis)

    @property
    def reached(self) -> dict[Queue, int]:
        """The next offset to pull from each of the client's queues that has no buffer."""
        live = {each.queue for each in self._pool.queues().values() if each in self._bases}
        return {queue: start for queue, start in self._position.starts.items() if queue not in live}

    @property
    def has_unsent(self) -> bool:
        """Whether a send-back would make room for a pull."""
        return False

    @property
    def has_sent(self) -> bool:
        """Whether a send-back has succeeded in another thread, and awaits the next settlement."""
        return False

    def wants_more(self) -> bool:
        """Return whether a pull is due."""
        return self._pool.wants_pull(self._buffer_ends())

    def pull(self) -> bool:
        """Fill the buffers that have room. Return False if the run's limits allow no further message."""
        with self._lock:
            vacancies, limits = self._pool.vacancies(self._buffer_ends())
        if not vacancies:
            return True
        starts = {queue: each.start for queue, each in vacancies.items()}
        ends = {queue: each.end for queue, each in vacancies.items()}
        called = {queue: each.called for queue, each in vacancies.items()}
        for queue, finished in self._offsets.finished.by_queue.items():
            if queue in called:
                called[queue] = np.union1d(called[queue], finished[finished >= starts[queue]])
        max_bytes = min(MAX_PULL_BYTES, limits.size_bytes // 2 * len(starts))
        entries = self._entries_in(max_bytes)
        found = self._read_tail(next_ranges(starts, ends, self._generations, entries), max_bytes, called)
        if found is None and (found := self._read_log(starts, ends, entries, max_bytes, called)) is None:
            return False
        pulls = {
            self.queues[each.queue]: self._pulled(each, vacancies[each.queue], found[each]) for each in found
        }
        self._count_taken(each.rows for each in self._pool.add(pulls) if each.rows is not None)
        return True

    def close(self) -> None:
        """Wait for any work that the reader has begun in another thread."""

    def _entries_in(self, max_bytes: int) -> int:
        return min(pacing.MAX_ENTRIES, max(int(0.9 * max_bytes / max(self._bytes_per_entry, 1)), 1))

    def _count_taken(self, added: Iterable[pa.RecordBatch]) -> None:
        for rows in added:
            self._run.taken_messages += rows.num_rows
            self._run.taken_bytes += pc.sum(rows.column("size_bytes")).as_py()

    def settle(self, next_in_seconds: float = math.inf) -> None:
        """See `PushDelivery.settle`. A failed send-back holds its queues until a later settlement, or else raises."""
        pool, tally = self._pool, self._run.tally
        unsettled = pool.unsettled()
        queues = [each for each in self.queues.values() if each in unsettled]
        if failed := [row for each in queues for row in unsettled[each]]:
            if self._may_hold(failed, next_in_seconds):
                queues = [each for each in queues if not unsettled[each]]
            elif time.monotonic() + next_in_seconds < tally.sent_back_at + SEND_BACK_SECONDS:
                queues = [each for each in queues if each.send_back_error is None]
            if any(unsettled[each] for each in queues):
                tally.sent_back_at = time.monotonic()
        try:
            self._settle(queues)
        except _SendBackError as failure:
            with suppress(_SendBackError):  # a call that has failed meanwhile is left to the next settlement
                self._settle(pool.hold_unsent(queues, failure.error))
            if next_in_seconds == math.inf or pool.is_clogged:
                raise failure.error from failure.error.__cause__

    def _settle(self, queues: Sequence[BufferedQueue]) -> None:
        pool, run = self._pool, self._run
        if not (settlements := pool.begin_settlements(queues)):
            return
        ranges = [
            QueueRange(each.queue.queue, each.start, each.end, self._bases[each.queue].stored.generation)
            for each in settlements
        ]
        outcome = outcome_of([each.progress for each in settlements])
        try:
            self._offsets.truncations.expect_no_other(run.context.store.snapshot(), run.group.group)
            try:
                self._send_back(ranges, outcome)
            except StoreError as error:
                raise _SendBackError(error) from error
            if run.trace:
                self._trace(ranges, outcome)
            next_offsets = {each.queue: each.to_offset for each in ranges}
            lost = self._commit(ranges, outcome, next_offsets)
        except BaseException:
            pool.undo_settlements(settlements)
            raise
        self._note_finished(ranges, outcome, next_offsets)
        for queue, skipped in pool.end_settlements(settlements, lost).items():
            run.tally.counts.filtered += 0 if queue in self._shared else skipped
            if queue in lost:
                run.context.warn(lost_queue_warning(queue))

    def drop_outdated(self, snapshot: Snapshot) -> None:
        """Drop the buffered messages that a change in the store affects. Any thread may call this."""
        follows_filter = self._run.follows_filter
        pool, client = self._pool, self._offsets.client
        own = client.selection.subscription
        if is_paused_or_held(snapshot, own.group, self._run.context.now_ms):
            pool.hold()
        live = [each for each in pool.backlog() if each in self._bases]
        if not live:
            return
        stored = read_offsets(snapshot, own.group, client.offsets_id, client.selection.origin)
        current = subscriptions_of(snapshot, own.group, own.topic)
        is_refiltered = follows_filter and any(
            replace(each, sub_version=own.sub_version) != own for each in current
        )
        is_truncated = KnownTruncations.before(snapshot).rows != self._offsets.truncations.rows
        is_void = is_truncated or (follows_filter and not current)
        redaction = last_redaction(
            snapshot if client.source.uri == snapshot.store.uri else client.source.snapshot()
        )
        with self._lock:
            if is_refiltered:
                self._ends = dict.fromkeys(self._ends, 0)  # the next poll has the new filter
            for each in live:
                queue, basis = each.queue, self._bases[each]
                now = stored.get(queue, basis.stored) if self._offsets.is_in_store else basis.stored
                is_moved = now.next_offset > max(pool.next_offset(each), basis.stored.next_offset)
                if is_void or is_moved or now.generation > basis.stored.generation:
                    pool.discard(each)
                    self._run.context.warn(lost_queue_warning(queue))
                elif is_refiltered or redaction > basis.redaction or not self._owns(queue):
                    self._bases[each] = replace(basis, redaction=max(redaction, basis.redaction))
                    pool.rewind(each)

    def _may_hold(self, failed: Sequence[Mapping[str, Any]], seconds: float) -> bool:
        run = self._run
        if not run.sends_back or run.context.fixed_now_ms is not None or self._pool.is_clogged:
            return False
        since = time.monotonic() - run.tally.sent_back_at
        return may_wait(failed, self._with_delays, run.context.now_ms, since, seconds)

    def _read_tail(
        self, ranges: Sequence[QueueRange], max_bytes: int, called: Mapping[Queue, np.ndarray]
    ) -> dict[QueueRange, PulledRange] | None:
        """Take the messages from the job's shared pull. Return None if they need a query of their own."""
        run = self._run
        if (
            run.tail is None
            or not self._position.is_ahead
            or self._class_filter is not None
            or self._leftovers is not None
            or run.options.newest_only
            or run.remaining() != (None, None)
            or any(len(each) for each in called.values())
        ):
            return None
        found = run.tail.read(
            after_redactions(self._position.source), ranges, self._selection, self._claimant
        )
        if found is None or sum(each.rows.nbytes for each in found if each.rows is not None) > max_bytes:
            return None
        tags = [each.tags for each in found if each.tags is not None]
        run.tags.expect_intended(self._position.source, self._selection.subscription, tags)
        skipped = self._skipper.decide_pulled(ranges, partial(_candidates_of, found))
        self._clearance = skipped.clearance
        return {
            span: each.without(skipped.offsets[span.queue]) if span.queue in skipped.offsets else each
            for span, each in zip(ranges, found, strict=True)
        }

    def _read_log(
        self,
        starts: Mapping[Queue, int],
        ends: Mapping[Queue, int],
        entries: int,
        max_bytes: int,
        called: Mapping[Queue, np.ndarray],
    ) -> dict[QueueRange, PulledRange] | None:
        """Fetch a batch and collect it. Return None if the run's limits allow no further message."""
        if (batch := self._fetch(starts, ends, entries, max_bytes, called)) is None:
            return None
        self._bytes_per_entry = batch.size_bytes / sum(each.messages for each in batch.ranges)
        return self._collect(batch)[1]

    def _collect(self, batch: FetchBatch) -> tuple[FetchBatch, dict[QueueRange, PulledRange]]:
        """Apply the class filter, which may shorten the batch's ranges, and collect the messages."""
        if self._class_filter is None and batch.size_bytes >= 2 * _TASK_BYTES:
            cores = self._run.context.spark.sparkContext.defaultParallelism
            batch = batch.in_tasks(min(batch.size_bytes // _TASK_BYTES, cores))
        batch = self._filtered(batch)
        topic = self._selection.subscription.topic
        keys = [key_hash("stored_properties", topic)] if self._run.options.newest_only else []
        if (fair_by := self._run.options.fair_by) is not None:
            keys.append(fair_key(fair_by, "stored_properties").alias(KEY))
        rows = _by_queue(message_rows(batch).select("*", *keys).toArrow())  # at most `max_bytes` of records
        return batch, {
            each: PulledRange(
                rows.get(index), batch.already.filter(pc.field("queue") == index)["queue_offset"].to_numpy()
            )
            for index, each in enumerate(batch.ranges)
        }

    def _known_extent(self, ranges: Sequence[QueueRange], max_bytes: float) -> Extent | None:
        extent = None if self._map is None else self._map.extent_of(ranges)
        if extent is None and not self._selection.has_codes:
            entries = sum(each.messages for each in ranges)
            starts = {each.queue: each.from_offset for each in ranges}
            ahead = next_ranges(starts, self._ends, {}, min(_MAPPED_PULLS * entries, pacing.MAX_ENTRIES))
            # Whole blocks must add little to a pull, and several pulls must follow.
            if (
                entries >= _MIN_BLOCKS * BLOCK_ENTRIES * len(ranges)
                and sum(each.messages for each in ahead) >= 2 * entries
            ):
                self._map = BacklogMap(
                    after_redactions(self._position.source), ahead, self._position.is_ahead
                )
                extent = self._map.extent_of(ranges)
        return extent if extent is not None and extent.size_bytes <= max_bytes else None

    def _drop_if_changed(self, queue: BufferedQueue, before: _Basis, basis: _Basis) -> None:
        if before.stored.generation != basis.stored.generation or before.truncations != basis.truncations:
            self._pool.discard(queue)
        elif (
            before.client != basis.client
            or before.lease is not basis.lease
            or before.redaction < basis.redaction
        ):
            self._pool.rewind(queue)

    def _attach(self, queue: Queue, basis: _Basis) -> None:
        locks, name = self._run.locks, self._lock_name(queue)
        held_until = (lambda: math.inf) if locks is None else partial(locks.held_until, name, basis.lease)
        attached = self._pool.attach(
            BufferedQueue(
                name,
                queue,
                self._new_buffer(queue),
                self._selection.retry_topics,
                held_until,
                self._ends[queue],
                basis.stored.generation,
                urgency=self._urgency.get(queue),
            )
        )
        self.queues[queue] = attached
        self._bases[attached] = basis

    def _new_buffer(self, queue: Queue) -> QueueBuffer:
        return QueueBuffer(self._position.starts[queue])

    def _buffer_ends(self) -> dict[BufferedQueue, int]:
        return {each: self._ends[queue] for queue, each in self.queues.items()}

    def _pulled(self, span: QueueRange, vacancy: Vacancy, found: PulledRange) -> Pulled:
        entries_per_message = None
        has_gaps = span.queue in self._shared or span.queue in self._position.keys or self._run.skips.has_any
        if has_gaps or not self._selection.is_all:
            messages = 0 if found.rows is None else found.rows.num_rows
            entries_per_message = max(span.messages / max(messages, _MIN_SAMPLE), 1)
        already = np.setdiff1d(found.already, vacancy.called)
        tries = tries_of(self._position.in_flight.get(span.queue, ()))
        return Pulled(
            vacancy, found.rows, span.to_offset, already, tries, entries_per_message, self._clearance
        )

    def _trace(self, ranges: Sequence[QueueRange], outcome: BatchOutcome) -> None:
        if outcome.delivered.num_rows:
            end = pc.max(outcome.delivered.column("queue_offset")).as_py() + 1
            own = self._selection.subscription
            everything = replace(self._selection, subscription=Subscription(own.group, own.topic))
            covering = [replace(each, to_offset=end) for each in ranges]
            batch = fetch_batch(
                self._position.source, covering, None, everything, reads_ahead=self._position.is_ahead
            )
            trace_deliveries(self._run.context, own.group, batch, outcome)


def _candidates_of(pulled: Sequence[PulledRange]) -> pa.Table:
    """Select CANDIDATE_COLUMNS from the tail's messages."""
    tables = [
        with_values(pa.table(each.rows), queue=index, age_start_ms=pa.array(each.age_start_ms)).select(
            CANDIDATE_COLUMNS
        )
        for index, each in enumerate(pulled)
        if each.rows is not None
    ]
    return pa.concat_tables(tables, promote_options="permissive") if tables else pa.table({})


def _by_queue(rows: pa.Table) -> dict[int, pa.RecordBatch]:
    """Split a pull by queue index, sorted by offset. Each part is a copy, so that a slow queue keeps only its own rows."""
    if not rows.num_rows:
        return {}
    (batch,) = rows.combine_chunks().to_batches()
    order = pc.sort_indices(batch, [(name, "ascending") for name in POSITIONS.names]).to_numpy()
    indexes, firsts = np.unique(batch.column("queue").to_numpy()[order], return_index=True)
    batch = batch.drop_columns("queue")
    return {
        index: batch.take(own)
        for index, own in zip(indexes.tolist(), np.split(order, firsts[1:]), strict=True)
    }


def outcome_of(queues: Sequence[Progress]) -> BatchOutcome:
    offsets = [np.concatenate([np.empty(0, np.int64), *each.delivered]) for each in queues]
    indexes = np.repeat(np.arange(len(queues)), [len(each) for each in offsets])
    failed = [row | {"queue": index} for index, each in enumerate(queues) for row in each.failed]
    return BatchOutcome(
        pa.table([indexes, np.concatenate(offsets)], schema=POSITIONS),
        pa.Table.from_pylist(failed, FAILED),
        POSITIONS.empty_table(),
        0,
        [],
        times=np.concatenate([NO_TIMES, *(times for each in queues for times in each.times)]),
    )
