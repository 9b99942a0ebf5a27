"""The values that a `MessagePool` exchanges with the readers that fill it and the processes that call its messages."""

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.plugins.call_runner import Bind
from commitlake.pipelines.engine.plugins.journal import Journal
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.keys.turns import KEY, TurnSource
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.push.buffer import Progress, QueueBuffer
from commitlake.pipelines.messaging.consume.push.suspects import MAX_DEATHS, CalledRange, Suspects
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance

# Calls of the user's hook: what binds them, and their numbers.
HookCalls = tuple[Bind, range]
_IDENTITY = ("physical_offset", "origin_offset", "queue_offset", "key_hash", KEY)


@dataclass(eq=False)
class BufferedQueue:
    """A queue's buffer, and how its messages are presented to the listener. Only the pool changes it.

    Attributes:
        name: The queue's lock name, which differs for each topic that shares a retry queue.
        held_until: Returns the `time.monotonic` from which no call may start.
        end: The end offset that the last poll has found.
        generation: The generation of the queue's committed offset.
        tries: Earlier failed attempts of orderly messages, by offset.
        suspects: The messages that may have got the job killed.
        served_at: When a call last ended.
        send_back_error: Why its failed messages could not be sent back. The queue is held until they are.
        clearance: Covers the messages whose calls can still start. None if there is none.
        awaited: With `newest_only`, the chunks that must end first, each with the first offset that shares keys with it.
        urgency: See `read_urgency`. None in a topic without priorities.
    """

    name: Queue
    queue: Queue
    buffer: QueueBuffer
    retry_topics: Sequence[str] = ()
    held_until: Callable[[], float] = lambda: math.inf
    end: int = 0
    generation: int = 0
    tries: Mapping[int, int] = field(default_factory=dict)
    entries_per_message: float = 1.0
    suspects: Suspects = field(default_factory=Suspects)
    served_at: float = -math.inf
    send_back_error: StoreError | None = None
    clearance: Clearance | None = None
    awaited: dict[Chunk, int] = field(default_factory=dict)
    urgency: int | None = None

    @property
    def is_isolated(self) -> bool:
        """Whether the next waiting message must be called alone."""
        first = self.buffer.next_waiting if self.suspects.ranges else -1
        return self.suspects.first_from(first) == first

    def add_clearance(self, new: Clearance) -> None:
        """Account for the messages that are about to be added to the buffer."""
        self.clearance = self.clearance & new if self.clearance is not None and self.buffer.messages else new

    def is_stopped(self, options: CallOptions) -> bool:
        """Return whether the next message has got the job killed too often, and may not become a dead letter."""
        if not (self.suspects.deaths and options.retries_forever and self.buffer.waiting_messages):
            return False
        return self.suspects.deaths.get(self.buffer.next_physical_offset, 0) >= MAX_DEATHS

    def limit(self, is_winding_down: bool) -> int:
        """Return the offset from which the waiting messages may not be taken now."""
        limit = min([self.buffer.started_to if is_winding_down else sys.maxsize, *self.awaited.values()])
        if not self.suspects.ranges:
            return limit
        first = self.buffer.next_waiting
        return min(limit, max(self.suspects.first_from(first), first + 1))


@dataclass(eq=False)
class Chunk:
    """The messages that a process has taken for one series of calls.

    Attributes:
        parts: The rows of each of the `queues`, until they are sent to the process.
        identities: Those rows' offsets and keys, which stay.
        epochs: The epoch of each queue's buffer when they were taken.
        are_suspects: One of the messages has ended a process, so they are called one at a time.
        stop_at: No call may start from this `time.monotonic` on.
        alone: The physical offset of its only message, if no other call may run in the whole job.
        is_early: No thread was free for it, so it may end without a call.
        is_open: One of its calls may yet start.
        turns: Set if its keys take turns.
    """

    options: CallOptions
    queues: Sequence[BufferedQueue]
    are_suspects: bool
    stop_at: float
    is_early: bool = False
    parts: list[list[pa.RecordBatch]] = field(default_factory=list)
    identities: list[list[pa.RecordBatch]] = field(default_factory=list)
    ranges: list[CalledRange] = field(default_factory=list)
    alone: int | None = None
    epochs: list[int] = field(default_factory=list)
    journal: Journal | None = None
    taken_at: float = field(default_factory=time.monotonic)
    is_open: bool = True
    turns: TurnSource | None = None

    @property
    def demand(self) -> int:
        """See `ProcessLoad`."""
        held = [each.buffer.held_by(self) for each in self.queues]
        if self.are_suspects:
            return 1
        if self.options.is_serial:
            return sum(map(bool, held))
        return sum(math.ceil(messages / self.options.batch_size) for messages in held)

    def take(self, queue: BufferedQueue, count: int, limit: int, is_alone: bool) -> None:
        """Take up to `count` messages below the offset `limit` from the next of the `queues`."""
        parts = queue.buffer.take(self, count, limit)
        self.add(queue, parts, [CalledRange(queue.name, *queue.buffer.span_of(self))], is_alone)

    def add(
        self, queue: BufferedQueue, parts: list[pa.RecordBatch], ranges: list[CalledRange], is_alone: bool
    ) -> None:
        """Add the rows that the chunk has taken from the next of the `queues`."""
        self.parts.append(parts)
        names = [name for name in _IDENTITY if name in parts[0].column_names]
        self.identities.append([rows.select(names) for rows in parts])
        self.epochs.append(queue.buffer.epoch)
        self.ranges += ranges
        if is_alone:
            self.alone = self.parts[0][0].column("physical_offset")[0].as_py()

    def rows_of(self, queue: BufferedQueue) -> list[pa.RecordBatch]:
        """Return the `identities` from one queue, unless its buffer has been rewound since, which stops the chunk."""
        taken = zip(self.queues, self.epochs, self.identities, strict=True)
        return next(
            (rows for each, epoch, rows in taken if each is queue and epoch == queue.buffer.epoch), []
        )

    def stop(self) -> None:
        self.stop_at = -math.inf
        if self.journal is not None:
            self.journal.stop()


@dataclass(frozen=True)
class CallSettings:
    """The call settings that each poll may update."""

    options: CallOptions
    fixed_now_ms: int | None
    max_unpacked_bytes: int


@dataclass(frozen=True)
class Vacancy:
    """The offsets [start, end) that a pull may add to a buffer.

    Attributes:
        epoch: The buffer's epoch. If that changes during the pull, the pulled messages are dropped.
        called: The offsets to leave out, because they are finished or in a process.
    """

    start: int
    end: int
    epoch: int
    called: np.ndarray


@dataclass(frozen=True)
class Pulled:
    """The messages that a pull has found for a vacancy, up to the offset `end`.

    Attributes:
        already: The offsets of the messages that need no call.
        tries, entries_per_message: See `BufferedQueue`. None keeps the earlier estimate.
    """

    vacancy: Vacancy
    rows: pa.RecordBatch | None
    end: int
    already: np.ndarray
    tries: Mapping[int, int]
    entries_per_message: float | None
    clearance: Clearance = field(default_factory=lambda: Clearance(-1))


@dataclass(frozen=True)
class Settlement:
    """A queue's call results, and the offsets [start, end) that they complete."""

    queue: BufferedQueue
    progress: Progress
    start: int
    end: int


@dataclass(frozen=True)
class ProcessState:
    """The chunks of a process. `ProcessLoad` describes the other attributes."""

    chunks: Sequence[Chunk]
    accepts_more: bool
    is_advancing: bool


@dataclass(frozen=True)
class ChunkReport:
    """The changes in a chunk since its last report. The keys are indexes of its queues.

    Attributes:
        finished: The offsets of the messages whose calls have ended.
        failed: The failed ones, as rows of FAILED.
        seconds: The time that those calls have taken.
        uncalled: The messages whose calls will not start.
        suspects: The messages that were in a call when their process ended.
        failure: Stops all calls.
        times: For a trace, the times of the `finished` messages. See `BatchOutcome`.
        is_closed: No further call will start.
        started: Once a chunk whose keys take turns is closed, the arguments of `KeyPace.note`.
    """

    finished: Mapping[int, np.ndarray]
    failed: Sequence[dict[str, Any]]
    seconds: float
    uncalled: Mapping[int, pa.RecordBatch]
    suspects: Mapping[int, pa.RecordBatch]
    hook_calls: HookCalls | None
    failure: StoreError | None
    has_ended: bool
    times: Mapping[int, np.ndarray] = field(default_factory=dict)
    is_closed: bool = False
    started: tuple[np.ndarray, np.ndarray, np.ndarray] | None = None
