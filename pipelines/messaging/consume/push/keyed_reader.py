"""Pull one client's queues for a group with `fair_by`, and settle its calls without delaying the pulls."""

import math
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.client_reader import lost_queue_warning
from commitlake.pipelines.messaging.consume.fetching.batches import QueueRange, next_ranges
from commitlake.pipelines.messaging.consume.key_reader import MAX_PENDING, KeyReader
from commitlake.pipelines.messaging.consume.keys.backlog import NO_ENTRIES, KeyedBacklog, Request
from commitlake.pipelines.messaging.consume.keys.survey import entries_of, fetch_entries
from commitlake.pipelines.messaging.consume.keys.turns import KEY, NO_KEYS
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.push.buffer import QueueBuffer
from commitlake.pipelines.messaging.consume.push.buffered_reader import (
    MAX_PULL_BYTES,
    BufferedReader,
    outcome_of,
)
from commitlake.pipelines.messaging.consume.push.keyed_buffer import KeyedBuffer, keyed
from commitlake.pipelines.messaging.consume.push.keyed_pool import KeyedPool
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, Settlement
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.retries.send_back_failures import (
    SEND_BACK_SECONDS,
    send_back_failures,
)
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.tracing import trace_deliveries
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import spark_thread_pool

# An urgent queue whose keys have needed no survey for this long is slower than its pulls.
_URGENT_SECONDS = 2.0


@dataclass(frozen=True)
class _Sending:
    """Call results whose failures another thread is sending back. Closing `thread` waits for it."""

    settlements: Sequence[Settlement]
    outcome: BatchOutcome
    counts: Future[dict[str, int]]
    thread: ExitStack


class KeyedReader(BufferedReader):
    """Fills `KeyedBuffer`s. While no key lags, it pulls whole ranges as any group does."""

    _pool: KeyedPool

    def __init__(
        self,
        run: ConsumerRun,
        offsets: OffsetTracker,
        class_filter: ClassFilter | None,
        pool: KeyedPool,
        earlier: Sequence[BufferedReader],
    ) -> None:
        super().__init__(run, offsets, class_filter, pool, earlier)
        own = (each for each in earlier if isinstance(each, KeyedReader) and each._offsets is offsets)
        self._sending: _Sending | None = next((each._sending for each in own), None)
        with pool.lock:
            for queue, each in self.queues.items():
                keyed(each).backlog.adopt(self._keys.rule_of(queue))

    @cached_property
    def _keys(self) -> KeyReader:
        return KeyReader(
            self._run,
            self._offsets,
            self._position,
            self._skipper,
            self._current_ends,
            self._urgency,
            self._pool.lock,
        )

    @property
    def has_unsent(self) -> bool:
        return self._sending is not None or any(
            self._pool.unsettled().get(each) for each in self.queues.values()
        )

    def wants_more(self) -> bool:
        later = self._outranked()
        return self._pool.wants_pull(
            {each: end for each, end in self._buffer_ends().items() if each.queue not in later}
        )

    def pull(self) -> bool:
        pool, ends = self._pool, self._current_ends()
        queues = {queue: each for queue, each in self.queues.items() if pool.is_read(each)}
        backlogs = {queue: keyed(each).backlog for queue, each in queues.items()}
        with pool.lock:
            has_listed = any(each.has_listed for each in backlogs.values())
        has_pulled = not has_listed and self._pull_ahead(queues, ends)
        held = pool.held_keys()
        if not has_pulled:
            self._keys.survey(backlogs, held, pool.capacity())
        later = self._outranked()
        queues = {queue: each for queue, each in queues.items() if queue not in later}
        with pool.lock:
            epochs = {queue: each.buffer.epoch for queue, each in queues.items()}
            unfetched = {queue: pool.fetchable(each, ends[queue], held) for queue, each in queues.items()}
        if (chosen := self._keys.choose(unfetched, MAX_PENDING, MAX_PULL_BYTES, math.inf)) is None:
            return not any(map(len, unfetched.values()))
        batch, found = self._collect(self._cleared(self._keys.fetch(chosen.entries)))
        fetched = {}
        for each in batch.ranges:  # a class filter that raises shortens them
            asked, rows = chosen.entries[each.queue]["offset"], found[each].rows
            asked = asked[asked < each.to_offset]
            fetched[queues[each.queue]] = rows, asked, epochs[each.queue]
            matched = len(found[each].already) + (0 if rows is None else rows.num_rows)
            self._keys.note_passed(each.queue, len(asked), min(matched, len(asked)), NO_KEYS)
        self._count_taken(pool.add_fetched(fetched, self._clearance))
        return True

    def settle(self, next_in_seconds: float = math.inf) -> None:
        """Send the failures back in another thread, and commit the positions. Without a next settlement, wait for both."""
        is_last = next_in_seconds == math.inf or self._pool.is_clogged
        error = self._end_sending(waits=is_last)
        if self._sending is None and (error is None or is_last):
            if not is_last and self.has_unsent:
                self._commit_positions()  # steady failures leave no other moment for it
            self._begin_sending(next_in_seconds)
            error = self._end_sending(waits=is_last)
        self._commit_positions()
        if error is not None and is_last:
            raise error

    def drop_outdated(self, snapshot: Snapshot) -> None:
        super().drop_outdated(snapshot)
        self._run.flow.read_key_holds(snapshot, self._run.group.group)
        self._pool.obey_holds()

    @property
    def has_sent(self) -> bool:
        sending = self._sending
        return sending is not None and sending.counts.done() and sending.counts.exception() is None

    def close(self) -> None:
        if (sending := self._sending) is not None:
            self._sending = None
            sending.thread.close()

    def _new_buffer(self, queue: Queue) -> QueueBuffer:
        context = self._run.context
        backlog = KeyedBacklog(self._keys.positions_of(queue), self._keys.rule_of(queue))
        return KeyedBuffer(backlog, lambda: context.now_ms)

    def _outranked(self) -> set[Queue]:
        """Select the queues that wait for a more urgent one. They may use the threads that a slow urgent key leaves idle."""
        pool = self._pool
        if not self._urgency:
            return set()
        backlogs = {queue: keyed(each).backlog for queue, each in self.queues.items() if pool.is_read(each)}
        seconds = _URGENT_SECONDS if self._run.remaining() == (None, None) else math.inf
        return self._keys.outranked(backlogs, pool.held_keys(), pool.capacity(), seconds)

    def _current_ends(self) -> dict[Queue, int]:
        with self._lock:
            return dict(self._ends)

    def _pull_ahead(self, queues: Mapping[Queue, BufferedQueue], ends: Mapping[Queue, int]) -> bool:
        """Move the fronts without a survey, if the job's shared pull has the messages or if no key lags.

        Returns whether the next pull can probably do the same.
        """
        run, pool = self._run, self._pool
        backlogs = {queue: keyed(each).backlog for queue, each in queues.items()}
        with pool.lock:
            held, capacity = pool.held_keys(), pool.capacity()
            starts = {
                queue: each.front
                for queue, each in backlogs.items()
                if each.is_front_due(ends[queue], held, capacity)
            }
            within = {
                queue: min(ends[queue], at + backlogs[queue].room(held, capacity))
                for queue, at in starts.items()
            }
            epochs = {queue: each.buffer.epoch for queue, each in queues.items()}
            is_plain = not self._urgency and not any(len(each.lagging_keys) for each in backlogs.values())
            max_bytes = min(MAX_PULL_BYTES, sum(pool.free_bytes(queues[queue]) for queue in starts))
        if max_bytes <= 0 or self._offsets.finished.by_queue or run.remaining() != (None, None):
            return False
        found = self._read_tail(next_ranges(starts, ends, self._generations, MAX_PENDING), max_bytes, {})
        if found is None and is_plain and self._class_filter is None and not run.skips.has_any:
            found = self._read_log(starts, within, self._entries_in(max_bytes), max_bytes, {})
        # A range's count must include the messages that need no call, because its surveys find them again.
        if found is None or any(len(each.already) for each in found.values()):
            return False
        fetched = {}
        for span, pulled in found.items():
            backlog, rows, entries = backlogs[span.queue], pulled.rows, NO_ENTRIES
            if rows is not None:
                rows = rows if KEY in rows.column_names else self._keys.with_keys(rows)
                entries = entries_of(rows.rename_columns({KEY: "key"}).append_column("source", rows[KEY]))
            with pool.lock:
                backlog.admit(Request(span.from_offset, span.to_offset, (), NO_KEYS), entries, held, capacity)
                new, older = (
                    pool.fetchable(queues[span.queue], span.to_offset, held),
                    backlog.unfetched(span.from_offset, held),
                )
            asked = new["offset"][~np.isin(new["key"], older["key"])]  # a key's messages keep their order
            passed = entries["key"][entries["offset"] < backlog.front]
            self._keys.note_passed(span.queue, backlog.front - span.from_offset, len(passed), passed)
            if rows is not None and len(asked) < rows.num_rows:
                rows = rows.filter(np.isin(entries["offset"], asked)) if len(asked) else None
            fetched[queues[span.queue]] = rows, asked, epochs[span.queue]
        self._count_taken(pool.add_fetched(fetched, self._clearance))
        # Surveys pass a selective filter's other messages, and large bodies, much faster.
        messages = sum(each.rows.num_rows for each in found.values() if each.rows is not None)
        is_dense = 2 * messages >= sum(within[queue] - at for queue, at in starts.items())
        return is_plain and is_dense and not any(len(each.lagging_keys) for each in backlogs.values())

    def _begin_sending(self, next_in_seconds: float) -> None:
        run, pool, unsettled = self._run, self._pool, self._pool.unsettled()
        queues = [
            each for each in self.queues.values() if each in unsettled and each.buffer.progress.delivered
        ]
        if not queues:
            return
        if failed := [row for each in queues for row in unsettled[each] if not row["is_suspended"]]:
            has_failed = any(each.send_back_error for each in queues)
            is_recent = time.monotonic() + next_in_seconds < run.tally.sent_back_at + SEND_BACK_SECONDS
            if (self._may_hold(failed, next_in_seconds) and not pool.awaits_send_back) or (
                has_failed and is_recent
            ):
                return
            run.tally.sent_back_at = time.monotonic()
        with pool.lock:
            settlements = pool.begin_settlements(queues)
            for each in queues:
                keyed(each).unsent += 1
        outcome, thread = outcome_of([each.progress for each in settlements]), ExitStack()
        ranges = [QueueRange(each.queue, 0, 0, each.generation) for each in queues]

        def send() -> dict[str, int]:
            self._offsets.truncations.expect_no_other(run.context.store.snapshot(), run.group.group)
            return send_back_failures(run, self._selection.subscription.topic, outcome, ranges)

        if failed:
            counts = thread.enter_context(spark_thread_pool(run.context.spark)).submit(send)
            counts.add_done_callback(self._wake_if_sent)
        else:
            counts = Future()
            counts.set_result({})
        self._sending = _Sending(settlements, outcome, counts, thread)

    def _wake_if_sent(self, counts: Future[dict[str, int]]) -> None:
        """After a failure, an early poll would only repeat it."""
        if not counts.cancelled() and counts.exception() is None:
            self._pool.note_send_back_ended()

    def _end_sending(self, waits: bool) -> StoreError | None:
        """Apply the result of a send-back that has ended. Return its error, after which the failures await the next one."""
        pool, sending = self._pool, self._sending
        if sending is None or not (waits or sending.counts.done()):
            return None
        with sending.thread:  # an interruption cancels its Spark jobs
            failure = sending.counts.exception()
        self._sending = None
        with pool.lock:
            if failure is not None:
                pool.undo_settlements(sending.settlements)
            for each in sending.settlements:
                buffer = keyed(each.queue)
                buffer.unsent -= 1
                each.queue.send_back_error = failure if isinstance(failure, StoreError) else None
                if failure is None:
                    buffer.note_sent(each.progress)
            pool.notify()
        if failure is not None:
            if isinstance(failure, StoreError):
                return failure
            raise failure
        self._count_sent(sending.outcome, sending.counts.result())
        self._run.tally.log.kept(sending.outcome.held, holds_key=True)
        if self._run.trace:
            self._trace_keyed(sending)
        return None

    def _trace_keyed(self, sending: _Sending) -> None:
        entries = {}
        with self._pool.lock:
            for each in sending.settlements:
                traced, count = keyed(each.queue).traced, len(each.progress.delivered)
                entries[each.queue.queue] = np.unique(np.concatenate(traced[:count]))
                del traced[:count]
        if entries:
            batch = fetch_entries(self._position, self._selection, None, entries)
            trace_deliveries(self._run.context, self._run.group.group, batch, sending.outcome)

    def _commit_positions(self) -> None:
        run, pool = self._run, self._pool
        with pool.lock:
            live = pool.queues().values()
            changed = [
                each for each in self.queues.values() if each in live and keyed(each).backlog.has_changed
            ]
            has_hold = any(keyed(each).backlog.has_new_hold for each in changed)
            # A commit would wait for the store's lock, which the send-back needs too.
            if not changed or (self._sending is not None and not has_hold):
                return
            positions = {
                each: keyed(each).backlog.positions(run.flow.time_of_holds(run.context.now_ms))
                for each in changed
            }
        try:
            lost = self._commit_keys(
                {each.queue: own for each, own in positions.items()}, may_defer=not has_hold
            )
        except BaseException:
            for each in changed:
                keyed(each).backlog.has_changed = True
            raise
        with pool.lock:
            for each, own in positions.items():
                keyed(each).backlog.settled, each.buffer.settled_to = own, own.lowest
                if each.queue in lost:
                    pool.discard(each)
                    run.context.warn(lost_queue_warning(each.queue))
            pool.notify()
