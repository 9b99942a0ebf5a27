"""The consume loop of a client whose listener runs in Spark tasks or on the driver: fetch a batch, deliver and settle it."""

import math
import time
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from commitlake.pipelines.engine.plugins.call_runner import STOP_CHECK_SECONDS
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.batch_outcome import BatchOutcome, uncommitted
from commitlake.pipelines.messaging.consume.client_reader import (
    ClientReader,
    invalid_result,
    lost_queue_warning,
)
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch, QueueRange, next_ranges
from commitlake.pipelines.messaging.consume.flow import first_in_line
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob
from commitlake.pipelines.messaging.consume.listeners.distribution import Distribution, is_unordered
from commitlake.pipelines.messaging.consume.listeners.task_results import BatchStaging
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.tracing import trace_deliveries
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.reading.query.holds import read_hold_end_ms


class TaskReader(ClientReader):
    """Consumes the messages that one client's queues hold when the reader is created.

    Args:
        must_sort: Sort every batch by queue, so that a poll that ends early leaves no message to be delivered again.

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
        self._is_held = False
        self.send_back_error: StoreError | None = None
        # An unsorted batch that stops early may have delivered offsets beyond an undelivered one. Later batches skip them.
        self._ahead: dict[Queue, np.ndarray] = {}

    @property
    def reached(self) -> dict[Queue, int]:
        """The next offset to read in each of the client's queues."""
        return {**self._position.starts, **self._starts}

    def read(self) -> None:
        """Consume until the queues are drained or the run reaches a limit."""
        run = self._run
        while (batch := self._next_batch()) is not None:
            with BatchStaging(run.context.store) as staging:
                self._consume(batch, staging)
        self._offsets.flush()
        repeated = sum(int((self._ahead[queue] >= self._starts[queue]).sum()) for queue in self._ahead)
        if repeated and self._is_held:
            run.context.warn(
                f"Concurrent calls had passed the held message by {plural(repeated, 'message')}, which the group "
                "delivers again after the hold. Deduplicate external effects by unique_key."
            )
        elif repeated:
            run.context.warn(
                f"The run reached its limit with {plural(repeated, 'message')} delivered ahead of the committed offsets, "
                "because the listener slowed down during a batch. The next run delivers them again."
            )

    def _next_batch(self) -> FetchBatch | None:
        run = self._run
        if run.has_reached_limit() or self._is_held or run.flow.held_until_ms is not None:
            return None
        self._abandon([queue for queue in self._starts if not self._owns(queue)])
        options, is_dataframe = run.options, self._delivery.listener.is_dataframe
        one_round = options.batch_size * max(options.threads, len(self._starts))
        # A split batch must finish in time, however slow the listener is.
        minimum = (
            one_round if self._distribution is Distribution.SPLIT else max(pacing.MIN_ENTRIES, one_round)
        )
        entries = self._pace.entries(
            self._batch_seconds(), pacing.MIN_DATAFRAME_ENTRIES if is_dataframe else minimum
        )
        if not next_ranges(self._starts, self._ends, {}, 1) or run.poll.must_end() or not self._await_rate():
            return None
        # Another instance may have held the group since the poll began.
        context = run.context
        if run.taken_messages and (
            until_ms := read_hold_end_ms(context.store.snapshot(), run.group.group, context.now_ms)
        ):
            run.flow.held_until_ms = until_ms
            return None
        starts = self._starts
        if held_last := run.flow.held_last:
            unread = [queue for queue, start in starts.items() if start < self._ends[queue]]
            starts = {queue: starts[queue] for queue in first_in_line(unread, held_last)}
        max_bytes = math.inf if is_dataframe else self._pace.max_bytes
        return self._fetch(starts, self._ends, entries, max_bytes, self._ahead)

    def _await_rate(self) -> bool:
        """Wait until the rate allows the next batch. Return False if the run or its poll ends first."""
        run = self._run
        while (seconds := run.flow.next_batch_at - time.monotonic()) > 0:
            if run.has_reached_limit() or run.poll.must_end():
                return False
            time.sleep(min(seconds, STOP_CHECK_SECONDS))
        return True

    def _batch_seconds(self) -> float:
        run = self._run
        if run.poll.interval_seconds == math.inf or self._delivery.listener.is_dataframe:
            return run.batch_seconds()
        return min(run.batch_seconds(), pacing.STOPPABLE_BATCH_SECONDS)

    def _consume(self, batch: FetchBatch, staging: BatchStaging) -> None:
        run, began = self._run, time.monotonic()
        batch = self._filtered(batch)
        filter_seconds = time.monotonic() - began
        with GATE.entered():
            outcome = self._delivery.deliver(
                batch,
                self._selection,
                self._position.in_flight,
                self._batch_seconds(),
                staging,
                self._distribution,
            )
        # A sorted batch stops at its deadline, so Spark's fixed overhead need not count against its size.
        seconds = (
            time.monotonic() - began
            if self._pace.is_direct
            else filter_seconds + max(outcome.task_seconds, default=0)
        )
        next_offsets = outcome.next_offsets(batch.ranges)
        self._adapt_pace(
            sum(next_offsets[each.queue] - each.from_offset for each in batch.ranges), seconds, outcome
        )
        run.flow.note_batch(
            outcome.delivered.num_rows,
            max(outcome.task_seconds, default=0),
            outcome.durations.total_seconds,
            len(outcome.task_seconds) * run.options.batch_size,
        )
        self._is_held = bool(outcome.held.num_rows)
        run.tally.add_calls(outcome)
        run.tally.counts.add_filtered(batch, outcome, next_offsets, self._shared)
        run.taken_messages += outcome.delivered.num_rows
        run.taken_bytes += outcome.size_bytes
        if run.trace:
            trace_deliveries(run.context, run.group.group, batch, outcome)
        held: set[Queue] = set()
        try:
            self._send_back(batch.ranges, outcome)
        except StoreError as error:
            self.send_back_error = self.send_back_error or error
            held = {batch.ranges[index].queue for index in outcome.unsent_queues}
            outcome = outcome.before_send_backs()
            next_offsets = outcome.next_offsets(batch.ranges)
        lost = self._commit(batch.ranges, outcome, next_offsets)
        if not run.options.orderly:
            self._remember_ahead(batch.ranges, outcome, next_offsets)
        self._starts.update(next_offsets)
        for queue in held:
            self._ends[queue] = next_offsets[queue]
            self._ahead.pop(queue, None)
        self._abandon(lost)
        self._distribution = self._next_distribution(has_delivered=bool(outcome.delivered.num_rows))
        if outcome.invalid_result is not None:
            self._offsets.flush()
            raise invalid_result(outcome.invalid_result)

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

    def _remember_ahead(
        self, ranges: Sequence[QueueRange], outcome: BatchOutcome, next_offsets: Mapping[Queue, int]
    ) -> None:
        ahead = uncommitted(outcome.delivered, ranges, next_offsets)
        if self._is_held:
            ahead = ahead.join(
                outcome.held.select(ahead.column_names), ahead.column_names, join_type="left anti"
            )
        indexes, offsets = (each.to_numpy() for each in ahead.columns)
        for index in np.unique(indexes).tolist():
            queue = ranges[index].queue
            self._ahead[queue] = np.concatenate(
                [self._ahead.get(queue, offsets[:0]), offsets[indexes == index]]
            )

    def _abandon(self, queues: Collection[Queue]) -> None:
        for queue in sorted(queues):
            del self._starts[queue]
            self._ahead.pop(queue, None)
            self._run.context.warn(lost_queue_warning(queue))
