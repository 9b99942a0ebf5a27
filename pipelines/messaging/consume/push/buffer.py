"""The pulled messages of one queue, from their pull until their offset is committed (RocketMQ's ProcessQueue)."""

import math
import sys
from bisect import insort
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

# RocketMQ's limits per queue: pullThresholdForQueue and pullThresholdSizeForQueue. Its span is twice the count.
MIN_MESSAGES, MAX_QUEUE_BYTES = 1_000, 100 * 1024**2
# A pull through Spark takes a fixed fraction of a second, so a fast listener gets enough messages for this long.
BUFFERED_SECONDS = 10.0
# The limit for all queues of a consumer together.
MAX_BYTES = 256 * 1024**2
_NONE = np.empty(0, np.int64)


@dataclass(frozen=True)
class BufferLimits:
    """How much one queue may buffer.

    >>> BufferLimits.of(messages_per_second=50, queues=8)
    BufferLimits(messages=1000, size_bytes=33554432)
    """

    messages: int
    size_bytes: int

    @classmethod
    def of(cls, messages_per_second: float, queues: int, one_round: int = 1) -> BufferLimits:
        """Size the buffers of some queues for a listener's pace, and for `one_round` messages that it takes at once."""
        messages = max(MIN_MESSAGES, 2 * one_round, int(messages_per_second * BUFFERED_SECONDS / queues))
        return cls(messages, min(MAX_QUEUE_BYTES, MAX_BYTES // queues))


@dataclass
class CallSpeed:
    """The messages and the call time of a listener, in sums in which recent calls weigh most."""

    messages: float = 0.0
    seconds: float = 0.0

    def add(self, messages: int, seconds: float, threads: int) -> None:
        kept = math.exp(-seconds / threads)
        self.messages = self.messages * kept + messages
        self.seconds = self.seconds * kept + seconds

    def per_second(self, threads: int) -> float:
        """Return the messages per second that one process manages; 0 before its first call."""
        return threads * self.messages / max(self.seconds, 1e-9)


@dataclass
class Progress:
    """A queue's call results between two settlements.

    Attributes:
        delivered: The offsets of the messages whose calls have ended.
        failed: The failed ones, as rows of FAILED.
        times: For a trace, the times of each array of `delivered`. See `BatchOutcome`.
    """

    delivered: list[np.ndarray] = field(default_factory=list)
    failed: list[dict[str, Any]] = field(default_factory=list)
    times: list[np.ndarray] = field(default_factory=list)


class QueueBuffer:
    """Tracks which messages of a queue are waiting, in a process, or finished. It is not thread-safe.

    Attributes:
        settled_to: The offset that was last passed on to be committed.
        pulled_to: The offset at which the next pull starts.
        epoch: Increased whenever the waiting messages are dropped. Messages from an earlier epoch must be pulled again.
        progress: The results that await their settlement.
        is_blocked: An orderly message or a send-back has failed, and that is not settled yet.
        waiting_messages: The messages that no process has.
        is_draining: Another consumer waits for the queue, so only messages that a finished call has overtaken are pulled.
    """

    def __init__(self, offset: int) -> None:
        self.settled_to = self.pulled_to = offset
        self.epoch = self.waiting_messages = self._waiting_bytes = 0
        self.progress = Progress()
        self.is_blocked = self.is_draining = False
        self._called_to = offset
        self._dropped_messages = self._dropped_bytes = 0
        # Each batch is sorted by offset, and each list by the batches' first offsets.
        self._waiting: list[pa.RecordBatch] = []
        self._suspects: list[pa.RecordBatch] = []
        # By holder, the unfinished offsets that it has taken, and the size of all its rows.
        self._taken: dict[object, tuple[np.ndarray, int]] = {}
        # The offsets from `settled_to` on that need no further call.
        self._finished: list[np.ndarray] = []

    @property
    def next_offset(self) -> int:
        """The lowest unfinished offset, which is safe to commit once the failures in `progress` are sent back."""
        return min([self._first_waiting(), *(int(offsets[0]) for offsets, _ in self._taken.values())])

    @property
    def settled_entries(self) -> int:
        """The number of the queue's entries that are settled."""
        return self.settled_to

    @property
    def is_in_use(self) -> bool:
        """Whether a process has any of the messages."""
        return bool(self._taken)

    @property
    def waiting(self) -> list[pa.RecordBatch]:
        """The messages that no process has."""
        return [*self._suspects, *self._waiting]

    @property
    def has_suspects(self) -> bool:
        return bool(self._suspects)

    @property
    def has_progress(self) -> bool:
        return bool(self.progress.delivered) or self.next_offset != self.settled_to

    @property
    def pull_limit(self) -> int:
        """The offset at which pulls stop, whatever the queue's end."""
        return self._called_to if self.is_draining else sys.maxsize

    @property
    def started_to(self) -> int:
        """The end of the messages that are finished or in a process. The waiting ones below it were overtaken."""
        return max([self._called_to, *(int(offsets[-1]) + 1 for offsets, _ in self._taken.values())])

    @property
    def is_drained(self) -> bool:
        """Whether another consumer could continue at `settled_to` without repeating a call."""
        return not (self.is_in_use or self.has_progress or self.next_offset < self._called_to)

    @property
    def messages(self) -> int:
        """The number of unfinished messages."""
        return self.waiting_messages + sum(len(offsets) for offsets, _ in self._taken.values())

    @property
    def size_bytes(self) -> int:
        return self._waiting_bytes + sum(size for _, size in self._taken.values())

    def continues(self, stored: QueueBuffer) -> bool:
        """Return whether the buffer has settled exactly what a new one finds in the store."""
        return self.settled_to == stored.settled_to

    def room(self, limits: BufferLimits, entries_per_message: float = 1) -> int:
        """Return how many queue entries a pull may add. A filter selects one message per `entries_per_message`."""
        if self.is_blocked or self.size_bytes > limits.size_bytes // 2:
            return 0
        by_span = 2 * limits.messages * entries_per_message - (self.pulled_to - self.next_offset)
        by_count = (limits.messages - self.messages) * entries_per_message
        return max(int(min(by_count, by_span, self.pull_limit - self.pulled_to)), 0)

    def called(self) -> np.ndarray:
        """Return the offsets that a pull must leave out, because they are finished or in a process."""
        parts = [*self._finished, *(offsets for offsets, _ in self._taken.values())]
        return np.concatenate([_NONE, *(each[each >= self.pulled_to] for each in parts)])

    def add(self, rows: pa.RecordBatch | None, pulled_to: int, already: np.ndarray = _NONE) -> None:
        """Add the result of a pull that has started in this epoch. The messages at `already` need no call."""
        self.pulled_to = pulled_to
        if len(already):
            self._finished.append(already)
        if rows is not None:
            self._insert(self._waiting, rows)

    @property
    def next_waiting(self) -> int:
        """The offset of the message that `take` returns first. One must be waiting."""
        return _first_offset((self._suspects or self._waiting)[0])

    @property
    def next_physical_offset(self) -> int:
        """The physical offset of the message at `next_waiting`."""
        return (self._suspects or self._waiting)[0].column("physical_offset")[0].as_py()

    def span_of(self, holder: object) -> tuple[int, int]:
        """Return the half-open range of a holder's unfinished offsets."""
        offsets, _ = self._taken[holder]
        return int(offsets[0]), int(offsets[-1]) + 1

    def held_by(self, holder: object) -> int:
        """Return the number of unfinished messages that a holder has."""
        return len(self.offsets_of(holder))

    def offsets_of(self, holder: object) -> np.ndarray:
        """Return a holder's unfinished offsets."""
        return self._taken[holder][0] if holder in self._taken else _NONE

    def waiting_below(self, limit: int) -> int:
        """Return how many messages `take` could return below an offset."""
        if limit >= self.pulled_to and not self._suspects:
            return self.waiting_messages
        return sum(int(np.searchsorted(_offsets(each), limit)) for each in self._suspects or self._waiting)

    def take(self, holder: object, count: int, limit: int = sys.maxsize) -> list[pa.RecordBatch]:
        """Give a holder up to `count` of the first waiting messages below `limit`. Suspects come first, without others."""
        source, parts = self._suspects or self._waiting, []
        while source and count > 0 and _first_offset(source[0]) < limit:
            rows = source.pop(0)
            self._count(rows, -1)
            taken = min(count, int(np.searchsorted(_offsets(rows), limit)))
            if rows.num_rows > taken:
                self._insert(source, rows.slice(taken))
            parts.append(rows.slice(0, taken))
            count -= taken
        offsets = np.sort(np.concatenate([_offsets(each) for each in parts]))
        self._taken[holder] = offsets, sum(map(_size_bytes, parts))
        return parts

    def finish(
        self,
        holder: object,
        offsets: np.ndarray,
        failed: Sequence[dict[str, Any]],
        times: np.ndarray | None = None,
    ) -> None:
        """Record calls that have ended. A message that blocks its queue is pulled again, with all later ones."""
        self._record(holder, offsets, failed, times)
        blocking = [each["queue_offset"] for each in failed if each["is_suspended"]]
        self._finished.append(np.setdiff1d(offsets, blocking) if blocking else offsets)
        self._called_to = int(self._finished[-1].max(initial=self._called_to - 1)) + 1
        if blocking:
            self.is_blocked = True
            self.rewind(min(blocking))

    def give_back(self, holder: object, rows: pa.RecordBatch, epoch: int, are_suspects: bool = False) -> None:
        """Return messages that were taken in `epoch`, and are not finished."""
        self._release(holder, _offsets(rows))
        if epoch == self.epoch:
            self._insert(self._suspects if are_suspects else self._waiting, rows)
        else:
            self._count(rows, 1)  # as dropped
            self.rewind(_first_offset(rows))

    def rewind(self, offset: int | None = None) -> None:
        """Drop the waiting messages, so that they are pulled again, at the latest from `offset`."""
        first = self._first_waiting()
        self.pulled_to = first if offset is None else min(first, offset)
        self._waiting = []
        self._suspects = []
        if not self.is_blocked:
            self._dropped_messages += self.waiting_messages
            self._dropped_bytes += self._waiting_bytes
        self.waiting_messages = self._waiting_bytes = 0
        self.epoch += 1

    def take_dropped(self) -> tuple[int, int]:
        """Return the number and the bytes of the messages that were dropped since the last call, except by a failure."""
        dropped = self._dropped_messages, self._dropped_bytes
        self._dropped_messages = self._dropped_bytes = 0
        return dropped

    def begin_settlement(self) -> tuple[Progress, int]:
        """Take the results so far, and the offset that follows from them."""
        progress, self.progress = self.progress, Progress()
        return progress, self.next_offset

    def end_settlement(self, progress: Progress, offset: int) -> int:
        """Note that a settlement has succeeded. Return how many of the entries that it has passed were no message."""
        finished = np.concatenate([_NONE, *self._finished])
        self._finished = [finished[finished >= offset]]
        passed, self.settled_to = offset - self.settled_to, offset
        if progress.failed:  # an orderly message may have failed during the settlement
            self.is_blocked = any(each["is_suspended"] for each in self.progress.failed)
        return passed - (len(finished) - len(self._finished[0]))

    def undo_settlement(self, progress: Progress) -> None:
        """Keep the results of a settlement that has failed for the next one."""
        self.progress.delivered += progress.delivered
        self.progress.failed += progress.failed
        self.progress.times += progress.times

    def _first_waiting(self) -> int:
        return min(
            [self.pulled_to, *(_first_offset(each[0]) for each in (self._waiting, self._suspects) if each)]
        )

    def _record(
        self, holder: object, offsets: np.ndarray, failed: Sequence[dict[str, Any]], times: np.ndarray | None
    ) -> None:
        self._release(holder, offsets)
        self.progress.delivered.append(offsets)
        self.progress.failed += failed
        if times is not None:
            self.progress.times.append(times)

    def _release(self, holder: object, offsets: np.ndarray) -> None:
        taken, size_bytes = self._taken.pop(holder)
        if len(offsets) < len(taken):
            self._taken[holder] = np.delete(taken, np.searchsorted(taken, offsets)), size_bytes

    def _insert(self, batches: list[pa.RecordBatch], rows: pa.RecordBatch) -> None:
        insort(batches, rows, key=_first_offset)
        self._count(rows, 1)

    def _count(self, rows: pa.RecordBatch, sign: int) -> None:
        self.waiting_messages += sign * rows.num_rows
        self._waiting_bytes += sign * _size_bytes(rows)


def _offsets(rows: pa.RecordBatch) -> np.ndarray:
    return rows.column("queue_offset").to_numpy()


def _first_offset(rows: pa.RecordBatch) -> int:
    return rows.column("queue_offset")[0].as_py()


def _size_bytes(rows: pa.RecordBatch) -> int:
    return int(rows.column("size_bytes").to_numpy().sum())
