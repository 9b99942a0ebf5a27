"""The Spark task that delivers one partition of a batch to a listener (docs/rocketmq/consume-filter-ha.md 2.6, 2.7)."""

import math
import pickle
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import TaskContext

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.call_threads import CallThreads
from commitlake.pipelines.messaging.consume.calls import (
    ALL_SUCCEEDED,
    Call,
    ListenerOutcome,
    PickledListener,
    open_listener,
)
from commitlake.pipelines.messaging.consume.fetch import POSITIONS
from commitlake.pipelines.messaging.consume.isolation import open_isolated_listener
from commitlake.pipelines.messaging.consume.offsets import Queue
from commitlake.pipelines.messaging.consume.outcomes import FAILED, BatchOutcome
from commitlake.pipelines.storage.log.message import Columns, StoredMessage
from commitlake.pipelines.storage.rocketmq.settings import MAX_UNPACKED_BYTES
from commitlake.pipelines.storage.views.retries import original_topic

# Message columns that are constant per queue, and therefore not sent to Python.
QUEUE_COLUMNS = ("topic", "queue_id", "max_unpacked_bytes")
# A task stops early once it holds this much error text, which bounds the driver's memory.
MAX_ERROR_CHARS = 32 * 1024**2


@dataclass(frozen=True)
class ListenerTask:
    """The listener, queues and time limits that are sent to each Spark task that delivers messages.

    Attributes:
        queues: The queue of each index in the `queue` column.
        seconds: Stop starting listener calls after this long. At least one call is made, so a run always advances.
        stop_time: Start no call after this time, in epoch seconds. It limits tasks that had to wait for a free core.
        tries: Earlier failed attempts of orderly messages, by queue index and offset.
        is_isolated: Call the listener in child processes.
    """

    listener: PickledListener
    queues: Sequence[Queue]
    retry_topics: Sequence[str] = ()
    max_unpacked_bytes: int = MAX_UNPACKED_BYTES
    seconds: float = math.inf
    stop_time: float = math.inf
    tries: Mapping[int, Mapping[int, int]] = field(default_factory=dict)
    is_isolated: bool = False

    def run(self, batches: Iterable[pa.RecordBatch]) -> BatchOutcome:
        """Pass the messages in these Arrow batches to the listener, and report which were delivered and which failed.

        Raises StoreError if the listener cannot be loaded or returns an invalid value.
        """
        with ExitStack() as stack:
            scheduler = None
            for batch in batches:
                scheduler = scheduler or _CallScheduler(
                    self, stack
                )  # an empty task does not load the listener
                scheduler.deliver(batch)
            return BatchOutcome.combine([]) if scheduler is None else scheduler.outcome()

    def run_in_spark(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Adapt `run` to `mapInArrow`, yielding its pickled result as a single row.

        A StoreError is returned the same way. Raising it would make Spark retry the task and repeat its listener calls.
        """
        result: BatchOutcome | StoreError
        try:
            task = TaskContext.get()
            is_repeated = task is not None and task.attemptNumber() > 0
            result = replace(self.run(batches), repeated_tasks=int(is_repeated))
        except StoreError as failure:
            result = failure
            deque(batches, maxlen=0)
        yield pa.RecordBatch.from_pydict({"result": [pickle.dumps(result)]})


@dataclass
class _QueueCursor:
    """The undelivered rows of one queue in an Arrow batch, in offset order.

    Attributes:
        suspects: Rows of a call that crashed. They are repeated one per call, to find the message that caused it.
    """

    queue: int
    rows: list[int]
    taken: int = 0
    suspects: deque[int] = field(default_factory=deque)

    def take(self, size: int) -> list[int]:
        if self.suspects:
            return [self.suspects.popleft()]
        start = self.taken
        self.taken += size
        return self.rows[start : start + size]


class _BatchColumns(Columns):
    """The message columns of an Arrow batch, plus those that are derived from the queue index, such as the topic."""

    def __init__(self, batch: pa.RecordBatch, task: ListenerTask) -> None:
        super().__init__(batch)
        self._task = task

    def __missing__(self, name: str) -> list[Any]:
        if name not in QUEUE_COLUMNS:
            return super().__missing__(name)
        by_queue = [
            (*queue, self._task.max_unpacked_bytes)[QUEUE_COLUMNS.index(name)] for queue in self._task.queues
        ]
        values = self[name] = [by_queue[queue] for queue in self["queue"]]
        return values


class _CallScheduler:
    """Calls the listener for a task's queues in round-robin order until the deadline, and collects the results."""

    def __init__(self, task: ListenerTask, stack: ExitStack) -> None:
        self._task, self._options = task, task.listener.options
        in_threads = self._options.threads > 1
        self._call: Call = stack.enter_context(
            open_isolated_listener(task.listener)
            if task.is_isolated
            else open_listener(task.listener, in_threads=in_threads)
        )
        self._threads: CallThreads[tuple[_QueueCursor, list[int], list[StoredMessage]]] | None = None
        if in_threads:
            # A child process enforces the timeout itself.
            timeout_seconds = math.inf if task.is_isolated else self._options.timeout_seconds
            self._threads = stack.enter_context(
                closing(CallThreads(self._call, self._options.threads, timeout_seconds))
            )
        self._deadline = time.monotonic() + min(task.seconds, task.stop_time - time.time())
        self._may_stop = task.stop_time < math.inf
        self._retry_queues = {
            index for index, queue in enumerate(task.queues) if queue[0] in task.retry_topics
        }
        self._suspended: set[int] = set()
        self._error_chars = 0
        self._outcomes: list[BatchOutcome] = []
        # Of the current Arrow batch:
        self._delivered: list[int] = []
        self._failed: list[dict[str, Any]] = []

    def deliver(self, batch: pa.RecordBatch) -> None:
        began = time.monotonic()
        self._delivered, self._failed = [], []
        if self._has_time():
            columns = _BatchColumns(batch, self._task)
            # Sort row numbers rather than rows, to avoid copying bodies.
            order = (
                pc.sort_indices(batch, [(name, "ascending") for name in POSITIONS.names]).to_numpy().tolist()
            )
            cursors = deque(
                _QueueCursor(queue, list(rows))
                for queue, rows in groupby(order, columns["queue"].__getitem__)
            )
            self._drain(cursors, columns)
        is_delivered = np.zeros(batch.num_rows, bool)
        is_delivered[self._delivered] = True
        positions = pa.table([batch.column(name) for name in POSITIONS.names], schema=POSITIONS)
        rest = positions.filter(~is_delivered).sort_by("queue_offset")
        _, first_per_queue = np.unique(rest.column("queue").to_numpy(), return_index=True)
        self._outcomes.append(
            BatchOutcome(
                positions.take(
                    np.flatnonzero(is_delivered)
                ),  # a copy, which does not keep the bodies in memory
                pa.Table.from_pylist(self._failed, FAILED),
                rest.take(first_per_queue),
                int(batch.column("size_bytes").to_numpy()[is_delivered].sum()),
                [time.monotonic() - began],
            )
        )

    def outcome(self) -> BatchOutcome:
        total = BatchOutcome.combine(self._outcomes)
        return replace(total, task_seconds=[sum(total.task_seconds)])

    def _has_time(self) -> bool:
        return not self._may_stop or time.monotonic() < self._deadline

    def _drain(self, cursors: deque[_QueueCursor], columns: _BatchColumns) -> None:
        threads, orderly, size = self._threads, self._options.orderly, self._options.batch_size
        while True:
            if cursors and (threads is None or threads.has_capacity) and self._has_time():
                cursor = cursors.popleft()
                if cursor.queue in self._suspended or not (rows := cursor.take(size)):
                    continue
                # Built per call: with thousands of live messages, garbage collection costs as much as building them.
                messages = [StoredMessage.of(columns, row) for row in rows]
                if cursor.queue in self._retry_queues or cursor.queue in self._task.tries:
                    messages = [self._as_retry(cursor.queue, message) for message in messages]
                if not orderly:
                    cursors.append(cursor)
                if threads is not None:
                    threads.submit((cursor, rows, messages), messages)
                    continue
                outcome = self._call(messages)
            elif threads is not None and not threads.is_idle:
                (cursor, rows, messages), outcome = threads.next_result()
            else:
                return
            if outcome.has_crashed and len(rows) > 1:
                cursor.suspects.extend(rows)
                cursors.appendleft(cursor)
                continue
            self._may_stop = True
            self._delivered += rows
            if outcome is not ALL_SUCCEEDED:
                self._record_failures(cursor.queue, messages, outcome)
            if orderly:  # only now may the queue's next call start
                cursors.append(cursor)

    def _as_retry(self, queue: int, message: StoredMessage) -> StoredMessage:
        """Present a retried message to the listener with its original topic and its total number of earlier attempts."""
        if queue in self._retry_queues:
            topic = original_topic(self._task.listener.group, message.topic, message.properties)
            message = message.placed(topic, message.queue_id or 0)
        return message.tried(self._task.tries.get(queue, {}).get(message.queue_offset or 0, 0))

    def _record_failures(
        self, queue: int, messages: Sequence[StoredMessage], outcome: ListenerOutcome
    ) -> None:
        """Record the messages that a listener call did not acknowledge as failed.

        In ordered consumption all of the call's messages fail: those out of retries are dead-lettered, and the others block
        their queue.
        """
        orderly, failed = self._options.orderly, messages[outcome.ack_index + 1 :]
        for message in messages if orderly and failed else failed:
            is_suspended = orderly and message.reconsume_times < self._options.max_reconsume_times
            if is_suspended:
                self._suspended.add(queue)
            self._failed.append(
                {
                    "queue": queue,
                    "queue_offset": message.queue_offset,
                    "source_offset": message.physical_offset,
                    "segment": message.segment,
                    "reconsume_times": message.reconsume_times,
                    "delay_level": -1 if orderly else outcome.delay_level,
                    "is_suspended": is_suspended,
                    "return_type": outcome.return_type,
                    "error": outcome.error,
                }
            )
            self._error_chars += len(outcome.error or "")
        if self._error_chars > MAX_ERROR_CHARS:
            self._deadline = -math.inf
