"""Share a consumer's buffered messages among its processes.

One lock guards all of this state. The thread of a poll fills the buffers and settles their results, and each process has a
thread (`processes.py`) that takes messages for it.
"""

import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from commitlake.pipelines.engine.plugins.call_runner import Bind
from commitlake.pipelines.engine.plugins.journal import Journal
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.listeners.results import MAX_ERROR_CHARS, error_chars
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.push.assignment import Capacity, ProcessLoad, assign
from commitlake.pipelines.messaging.consume.push.buffer import BufferLimits, QueueBuffer
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.push.suspects import CalledRange, Suspects
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import Tally

# A process takes messages for about this long, but at most this many.
CHUNK_SECONDS, MAX_CHUNK_MESSAGES = 0.25, 20_000
# A process keeps its messages for this long, although another one is free.
RECALL_SECONDS = 0.15
# The limit while chunks are recorded, because their messages are called one at a time if the job is killed.
MAX_RECORDED_MESSAGES = 2_000


@dataclass(eq=False)
class BufferedQueue:
    """A queue's buffer, and how its messages are presented to the listener.

    Attributes:
        name: The queue's lock name, which differs for each topic that shares a retry queue.
        held_until: Returns the `time.monotonic` from which no call may start.
        end: The end offset that the last poll has found.
        tries: Earlier failed attempts of orderly messages, by offset.
        suspects: The messages that may have got the job killed.
        served_at: When a call last ended.
        send_back_error: Why its failed messages could not be sent back. The queue is held until they are.
    """

    name: Queue
    queue: Queue
    buffer: QueueBuffer
    retry_topics: Sequence[str] = ()
    held_until: Callable[[], float] = lambda: math.inf
    end: int = 0
    tries: Mapping[int, int] = field(default_factory=dict)
    entries_per_message: float = 1.0
    suspects: Suspects = field(default_factory=Suspects)
    served_at: float = -math.inf
    send_back_error: StoreError | None = None


@dataclass(eq=False)
class Chunk:
    """The messages that a process has taken for one series of calls.

    Attributes:
        parts: The rows of each of the `queues`.
        epochs: The epoch of each queue's buffer when they were taken.
        are_suspects: One of the messages has ended a process, so they are called one at a time.
        stop_at: No call may start from this `time.monotonic` on.
        alone: The physical offset of its only message, if no other call may run in the whole job.
        is_early: No thread was free for it, so it may end without a call.
    """

    options: CallOptions
    queues: Sequence[BufferedQueue]
    are_suspects: bool
    stop_at: float
    is_early: bool = False
    parts: list[list[pa.RecordBatch]] = field(default_factory=list)
    ranges: list[CalledRange] = field(default_factory=list)
    alone: int | None = None
    epochs: list[int] = field(default_factory=list)
    journal: Journal | None = None
    taken_at: float = field(default_factory=time.monotonic)

    @property
    def demand(self) -> int:
        """See `ProcessLoad`."""
        held = [each.buffer.held_by(self) for each in self.queues]
        if self.are_suspects:
            return 1
        if self.options.is_serial:
            return sum(map(bool, held))
        return sum(math.ceil(messages / self.options.batch_size) for messages in held)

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


class MessagePool:
    """The buffers of a consumer's queues. Hold `changed` while using it.

    Attributes:
        queues: By lock name, the queues that the consumer reads.
        chunks: The messages that are in a process.
        hook_calls: Calls of the hook that wait for a process, each as a Bind and call numbers.
        calls_until: No message is taken from this `time.monotonic` on.
        stopping_since: Returns the `time.monotonic` at which the consumer began to stop, or infinity.
        is_recorded: Whether a `DeathWatch` records the chunks.
        failure: Why the calls have stopped, until a poll raises it.
        sent_back_at: The `time.monotonic` of the last settlement of failures.
        on_room: Called once, when a buffer with a backlog has room for a pull.
    """

    def __init__(self, group: str, settings: CallSettings, tally: Tally) -> None:
        self.group, self.settings, self.tally = group, settings, tally
        self.changed = threading.Condition()
        self.queues: dict[Queue, BufferedQueue] = {}
        self.chunks: set[Chunk] = set()
        self.hook_calls: deque[tuple[Bind, range]] = deque()
        self.calls_until = -math.inf
        self.stopping_since: Callable[[], float] = lambda: math.inf
        self.is_recorded = False
        self.failure: BaseException | None = None
        self.on_room: Callable[[], None] | None = None
        self.sent_back_at = -math.inf
        self.processes = 1
        self.error_chars = 0
        # Recent calls weigh most in these sums.
        self._messages = self._seconds = 0.0

    @property
    def has_calls_left(self) -> bool:
        """Whether a call is running, or will start without another poll."""
        return bool(self.chunks) or any(self.takeable())

    @property
    def is_stopping(self) -> bool:
        return self.stopping_since() < math.inf

    @property
    def last_start(self) -> float:
        """The `time.monotonic` from which no call of a stopping consumer may start."""
        return self.stopping_since() + pacing.STOP_SECONDS

    @property
    def is_winding_down(self) -> bool:
        """Whether a stopping consumer only calls the messages that others have overtaken, so that none is repeated."""
        return time.monotonic() >= self.stopping_since() + pacing.WIND_DOWN_SECONDS

    @property
    def pace(self) -> float:
        """The messages per second that one process has recently managed; 0 before its first call."""
        return self.settings.options.threads * self._messages / max(self._seconds, 1e-9)

    def limits(self) -> BufferLimits:
        options = self.settings.options
        active = sum(
            bool(each.buffer.messages) or each.buffer.pulled_to < each.end for each in self.queues.values()
        )
        return BufferLimits.of(
            self.pace * self.processes, max(active, 1), options.batch_size * options.threads
        )

    def wants_more(self, queue: BufferedQueue, end: int, limits: BufferLimits) -> bool:
        """Return whether a pull up to `end` is worth its fixed cost: all messages fit, or half of a full buffer."""
        end = min(end, queue.buffer.pull_limit)
        wanted = min(end - queue.buffer.pulled_to, limits.messages // 2 * queue.entries_per_message)
        return 0 < wanted <= queue.buffer.room(limits, queue.entries_per_message)

    def takeable(self) -> Iterator[BufferedQueue]:
        """Yield the queues whose waiting messages a process may take now."""
        now, options = time.monotonic(), self.settings.options
        if now >= min(self.calls_until, self.last_start) or self.error_chars > MAX_ERROR_CHARS:
            return
        # This includes a call from before a reset, whose buffer is gone.
        busy = {each.name for chunk in self.chunks for each in chunk.queues if each.buffer.is_in_use}
        for each in self.queues.values():
            if (
                each.buffer.waiting_messages
                and not (options.is_serial and each.name in busy)
                and now < each.held_until()
                and each.buffer.waiting_below(self._limit_of(each))
            ):
                yield each

    def take(
        self, process: int, loads: Sequence[ProcessLoad], chunks: Sequence[Sequence[Chunk]]
    ) -> Chunk | None:
        """Take one process's part of the assignment, given the load and the chunks of every process."""
        options, ready = self.settings.options, sorted(self.takeable(), key=lambda each: each.served_at)
        is_idle = loads[process].accepts_more and not chunks[process]
        if isolated := next(filter(_is_isolated, ready), None):
            GATE.reserve()
            return self._chunk_of({isolated: 1}, are_suspects=True, is_alone=True) if is_idle else None
        most = MAX_RECORDED_MESSAGES if self.is_recorded else MAX_CHUNK_MESSAGES
        if suspects := [each for each in ready if each.buffer.has_suspects]:
            ready = [each for each in ready if not each.buffer.has_suspects]
            if is_idle:
                return self._chunk_of(dict.fromkeys(suspects, most), are_suspects=True)
        size = options.batch_size
        waiting = [math.ceil(each.buffer.waiting_below(self._limit_of(each)) / size) for each in ready]
        series_calls = math.ceil(max(min(self.pace * CHUNK_SECONDS, most) / size, options.threads))
        assignment = assign(loads, waiting, Capacity(options.threads, options.is_serial, series_calls))
        # Recalled messages would stay uncalled if no call may be taken any more.
        if (now := time.monotonic()) < self.calls_until and not self.is_winding_down:
            for chunk in (chunk for index in assignment.recalled for chunk in chunks[index]):
                # A fast listener ends its series sooner than the messages could move to another process.
                if now - chunk.taken_at >= RECALL_SECONDS:
                    chunk.stop()
        if (own := assignment.calls.get(process)) is None:
            return None
        taken = self._chunk_of({ready[index]: calls * size for index, calls in own.items()})
        if taken is not None:
            taken.is_early = loads[process].demand >= options.threads
        return taken

    def note_calls(self, messages: int, seconds: float) -> None:
        """Learn the listener's pace from calls that have ended, and ask for a pull if they have made room."""
        kept = math.exp(-seconds / self.settings.options.threads)
        self._messages, self._seconds = self._messages * kept + messages, self._seconds * kept + seconds
        if self.on_room is not None:
            limits = self.limits()
            if any(self.wants_more(each, each.end, limits) for each in self.queues.values()):
                notify, self.on_room = self.on_room, None
                notify()

    def count_error_chars(self) -> None:
        self.error_chars = sum(error_chars(each.buffer.progress.failed) for each in self.queues.values())

    def rewind(self, queue: BufferedQueue) -> None:
        """Drop a queue's messages whose calls have not started. They are pulled again."""
        queue.buffer.rewind()
        for chunk in self.chunks:
            if queue in chunk.queues:
                chunk.stop()
        self.changed.notify_all()

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> set[Queue]:
        """See `Delivery.drain_others`."""
        for each in self.queues.values():
            was_draining, each.buffer.is_draining = each.buffer.is_draining, each.queue not in kept
            if each.buffer.is_draining and not was_draining:
                self.rewind(each)
        # This includes a call from before a reset, whose buffer is gone.
        busy = [each for chunk in self.chunks for each in chunk.queues if each.buffer.is_in_use]
        busy += [each for each in self.queues.values() if not each.buffer.is_drained]
        return {each.queue for each in busy if each.queue not in kept and each.name in held}

    def busy_names(self) -> set[Queue]:
        """Return the lock names of the queues that have calls to make, running calls or unsettled results."""
        running = [each for chunk in self.chunks for each in chunk.queues if each.buffer.is_in_use]
        unsettled = [each for each in self.queues.values() if each.buffer.has_progress]
        return {each.name for each in (*self.takeable(), *running, *unsettled)}

    def discard(self, queue: BufferedQueue) -> None:
        """Forget a queue. Its running calls continue, but their results move no offset and send nothing back."""
        self.rewind(queue)
        if self.queues.get(queue.name) is queue:
            del self.queues[queue.name]

    def halt(self, failure: BaseException | None = None) -> None:
        """Start no further call, until a poll sets `calls_until` again."""
        self.calls_until, self.failure = -math.inf, self.failure or failure
        for queue in self.queues.values():
            self.rewind(queue)
        self.changed.notify_all()

    def _limit_of(self, queue: BufferedQueue) -> int:
        """Return the offset from which a queue's messages may not be taken now."""
        limit = queue.buffer.started_to if self.is_winding_down else sys.maxsize
        if not queue.suspects.ranges:
            return limit
        first = queue.buffer.next_waiting
        return min(limit, max(queue.suspects.first_from(first), first + 1))

    def _chunk_of(
        self, messages: Mapping[BufferedQueue, int], are_suspects: bool = False, is_alone: bool = False
    ) -> Chunk | None:
        """Take messages from the buffers, unless another call must run alone. The caller leaves the GATE afterwards."""
        stop_at = min(self.last_start, *(each.held_until() for each in messages))
        chunk = Chunk(self.settings.options, list(messages), are_suspects, stop_at)
        if not GATE.enter(chunk, is_alone):
            return None
        for each, count in messages.items():
            chunk.parts.append(each.buffer.take(chunk, count, self._limit_of(each)))
            chunk.epochs.append(each.buffer.epoch)
            chunk.ranges.append(CalledRange(each.name, *each.buffer.span_of(chunk)))
        if is_alone:
            chunk.alone = chunk.parts[0][0].column("physical_offset")[0].as_py()
        self.chunks.add(chunk)
        return chunk


def _is_isolated(queue: BufferedQueue) -> bool:
    """Return whether a queue's next message must be called alone."""
    first = queue.buffer.next_waiting if queue.suspects.ranges else -1
    return queue.suspects.first_from(first) == first
