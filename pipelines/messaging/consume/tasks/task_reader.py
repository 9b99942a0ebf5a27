"""The consume loop of a client whose listener runs in Spark tasks or on the driver: fetch a batch, deliver and settle it."""

import math
import time
from collections.abc import Collection, Iterator

from commitlake.pipelines.engine.plugins.call_runner import STOP_CHECK_SECONDS
from commitlake.pipelines.engine.plugins.permits import UNANSWERED_SECONDS
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome
from commitlake.pipelines.messaging.consume.client_reader import (
    ClientReader,
    invalid_result,
    lost_queue_warning,
)
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch, next_ranges
from commitlake.pipelines.messaging.consume.flow import first_in_line
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob, KeyedRows
from commitlake.pipelines.messaging.consume.listeners.distribution import Distribution, is_unordered
from commitlake.pipelines.messaging.consume.listeners.task_results import BatchStaging
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.priorities import outranked
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.tasks.batch_watch import BatchWatch
from commitlake.pipelines.messaging.consume.tracing import trace_deliveries
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.reading.query.holds import is_paused, read_hold_end_ms

_UNREACHABLE_WARNING = (
    f"Spark's tasks cannot reach the driver over UDP, so each batch ends after {UNANSWERED_SECONDS:g} s in case the group "
    "is paused or a message is cancelled. For full throughput, allow UDP from the executors to spark.driver.host."
)


class TaskReader(ClientReader):
    """Consumes the messages that one client's queues hold when the reader is created.

    Args:
        must_sort: Sort every batch by queue, so that a poll that ends early leaves no gaps.

    Attributes:
        send_back_error: Why failed messages could not be sent back. Their queues were read no further.
    """

    def __init__(
        self,
        run: ConsumerRun,
        offsets: OffsetTracker,
        class_filter: ClassFilter | None,
        delivery: BatchJob,
        must_sort: bool = False,
    ) -> None:
        super().__init__(run, offsets, class_filter)
        self._delivery = delivery
        self._must_sort = must_sort
        self._starts = {queue: self._position.starts[queue] for queue in self._owned}
        self._pace = pacing.Pace()
        self._distribution = Distribution.SORTED
        self._is_held = self._has_called = False
        self.send_back_error: StoreError | None = None
        # The last batch was outdated before its first call.
        self._was_starved = False
        self._expects_cancellations = False

    @property
    def reached(self) -> dict[Queue, int]:
        """The next offset to read in each of the client's queues."""
        return {**self._position.starts, **self._starts}

    def read(self) -> Iterator[None]:
        """Consume until the queues are drained or the run reaches a limit. Yield after each batch."""
        run = self._run
        while self._may_fetch():
            fetched_at = time.monotonic()
            if (batch := self._next_batch()) is None:
                break
            with BatchStaging(run.context.store) as staging:
                watch = self._watch_for(batch, fetched_at)
                self._consume(batch, staging, watch)
            self._expects_cancellations |= watch.is_revoked
            yield
        self._offsets.flush()

    def _may_fetch(self) -> bool:
        run = self._run
        if run.has_reached_limit() or self._is_held or run.flow.held_until_ms is not None:
            return False
        self._abandon([queue for queue in self._starts if not self._owns(queue)])
        if not next_ranges(self._starts, self._ends, {}, 1) or run.poll.must_end() or not self._await_rate():
            return False
        # The group may have been paused, or held by another instance, since the poll began.
        snapshot = run.context.store.snapshot()
        if self._has_called and self.must_yield(snapshot):
            return False
        run.flow.held_until_ms = read_hold_end_ms(snapshot, run.group.group, run.context.now_ms)
        return run.flow.held_until_ms is None and not is_paused(snapshot, run.group.group)

    def _next_batch(self) -> FetchBatch | None:
        run = self._run
        options, is_dataframe = run.options, self._delivery.listener.is_dataframe
        one_round = options.batch_size * max(options.threads, len(self._starts))
        # A split batch must finish in time, however slow the listener is.
        minimum = (
            one_round if self._distribution is Distribution.SPLIT else max(pacing.MIN_ENTRIES, one_round)
        )
        entries = self._pace.entries(
            run.batch_seconds(), pacing.MIN_DATAFRAME_ENTRIES if is_dataframe else minimum
        )
        unread = [queue for queue, start in self._starts.items() if start < self._ends[queue]]
        waiting = outranked(unread, unread, self._urgency)
        first = first_in_line([queue for queue in unread if queue not in waiting], run.flow.held_last)
        starts = {queue: self._starts[queue] for queue in first}
        max_bytes = math.inf if is_dataframe else self._pace.max_bytes
        return self._fetch(starts, self._ends, entries, max_bytes, self._offsets.finished.by_queue)

    def _await_rate(self) -> bool:
        """Wait until the rate allows the next batch. Return False if the run or its poll ends first."""
        run = self._run
        while (seconds := run.flow.next_batch_at - time.monotonic()) > 0:
            if run.has_reached_limit() or run.poll.must_end():
                return False
            time.sleep(min(seconds, STOP_CHECK_SECONDS))
        return True

    def _watch_for(self, batch: FetchBatch, fetched_at: float) -> BatchWatch:
        """Once a cancellation has ended a batch, it is worth a query to ignore those of other messages."""
        origins = None
        if self._expects_cancellations and not self._delivery.listener.is_dataframe:
            origins = batch.rows.select("origin_offset", "physical_offset").toArrow().to_batches()
        return BatchWatch(self._run, self._clearance, origins, fetched_at, self._was_starved, self.must_yield)

    def _consume(self, batch: FetchBatch, staging: BatchStaging, watch: BatchWatch) -> None:
        run, began = self._run, time.monotonic()
        batch = self._filtered(batch)
        filter_seconds = time.monotonic() - began
        keyed = self._keyed_rows(batch)
        with GATE.entered():
            if not watch.may_begin():
                self._was_starved = True
                return
            outcome = self._delivery.deliver(
                batch,
                self._selection,
                self._position.in_flight,
                run.batch_seconds(),
                staging,
                watch.watching(),
                self._distribution,
                keyed,
            )
        self._has_called = True
        self._was_starved = bool(outcome.pending.num_rows and not outcome.delivered.num_rows)
        if outcome.delivered.num_rows and not (watch.was_asked or self._delivery.listener.is_dataframe):
            self._must_sort = True  # otherwise each wave of tasks would prolong the batch
            run.context.warn_once(_UNREACHABLE_WARNING)
        # A sorted batch stops at its deadline, so Spark's fixed overhead need not count against its size.
        seconds = (
            time.monotonic() - began
            if self._pace.is_direct
            else filter_seconds + max(outcome.task_seconds, default=0)
        )
        run.flow.note_batch(
            outcome.delivered.num_rows,
            max(outcome.task_seconds, default=0),
            outcome.durations.total_seconds,
            len(outcome.task_seconds) * run.options.batch_size,
        )
        run.tally.add_calls(outcome)
        run.taken_messages += outcome.delivered.num_rows
        run.taken_bytes += outcome.size_bytes
        if run.trace:
            trace_deliveries(run.context, run.group.group, batch, outcome)
        self._settle(batch, outcome, seconds)
        if outcome.invalid_result is not None:
            self._offsets.flush()
            raise invalid_result(outcome.invalid_result)

    def _keyed_rows(self, batch: FetchBatch) -> KeyedRows | None:
        return None

    def _settle(self, batch: FetchBatch, outcome: BatchOutcome, seconds: float) -> None:
        """Send back a batch's failures, commit its offsets, and size the next batch from the `seconds` that it took."""
        next_offsets = outcome.next_offsets(batch.ranges)
        if not self._was_starved:
            passed = sum(next_offsets[each.queue] - each.from_offset for each in batch.ranges)
            self._adapt_pace(max(passed, outcome.delivered.num_rows), seconds, outcome)
        self._is_held = bool(outcome.held.num_rows)
        self._run.tally.counts.add_filtered(batch, outcome, next_offsets, self._shared)
        held: set[Queue] = set()
        try:
            self._send_back(batch.ranges, outcome)
        except StoreError as error:
            self.send_back_error = self.send_back_error or error
            held = {batch.ranges[index].queue for index in outcome.unsent_queues}
            outcome = outcome.before_send_backs()
            next_offsets = outcome.next_offsets(batch.ranges)
        lost = self._commit(batch.ranges, outcome, next_offsets)
        self._note_finished(batch.ranges, outcome, next_offsets, unsent=held)
        self._starts.update(next_offsets)
        for queue in held:
            self._ends[queue] = next_offsets[queue]
        self._abandon(lost)
        self._distribution = self._next_distribution(has_delivered=bool(outcome.delivered.num_rows))

    def _adapt_pace(self, entries: int, seconds: float, outcome: BatchOutcome) -> None:
        options, delivered = self._run.options, outcome.delivered.num_rows
        must_sort = options.orderly or options.threads > 1 or outcome.pending.num_rows or not delivered
        self._pace = self._pace.after(
            entries, seconds, None if must_sort or self._must_sort else sum(outcome.task_seconds) / delivered
        )

    def _next_distribution(self, has_delivered: bool) -> Distribution:
        """Only a batch that follows one that has timed the listener can be sized to finish in time."""
        if self._pace.is_direct:
            return Distribution.DIRECT
        has_unordered = any(
            start < self._ends[queue]
            and is_unordered(queue[0], self._selection.retry_topics, self._run.options)
            for queue, start in self._starts.items()
        )
        may_split = has_unordered and has_delivered and not self._must_sort
        return Distribution.SPLIT if may_split else Distribution.SORTED

    def _abandon(self, queues: Collection[Queue]) -> None:
        for queue in sorted(queues):
            del self._starts[queue]
            self._run.context.warn(lost_queue_warning(queue))
