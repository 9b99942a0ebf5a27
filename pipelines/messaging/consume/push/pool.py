"""Share a consumer's buffered messages among its processes.

The thread of a poll fills the buffers and settles their results. Each process has a thread (`processes.py`) that takes
messages for it and reports their calls.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import pyarrow as pa

from commitlake.pipelines.engine.plugins.journal import Journal
from commitlake.pipelines.engine.plugins.rate_limit import RateLimit
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.flow import Flow, callers_for, first_in_line
from commitlake.pipelines.messaging.consume.listeners.finished_calls import MAX_ERROR_CHARS, error_chars
from commitlake.pipelines.messaging.consume.priorities import outranked
from commitlake.pipelines.messaging.consume.push.buffer import BufferLimits, CallSpeed
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.push.key_order import await_same_keys, share_keys
from commitlake.pipelines.messaging.consume.push.portions import Portion, choose_portion
from commitlake.pipelines.messaging.consume.push.suspects import Suspects
from commitlake.pipelines.messaging.consume.push.work import (
    BufferedQueue,
    CallSettings,
    Chunk,
    ChunkReport,
    HookCalls,
    ProcessState,
    Pulled,
    Settlement,
    Vacancy,
)
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance
from commitlake.pipelines.messaging.consume.status import RETRY_LATER


class MessagePool:
    """The buffers of a consumer's queues. Any thread may use it, and each method is atomic.

    Args:
        stopped_at: Returns the `time.monotonic` at which the job was told to stop, or infinity.
    """

    def __init__(self, settings: CallSettings, stopped_at: Callable[[], float]) -> None:
        self._settings = settings
        self._stopped_at = stopped_at
        self._finishing_since = math.inf
        self._lock = threading.Condition()
        self._changes = 0
        # By lock name.
        self._queues: dict[Queue, BufferedQueue] = {}
        self._chunks: set[Chunk] = set()
        self._hook_calls: deque[HookCalls] = deque()
        self._calls_until = -math.inf
        self._is_recorded = False
        self._failure: BaseException | None = None
        self._on_room: Callable[[], None] | None = None
        self._processes = 1
        self._error_chars = 0
        self._speed = CallSpeed()
        self._flow = Flow()
        self._rate: RateLimit | None = None
        self._is_held = False

    @property
    def lock(self) -> threading.Condition:
        """Makes several calls atomic together."""
        return self._lock

    @property
    def settings(self) -> CallSettings:
        return self._settings

    @property
    def calls_until(self) -> float:
        """The `time.monotonic` from which no message is taken."""
        return self._calls_until

    @property
    def rate(self) -> RateLimit | None:
        """The limit that the processes share."""
        return self._rate

    @property
    def could_use_process(self) -> bool:
        """False if the group is held, or its processes can reach its rate."""
        if self._rate is None or not self._speed.messages:
            return not self._is_held
        seconds = self._speed.seconds / self._speed.messages
        needed = callers_for(self._rate.per_second, seconds, self._settings.options.threads)
        return not self._is_held and self._processes < needed

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    @property
    def send_back_error(self) -> StoreError | None:
        """Why a queue is held, if its failed messages could not be sent back."""
        with self._lock:
            return next(filter(None, (each.send_back_error for each in self._queues.values())), None)

    @property
    def is_clogged(self) -> bool:
        """Whether the errors of the unsettled failures take so much memory that no call starts."""
        return self._error_chars > MAX_ERROR_CHARS

    @property
    def awaits_send_back(self) -> bool:
        """Whether failures that no thread is sending back keep a queue's new messages from being pulled."""
        return False

    @property
    def is_stopping(self) -> bool:
        return self._stopping_since() < math.inf

    @property
    def last_start(self) -> float:
        """The `time.monotonic` from which no call of a stopping consumer may start."""
        return self._stopping_since() + pacing.STOP_SECONDS

    @property
    def is_winding_down(self) -> bool:
        """Whether a stopping consumer only calls the messages that others have overtaken, so that none is repeated."""
        return time.monotonic() >= self._stopping_since() + pacing.WIND_DOWN_SECONDS

    @property
    def has_takeable(self) -> bool:
        with self._lock:
            return any(self._takeable())

    @property
    def has_calls_left(self) -> bool:
        """Whether a call of the listener is running, or will start without another poll."""
        with self._lock:
            return bool(self._chunks) or any(self._takeable())

    @property
    def has_hook_calls(self) -> bool:
        with self._lock:
            return bool(self._hook_calls)

    @property
    def changes(self) -> int:
        """Counts the changes. Read it before checking a condition, and then pass it to `wait_for_change`."""
        return self._changes

    def wait_for_change(self, seen: int, seconds: float) -> None:
        with self._lock:
            self._lock.wait_for(lambda: self._changes != seen, seconds)

    def notify(self) -> None:
        """Wake the threads that wait for a change."""
        with self._lock:
            self._changes += 1
            self._lock.notify_all()

    def open(self, seconds: float) -> bool:
        """Let calls start for some time. Return False instead if a failure has stopped them."""
        with self._lock:
            if self._failure is None:
                self._calls_until = time.monotonic() + seconds
                self.notify()
            return self._failure is None

    def halt(self, failure: BaseException | None = None) -> None:
        """Start no further call until the next `open`."""
        with self._lock:
            self._calls_until = -math.inf
            self._failure = self._failure or failure
            for queue in self._queues.values():
                self.rewind(queue)
            self.notify()

    def hold(self) -> None:
        """Start no further call until a poll finds the group neither held nor paused. The buffers keep their messages."""
        with self._lock:
            self._is_held = True
            self._recall()

    def hold_for_listener(self) -> None:
        """Apply a RetryLater that a chunk has reported."""
        self.hold()

    def control_flow(self, flow: Flow, rate: RateLimit | None) -> None:
        """Apply the hold and the rate of a new poll. A hold that is not settled yet stays in effect."""
        with self._lock:
            failed = chain.from_iterable(each.buffer.progress.failed for each in self._queues.values())
            self._is_held = flow.held_until_ms is not None or _has_hold(failed)
            if self._is_held or rate != self._rate:
                self._recall()
            self._flow = flow
            self._rate = rate

    def wait_for_calls(self, seconds: float) -> bool:
        """Wait up to some time for the running calls, and return whether they have ended."""
        with self._lock:
            return self._lock.wait_for(lambda: not self._chunks, seconds)

    def begin_stop(self) -> None:
        """Stop as if the job had been told to."""
        self._finishing_since = time.monotonic()

    def take_failure(self) -> BaseException | None:
        """Return why the calls have stopped, and allow the next `open`."""
        with self._lock:
            failure, self._failure = self._failure, None
            return failure

    def queues(self) -> dict[Queue, BufferedQueue]:
        """Return the queues by lock name."""
        with self._lock:
            return dict(self._queues)

    def attach(self, new: BufferedQueue) -> BufferedQueue:
        """Add a queue. If the pool's queue of that name is settled up to the same offset, update and return that one."""
        with self._lock:
            earlier = self._queues.get(new.name)
            if earlier is not None and not earlier.buffer.continues(new.buffer):
                self.discard(earlier)
            queue = self._queues.setdefault(new.name, new)
            queue.retry_topics = new.retry_topics
            queue.held_until = new.held_until
            queue.end = new.end
            queue.urgency = new.urgency
            return queue

    def begin_poll(self, queues: Collection[BufferedQueue], settings: CallSettings) -> tuple[int, int]:
        """Discard all other queues. Return the number and the size in bytes of the unfinished messages."""
        with self._lock:
            self._settings = settings
            self._on_room = None
            self.discard_others(queues)
            self.take_dropped()
            return sum(each.buffer.messages for each in queues), sum(
                each.buffer.size_bytes for each in queues
            )

    def rewind(self, queue: BufferedQueue) -> None:
        """Drop a queue's messages whose calls have not started. They are pulled again."""
        with self._lock:
            queue.buffer.rewind()
            queue.clearance = None
            for chunk in self._chunks:
                if queue in chunk.queues:
                    chunk.stop()
            self.notify()

    def take_dropped(self) -> tuple[int, int]:
        """Return the number and the bytes of the messages that were dropped since the last call, to be pulled again."""
        with self._lock:
            dropped = [each.buffer.take_dropped() for each in self._queues.values()]
            return sum(messages for messages, _ in dropped), sum(size_bytes for _, size_bytes in dropped)

    def discard(self, queue: BufferedQueue) -> None:
        """Forget a queue. Its running calls continue, but their results move no offset and send nothing back."""
        with self._lock:
            self.rewind(queue)
            if self._has(queue):
                del self._queues[queue.name]

    def discard_others(self, kept: Collection[BufferedQueue]) -> None:
        with self._lock:
            for queue in set(self._queues.values()).difference(kept):
                self.discard(queue)

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> set[Queue]:
        """Drain all queues except `kept` for a handover. Return those that are not drained yet, if their lock is `held`."""
        with self._lock:
            for each in self._queues.values():
                was_draining, each.buffer.is_draining = each.buffer.is_draining, each.queue not in kept
                if each.buffer.is_draining and not was_draining:
                    self.rewind(each)
            busy = [*self._in_use(), *(each for each in self._queues.values() if not each.buffer.is_drained)]
            return {each.queue for each in busy if each.queue not in kept and each.name in held}

    def busy_names(self) -> set[Queue]:
        """Return the lock names of the queues that have calls to make, running calls or unsettled results."""
        with self._lock:
            return {each.name for each in (*self._takeable(), *self._in_use(), *self.unsettled())}

    def next_offset(self, queue: BufferedQueue) -> int:
        """Return a queue's lowest unfinished offset."""
        with self._lock:
            return queue.buffer.next_offset

    def backlog(self) -> dict[BufferedQueue, int]:
        """Return the number of messages that wait for a call, for each queue that has unfinished ones."""
        with self._lock:
            unfinished = [each for each in self._queues.values() if each.buffer.messages]
            stopped = self.stopped()
            return {each: 0 if each in stopped else each.buffer.waiting_messages for each in unfinished}

    def stopped(self) -> dict[BufferedQueue, int]:
        """Return the offset at which each queue waits for an operator. See `BufferedQueue.is_stopped`."""
        with self._lock:
            options = self._settings.options
            return {
                each: each.buffer.next_waiting for each in self._queues.values() if each.is_stopped(options)
            }

    def wants_pull(self, ends: Mapping[BufferedQueue, int]) -> bool:
        """Return whether a pull up to these offsets is worth its fixed cost: all messages fit, or half of a full buffer."""
        with self._lock:
            limits = self._limits()
            for queue, end in self._most_urgent(ends).items():
                buffer, entries = queue.buffer, queue.entries_per_message
                wanted = min(min(end, buffer.pull_limit) - buffer.pulled_to, limits.messages // 2 * entries)
                if self._has(queue) and 0 < wanted <= buffer.room(limits, entries):
                    return True
            return False

    def call_on_room(self, callback: Callable[[], None] | None) -> None:
        """Call a function once, when a buffer with a backlog has room for a pull."""
        with self._lock:
            self._on_room = callback

    def vacancies(self, ends: Mapping[BufferedQueue, int]) -> tuple[dict[Queue, Vacancy], BufferLimits]:
        """Return the room of the buffers that have some below these offsets, and the limits of one buffer."""
        with self._lock:
            limits, found = self._limits(), {}
            for each, end in self._most_urgent(ends).items():
                buffer, start = each.buffer, each.buffer.pulled_to
                end = min(end, start + buffer.room(limits, each.entries_per_message))
                if self._has(each) and start < end:
                    found[each.queue] = Vacancy(start, end, buffer.epoch, buffer.called())
            return found, limits

    def add(self, pulls: Mapping[BufferedQueue, Pulled]) -> list[Pulled]:
        """Add the messages of a pull, except those that were dropped meanwhile. Return the added ones."""
        with self._lock:
            added, newest_only = [], self._settings.options.newest_only
            self._drop_replaced([each.rows for each in pulls.values() if each.rows is not None])
            for queue, each in pulls.items():
                if self._has(queue) and queue.buffer.epoch == each.vacancy.epoch:
                    queue.add_clearance(each.clearance)
                    if newest_only and each.rows is not None:
                        await_same_keys(queue, each.rows, self._chunks)
                    queue.buffer.add(each.rows, each.end, each.already)
                    queue.tries = each.tries
                    queue.entries_per_message = each.entries_per_message or queue.entries_per_message
                    added.append(each)
            if waiting := self._outranked(queue for queue, each in pulls.items() if each.rows is not None):
                for chunk in self._chunks:
                    if any(each.queue in waiting for each in chunk.queues):
                        chunk.stop()
            self.notify()
            return added

    def cleared(self) -> dict[BufferedQueue, tuple[Clearance, list[pa.RecordBatch]]]:
        """Return each queue's messages whose calls may yet start, with their clearance."""
        with self._lock:
            queues = [each for each in self._queues.values() if each.buffer.messages]
            return {
                each: (each.clearance, self._callable(each)) for each in queues if each.clearance is not None
            }

    def renew(self, queue: BufferedQueue, checked: Clearance, renewed: Clearance | None) -> None:
        """Replace a clearance that `cleared` has returned. None has the messages pulled again."""
        with self._lock:
            if renewed is None:
                self.rewind(queue)
                self._ask_for_poll()
            elif queue.clearance is checked:  # otherwise a pull has added messages that were not checked
                queue.clearance = renewed

    def unsettled(self) -> dict[BufferedQueue, list[dict[str, Any]]]:
        """Return the queues that have progress to settle, each with its failed messages."""
        with self._lock:
            return {
                each: [*each.buffer.progress.failed]
                for each in self._queues.values()
                if each.buffer.has_progress
            }

    def begin_settlements(self, queues: Sequence[BufferedQueue]) -> list[Settlement]:
        """Take the results so far. The caller then ends or undoes the settlements."""
        with self._lock:
            taken = [(each, *each.buffer.begin_settlement()) for each in queues]
            self._count_error_chars()
            return [Settlement(each, progress, each.buffer.settled_to, end) for each, progress, end in taken]

    def end_settlements(self, settlements: Sequence[Settlement], lost: Collection[Queue]) -> dict[Queue, int]:
        """Note the committed offsets, and discard the `lost` queues. Return how many entries were no message."""
        with self._lock:
            skipped = {}
            for each in settlements:
                skipped[each.queue.queue] = each.queue.buffer.end_settlement(each.progress, each.end)
                each.queue.send_back_error = None
                if each.queue.queue in lost:
                    self.discard(each.queue)
            self.notify()
            return skipped

    def undo_settlements(self, settlements: Sequence[Settlement]) -> None:
        with self._lock:
            for each in settlements:
                each.queue.buffer.undo_settlement(each.progress)
            self._count_error_chars()

    def hold_unsent(self, queues: Sequence[BufferedQueue], error: StoreError) -> list[BufferedQueue]:
        """After a failed send-back, block the queues that have a message to send back. Return the others."""
        with self._lock:
            others = []
            for each in queues:
                if all(row["is_suspended"] for row in each.buffer.progress.failed):
                    others.append(each)
                else:
                    each.buffer.is_blocked = True
                    each.send_back_error = error
                    self.rewind(each)
            return others

    def mark_suspects(self, suspects: Mapping[Queue, Suspects], is_recorded: bool) -> None:
        """Replace the suspects, by lock name. `is_recorded` means that a `DeathWatch` records the chunks."""
        with self._lock:
            self._is_recorded = is_recorded
            for name, each in self._queues.items():
                each.suspects = suspects.get(name, Suspects())

    def chunks(self) -> list[Chunk]:
        """Return the chunks that are in a process."""
        with self._lock:
            return list(self._chunks)

    def note_processes(self, count: int) -> None:
        """Size the buffers for this many processes."""
        with self._lock:
            self._processes = max(count, 1)

    def take(self, process: int, states: Sequence[ProcessState]) -> Chunk | None:
        """Take one process's part of the assignment, given the state of every process."""
        with self._lock:
            portion = choose_portion(
                process,
                states,
                self._takeable(),
                self._settings.options,
                self._pace(1),
                is_recorded=self._is_recorded,
                is_winding_down=self.is_winding_down,
            )
            if portion.is_alone:
                GATE.reserve()
            # Recalled messages would stay uncalled if no call may be taken any more.
            if time.monotonic() < self._calls_until and not self.is_winding_down:
                for each in portion.recalled:
                    each.stop()
            chunk = self._chunk_of(portion) if portion.messages else None
            if chunk is not None:
                self.notify()  # the other processes' parts may have changed
            return chunk

    def note_start(self, chunk: Chunk, journal: Journal) -> None:
        """Remember the journal through which a chunk's series can be stopped."""
        with self._lock:
            chunk.journal = journal
            if chunk.stop_at < time.monotonic():  # it was stopped meanwhile
                chunk.stop()

    def report(self, chunk: Chunk, report: ChunkReport) -> None:
        """Pass a chunk's results to the buffers, and take back its uncalled messages."""
        messages = sum(map(len, report.finished.values()))
        with self._lock:
            self._error_chars += error_chars(report.failed)
            chunk.is_open = not report.is_closed
            for index, offsets in report.finished.items():
                queue, failed = chunk.queues[index], [row for row in report.failed if row["queue"] == index]
                queue.buffer.finish(chunk, offsets, failed, report.times.get(index))
                queue.served_at = time.monotonic()
            for index, rows in report.uncalled.items():
                chunk.queues[index].buffer.give_back(chunk, rows, chunk.epochs[index], chunk.are_suspects)
            for index, rows in report.suspects.items():
                chunk.queues[index].buffer.give_back(chunk, rows, chunk.epochs[index], are_suspects=True)
            if report.hook_calls is not None:
                self._hook_calls.append(report.hook_calls)
            if report.has_ended:
                self._remove(chunk)
            if report.failure is not None:
                self.halt(report.failure)
            if _has_hold(report.failed):
                self.hold_for_listener()
                self._ask_for_poll()  # which stores the hold
            self._note_calls(messages, report.seconds)
            self.notify()

    def abandon(self, chunks: Collection[Chunk]) -> None:
        """Drop the unfinished chunks of a process with their queues, because some of their results may be missing."""
        with self._lock:
            for chunk in self._chunks.intersection(chunks):
                self._remove(chunk)
                for queue in chunk.queues:
                    self.discard(queue)

    def add_hook_calls(self, calls: HookCalls, is_first: bool = False) -> None:
        with self._lock:
            self._hook_calls.insert(0 if is_first else len(self._hook_calls), calls)
            self.notify()

    def take_hook_calls(self) -> HookCalls | None:
        with self._lock:
            return self._hook_calls.popleft() if self._hook_calls else None

    def _stopping_since(self) -> float:
        return min(self._stopped_at(), self._finishing_since)

    def _drop_replaced(self, new: Sequence[pa.RecordBatch]) -> None:
        """With `newest_only`, have older messages pulled again, which finds them to be replaced."""
        for queue in self._queues.values() if self._settings.options.newest_only else ():
            if share_keys(self._callable(queue), new):
                self.rewind(queue)

    def _callable(self, queue: BufferedQueue) -> list[pa.RecordBatch]:
        return [*queue.buffer.waiting, *(rows for chunk in self._chunks for rows in chunk.rows_of(queue))]

    def _remove(self, chunk: Chunk) -> None:
        self._chunks.remove(chunk)
        for queue in self._queues.values():
            queue.awaited.pop(chunk, None)

    def _recall(self) -> None:
        for chunk in self._chunks:
            chunk.stop()

    def _pace(self, processes: int) -> float:
        """Return the messages per second that some processes manage."""
        pace = self._speed.per_second(self._settings.options.threads) * processes
        return pace if self._rate is None else min(pace, self._rate.per_second)

    def _has(self, queue: BufferedQueue) -> bool:
        return self._queues.get(queue.name) is queue

    def _in_use(self) -> list[BufferedQueue]:
        """Return the queues that have messages in a process, including those that were discarded meanwhile."""
        return [each for chunk in self._chunks for each in chunk.queues if each.buffer.is_in_use]

    def _limits(self) -> BufferLimits:
        options = self._settings.options
        active = sum(
            bool(each.buffer.messages) or each.buffer.pulled_to < each.end for each in self._queues.values()
        )
        return BufferLimits.of(
            self._pace(self._processes),
            max(active, 1),
            options.batch_size * options.threads,
        )

    def _takeable(self) -> Iterator[BufferedQueue]:
        """Yield the queues whose waiting messages a process may take now."""
        now = time.monotonic()
        if now >= min(self._calls_until, self.last_start) or self.is_clogged or self._is_held:
            return
        busy, queues = {each.name for each in self._in_use()}, [*self._queues.values()]
        if self._urgency():
            with_calls = [
                *(each for chunk in self._chunks if chunk.is_open for each in chunk.queues),
                *(each for each in queues if self._has_calls(each, now)),
            ]
            waiting = self._outranked(with_calls)
            queues = [each for each in queues if each.queue not in waiting or each.buffer.is_draining]
        if held_last := self._flow.held_last:
            queues = [
                each
                for each in queues
                if each.buffer.messages and not each.is_stopped(self._settings.options)
            ]
            first = first_in_line([each.queue for each in queues], held_last)
            queues = [each for each in queues if each.queue in first]
        for each in queues:
            if self._has_calls(each, now) and not (self._settings.options.is_serial and each.name in busy):
                yield each

    def _has_calls(self, queue: BufferedQueue, now: float) -> bool:
        return bool(
            queue.buffer.waiting_messages
            and now < queue.held_until()
            and not queue.is_stopped(self._settings.options)
            and queue.buffer.waiting_below(queue.limit(self.is_winding_down))
        )

    def _urgency(self) -> dict[Queue, int]:
        return {each.queue: each.urgency for each in self._queues.values() if each.urgency is not None}

    def _outranked(self, with_work: Iterable[BufferedQueue]) -> set[Queue]:
        urgency = self._urgency()
        return outranked(urgency, [each.queue for each in with_work], urgency) if urgency else set()

    def _most_urgent(self, ends: Mapping[BufferedQueue, int]) -> dict[BufferedQueue, int]:
        """Leave out the queues that must not be pulled while a more urgent one has more to pull."""
        waiting = self._outranked(
            each
            for each, end in ends.items()
            if each.buffer.pulled_to < min(end, each.buffer.pull_limit) and not each.buffer.is_blocked
        )
        return {
            each: end for each, end in ends.items() if each.queue not in waiting or each.buffer.is_draining
        }

    def _note_calls(self, messages: int, seconds: float) -> None:
        """Learn the listener's pace from calls that have ended, and ask for a pull if they have made room."""
        self._speed.add(messages, seconds, self._settings.options.threads)
        if self._on_room is not None and self.wants_pull({each: each.end for each in self._queues.values()}):
            self._ask_for_poll()

    def _ask_for_poll(self) -> None:
        callback, self._on_room = self._on_room, None
        if callback is not None:
            callback()

    def _count_error_chars(self) -> None:
        self._error_chars = sum(error_chars(each.buffer.progress.failed) for each in self._queues.values())

    def _chunk_of(self, portion: Portion) -> Chunk | None:
        """Take messages from the buffers, unless another call must run alone. The caller leaves the GATE afterwards."""
        queues = list(portion.messages)
        stop_at = min(self.last_start, *(each.held_until() for each in queues))
        chunk = Chunk(self._settings.options, queues, portion.are_suspects, stop_at, portion.is_early)
        if not GATE.enter(chunk, portion.is_alone):
            return None
        for each, count in portion.messages.items():
            chunk.take(each, count, each.limit(self.is_winding_down), portion.is_alone)
        self._chunks.add(chunk)
        return chunk


def _has_hold(failed: Iterable[Mapping[str, Any]]) -> bool:
    return any(row["return_type"] == RETRY_LATER for row in failed)
