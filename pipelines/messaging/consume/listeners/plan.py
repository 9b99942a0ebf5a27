"""Divide an Arrow batch of messages into listener calls. It must not import PySpark."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.plugins.call_runner import Call, CallRunner, CallSeries
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED, CallResults
from commitlake.pipelines.engine.plugins.rate_limit import RateLimit
from commitlake.pipelines.messaging.consume.keys.turns import KEY, TURN, TurnSource, ranks_in_runs
from commitlake.pipelines.messaging.consume.listeners.calls import (
    ALL_SUCCEEDED,
    Listener,
    ListenerOutcome,
    MessageReader,
    listener_call,
)
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.queues import QUEUE_COLUMNS, Queue
from commitlake.pipelines.messaging.consume.status import ConsumeMessageContext
from commitlake.pipelines.storage.log.message import Columns, StoredMessage
from commitlake.pipelines.storage.rocketmq.names import original_topic
from commitlake.pipelines.storage.rocketmq.settings import MAX_UNPACKED_BYTES


@dataclass(frozen=True)
class MessageSource:
    """Describes the rows that a task receives, so that it can present them to the listener as messages.

    Attributes:
        queues: The queue of each index in the `queue` column.
        tries: Earlier failed attempts of orderly messages, by queue index and offset.
        rates: The rate limit of each task, if there is one. Task N has the queues whose index is N modulo their number,
            or with `turns` the keys.
        turns: Set if keys take turns.
    """

    group: str
    queues: Sequence[Queue]
    retry_topics: Sequence[str] = ()
    max_unpacked_bytes: int = MAX_UNPACKED_BYTES
    tries: Mapping[int, Mapping[int, int]] = field(default_factory=dict)
    rates: Sequence[RateLimit] = ()
    turns: TurnSource | None = None

    @cached_property
    def queues_with_retries(self) -> set[int]:
        return {index for index, queue in enumerate(self.queues) if queue[0] in self.retry_topics} | {
            *self.tries
        }

    def as_retry(self, queue: int, message: StoredMessage) -> StoredMessage:
        """Present a retried message to the listener with its original topic and its total number of earlier attempts."""
        if self.queues[queue][0] in self.retry_topics:
            topic = original_topic(self.group, message.topic, message.properties)
            message = message.placed(topic, message.queue_id or 0)
        return message.tried(self.tries.get(queue, {}).get(message.queue_offset or 0, 0))


class _BatchColumns(Columns):
    """The message columns of an Arrow batch, plus those that are derived from the queue index, such as the topic."""

    def __init__(self, batch: pa.RecordBatch, source: MessageSource) -> None:
        super().__init__(batch)
        self._source = source

    def __missing__(self, name: str) -> list[Any]:
        if name not in QUEUE_COLUMNS:
            return super().__missing__(name)
        source, position = self._source, QUEUE_COLUMNS.index(name)
        by_queue = [(*queue, source.max_unpacked_bytes)[position] for queue in source.queues]
        values = self[name] = [by_queue[queue] for queue in self["queue"]]
        return values


@dataclass(frozen=True)
class CallPlan:
    """Listener calls for rows of an Arrow batch, in round-robin order of their queues, or in the turns of their keys.

    Attributes:
        rows: Row numbers. Call N gets `rows[starts[N]:ends[N]]`, which belong to `queues[N]`, in the queue's order.
        stops_if_invalid: Start no call after one that has returned an invalid value.
    """

    source: MessageSource
    options: CallOptions
    batch: pa.RecordBatch
    rows: np.ndarray
    starts: np.ndarray
    ends: np.ndarray
    queues: np.ndarray
    stops_if_invalid: bool = True

    @classmethod
    def of(
        cls, source: MessageSource, options: CallOptions, batch: pa.RecordBatch, rows: np.ndarray, size: int
    ) -> CallPlan:
        queues = batch.column("queue").to_numpy()[rows]
        if source.turns is None:
            turns = places = np.arange(len(rows)) - np.searchsorted(queues, queues)
        else:
            keys, turns = (batch.column(name).to_numpy()[rows] for name in (KEY, TURN))
            # A call has one key, so that RetryLater holds no other.
            by_key = np.argsort(keys, kind="stable") if size > 1 else np.arange(len(rows))
            rows, queues, turns = rows[by_key], queues[by_key], turns[by_key]
            places = ranks_in_runs(keys[by_key], queues)
        starts = np.flatnonzero(places % size == 0)
        order = np.argsort(turns[starts], kind="stable")
        ends = np.append(starts[1:], len(rows))
        return cls(source, options, batch, rows, starts[order], ends[order], queues[starts[order]])

    def series(self, threads: int, stop_at: float, at_least: int) -> CallSeries:
        lanes = self.queues.tolist() if self.options.orderly and threads > 1 else None
        numbers = range(len(self.starts))
        turns = self.source.turns
        keyed = None if turns is None else turns.calls(self.keys, self.queues, self.ends - self.starts)
        if not self.source.rates:
            return CallSeries(self.bind, numbers, threads, lanes, stop_at, at_least, keyed=keyed)
        # Only the first call is forced, because each further one would prolong the series by its wait.
        return CallSeries(
            self.bind, numbers, threads, lanes, stop_at, min(at_least, 1), self._try_start, keyed
        )

    @cached_property
    def keys(self) -> np.ndarray:
        """The key of each call, if keys take turns."""
        return np.asarray(self.batch.column(KEY).to_numpy()[self.rows[self.starts]])

    def started(self, results: CallResults) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the arguments of `KeyPace.note` for the calls that have started."""
        has_started = results.states != NOT_CALLED
        start_ms = results.start_ms[has_started]
        starts = np.where(
            start_ms > 0, start_ms / 1_000, time.time()
        )  # a call notes its time just after it starts
        return self.keys[has_started], starts, (self.ends - self.starts)[has_started]

    def _try_start(self, number: int) -> float:
        rates, lanes = self.source.rates, self.queues if self.source.turns is None else self.keys
        return rates[lanes[number] % len(rates)].try_start(int(self.ends[number] - self.starts[number]))

    def rows_of(self, is_chosen: np.ndarray) -> np.ndarray:
        """Return the rows of the calls that a mask selects, in the order of `rows`."""
        return self.rows[self.per_row(is_chosen)]

    def per_row(self, per_call: np.ndarray) -> np.ndarray:
        """Repeat each call's value for its messages, in the order of `rows`."""
        order = np.argsort(self.starts)
        return np.repeat(per_call[order], (self.ends - self.starts)[order], axis=0)

    def message_reader(self) -> MessageReader:
        """Return a function that builds the messages of a call."""
        source, columns, of_rows = self.source, _BatchColumns(self.batch, self.source), StoredMessage.of_rows
        rows, starts, ends, queues = (
            each.tolist() for each in (self.rows, self.starts, self.ends, self.queues)
        )
        with_retries = source.queues_with_retries

        def messages_of(number: int, start_ms: int | None) -> list[StoredMessage]:
            # Built per call: with thousands of live messages, garbage collection costs as much as building them.
            messages = of_rows(columns, rows[starts[number] : ends[number]], start_ms)
            if with_retries and queues[number] in with_retries:
                return [source.as_retry(queues[number], message) for message in messages]
            return messages

        return messages_of

    def blocks_after(self, reconsume_times: Any) -> Any:
        """Return whether a failure at this retry count, or each in an array, blocks its queue, as an orderly one can."""
        return self.options.orderly & (reconsume_times < self.options.max_reconsume_times)

    def bind(self, listener: Listener, runner: CallRunner) -> Call:
        """Prepare the calls in the child process."""
        messages_of = self.message_reader()
        call = listener_call(
            listener, runner, self.source.group, self.options, messages_of, self.stops_if_invalid
        )
        if self.options.is_traced or self.source.turns is not None:
            call = runner.noting_starts(call)
        if not self.options.orderly:
            return call
        queues, blocked = self.queues.tolist(), set[int]()

        def call_in_order(number: int) -> ListenerOutcome | int:
            if queues[number] in blocked:
                return NOT_CALLED
            outcome = call(number)
            if outcome != ALL_SUCCEEDED and any(
                self.blocks_after(each.reconsume_times) for each in messages_of(number, None)
            ):
                blocked.add(queues[number])
            return outcome

        return call_in_order

    def bind_hook(self, ended: Sequence[tuple[int, str]], listener: Listener, runner: CallRunner) -> Call:
        """Prepare to tell the hook of calls that ended with their process, given as call number and return type.

        The hook's `props` ended with that process.
        """
        messages_of, after = self.message_reader(), getattr(listener.hook, "consume_message_after", None)

        def notify(index: int) -> int:
            number, return_type = ended[index]
            messages = messages_of(number, None)
            topic, queue_id = messages[0].topic, messages[0].queue_id or 0
            context = ConsumeMessageContext(
                self.source.group, topic, queue_id, messages, return_type=return_type
            )
            runner.notify(after, context)
            return 0

        return notify
