"""A consumer's flow control from poll to poll: its part of the rates, and the holds of the group and its keys."""

import math
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from random import Random

from commitlake.pipelines.engine.plugins.rate_limit import RateLimit, gap_seconds
from commitlake.pipelines.messaging.consume.keys.turns import KeyPace
from commitlake.pipelines.messaging.consume.offsets.committed import read_in_flight
from commitlake.pipelines.messaging.consume.offsets.position import holds_in
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.reading.query.holds import hold_end_ms, read_hold_end_ms
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import format_time

# After a hold, the other queues go first for at most this long, so that their backlog cannot starve the held ones.
HEAD_START_SECONDS = 30.0
# A task gets this many times the threads that the listener has needed, because the duration of calls varies.
_HEADROOM = 1.5


def first_in_line(with_work: Collection[Queue], held_ms: Mapping[Queue, int]) -> list[Queue]:
    """Select the queues that have not held the group, or else those whose hold has ended first.

    >>> held_ms = {("T", 0): 9_000, ("T", 1): 5_000}
    >>> first_in_line([("T", 0), ("T", 1), ("T", 2)], held_ms), first_in_line([("T", 0), ("T", 1)], held_ms)
    ([('T', 2)], [('T', 1)])
    """
    first_ms = min((held_ms.get(queue, 0) for queue in with_work), default=0)
    return [queue for queue in with_work if held_ms.get(queue, 0) == first_ms]


def callers_for(rate: float, seconds_per_message: float, threads: int) -> int:
    """Return how many processes or tasks a listener needs to reach a rate.

    >>> callers_for(50, 0.001, threads=1), callers_for(50, 0.05, threads=1), callers_for(50, 0.05, threads=8)
    (1, 4, 1)
    """
    return max(math.ceil(rate * seconds_per_message * _HEADROOM / threads), 1)


def task_limits(rate: float, entries: Sequence[int]) -> list[RateLimit]:
    """Divide a rate among the tasks of a batch in proportion to their entries, so that they end together.

    Each limit is new. A task with few entries has gaps of minutes, which must not delay the next task in its process.
    `Flow.next_batch_at` spaces the batches instead.
    """
    return [RateLimit(rate * each / max(sum(entries), 1), uuid.uuid4().hex) for each in entries]


class Flow:
    """A consumer's rate and holds. The thread of a poll changes them, and any thread may read them.

    Attributes:
        rate: The messages per second that this consumer may deliver; None for no limit.
        held_until_ms: The end of the group's hold, if it is held.
        next_batch_at: The `time.monotonic` before which the rate allows no batch of Spark tasks.
        seconds_per_message: The listener's time in the last such batch.
        key_pace: The rate of each key, and its last calls. The holder of the pool's lock may add calls.
        last_poll_ms: During a run's last poll, when that began.
        without_key: The number of messages so far, until one has the property of `fair_by`.
    """

    def __init__(self) -> None:
        self.rate: float | None = None
        self.held_until_ms: int | None = None
        self.next_batch_at = -math.inf
        self.seconds_per_message = 0.0
        self.key_pace = KeyPace()
        self.last_poll_ms: int | None = None
        self.without_key: int | None = 0
        # Chooses which of a key's queues goes first. A counter could run in step with the key's turns.
        self.rotate = partial(Random(0).getrandbits, 32)
        self._key_holds: Mapping[int, int] = {}
        self._held_ms: Mapping[Queue, int] = {}
        self._latest_ms = 0
        self._head_start_ends = -math.inf

    @property
    def held_last(self) -> Mapping[Queue, int]:
        """The queues that must let others go first, each with the end of its hold. See `first_in_line`."""
        return self._held_ms if time.monotonic() < self._head_start_ends else {}

    def read_holds(self, context: JobContext, group: str) -> None:
        """Call `note_holds` with the stored holds, and log a new one."""
        snapshot = context.store.snapshot()
        holds = holds_in(read_in_flight(snapshot, group))
        until_ms = read_hold_end_ms(snapshot, group, context.now_ms) if holds else None
        if until_ms is not None and until_ms != self.held_until_ms:
            context.info(
                f"Group {group} is held until {format_time(until_ms)}, because its listener has raised RetryLater."
            )
        self.note_holds(
            {queue: max(wait.due_ms for wait in waits) for queue, waits in holds.items()}, until_ms
        )

    def read_key_holds(self, snapshot: Snapshot, group: str) -> None:
        keys = (each for positions in read_key_positions(snapshot, group).values() for each in positions.keys)
        holds = sorted((each.held_until_ms, each.key_hash) for each in keys if each.held_until_ms is not None)
        self._key_holds = {key: until_ms for until_ms, key in holds}

    def time_of_holds(self, now_ms: int) -> int:
        """No key's hold ends during a run's last poll, which keys that are down in turn could otherwise keep going."""
        return now_ms if self.last_poll_ms is None else self.last_poll_ms

    def held_keys(self, now_ms: int, *own: Mapping[int, int]) -> set[int]:
        """Return the keys that are held now, by the store or by some holds that may not be stored yet."""
        holds = (each for by_key in (self._key_holds, *own) for each in by_key.items())
        since_ms = self.time_of_holds(now_ms)
        return {
            key for key, until_ms in holds if since_ms < until_ms <= now_ms or hold_end_ms([until_ms], now_ms)
        }

    def note_holds(self, held_ms: Mapping[Queue, int], until_ms: int | None) -> None:
        """Begin a poll, given the end of each queue's stored hold, and of the group's if that is still to come."""
        self._held_ms = held_ms
        self.held_until_ms = until_ms
        latest_ms = max(held_ms.values(), default=0)
        if until_ms is None and latest_ms > self._latest_ms:
            self._latest_ms = latest_ms
            self._head_start_ends = time.monotonic() + HEAD_START_SECONDS

    def await_last_gap(self, batch_size: int) -> None:
        """Wait before the queues are released, so that the next run's first call cannot crowd this run's last second."""
        if rates := [each for each in (self.rate, self.key_pace.rate) if each is not None]:
            time.sleep(min(gap_seconds(batch_size, min(rates)), 1.0))

    def note_batch(self, messages: int, task_seconds: float, call_seconds: float, last_messages: int) -> None:
        """Account for a batch that has just ended. Its tasks may have ended with calls of `last_messages` in all."""
        if self.rate is None or not messages:
            return
        self.seconds_per_message = call_seconds / messages
        left = gap_seconds(messages, self.rate) - task_seconds
        self.next_batch_at = time.monotonic() + max(left, min(gap_seconds(last_messages, self.rate), 1.0))
