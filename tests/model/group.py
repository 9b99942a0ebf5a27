"""A plain model of a consumer group: queues are lists, parked messages are a list, and messages go one at a time."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count

# The first levels of RocketMQ's own table, which retries wait by whatever messageDelayLevel says.
LADDER_MS = [1_000, 5_000, 10_000, 30_000, 60_000, 120_000]
RETRY = ("%RETRY%g", 0)
HOLD_MS = 30_000

Queue = tuple[str, int]


def nothing() -> None:
    """The default of `before_failures` and `before_offsets`: other runs do nothing meanwhile."""


def fails(number: int, times: int) -> bool:
    """Return whether the listener fails on a message. Of every three, one always fails, one once and one never."""
    return number % 3 == 0 or (number % 3 == 1 and times == 0)


@dataclass(frozen=True)
class Retry:
    """A failed message that its group will receive again. `sequence` orders and identifies the retries."""

    due_ms: int
    sequence: int
    stored_ms: int
    topic: str
    number: int
    times: int


@dataclass
class GroupModel:
    """The queues, offsets and retries of one group with several topics. Messages are numbers.

    Attributes:
        generations: Per queue, a number that a reset or unsubscription renews. A message is sent back once per number.
        delayed: The retries that wait for their backoff.
        due: The retries that were delivered and are unread.
        holds: The end of each queue's hold. It remains until the group has passed the message.
    """

    queues: dict[Queue, list[int]]
    most_times: int
    topics: set[str] = field(default_factory=set)
    offsets: dict[Queue, int] = field(default_factory=dict)
    generations: dict[Queue, int] = field(default_factory=dict)
    sent_back: set[tuple[int, int]] = field(default_factory=set)
    delayed: list[Retry] = field(default_factory=list)
    due: list[Retry] = field(default_factory=list)
    dead: list[int] = field(default_factory=list)
    holds: dict[Queue, int] = field(default_factory=dict)
    sequence: Iterator[int] = field(default_factory=lambda: count(1))
    stored_ms: int = 0  # the log's last store time: it never goes back

    def put(self, queue: Queue, number: int, now: int) -> None:
        self.stored_ms = max(self.stored_ms, now)
        self.queues[queue].append(number)

    def reset(self, queue: Queue, offset: int) -> None:
        self.offsets[queue] = offset
        self.generations[queue] = next(self.sequence)
        self.holds.pop(queue, None)

    def is_held(self, now: int) -> bool:
        return any(now < end for end in self.holds.values())

    def waiting(self, topic: str) -> list[Retry]:
        return [retry for retry in (*self.delayed, *self.due) if retry.topic == topic]

    def dead_letter_retries(self, topic: str, now: int) -> int:
        waiting = self.waiting(topic)
        self.dead += [retry.number for retry in waiting]
        self.delayed, self.due = (
            [one for one in each if one not in waiting] for each in (self.delayed, self.due)
        )
        if waiting:
            self.stored_ms = max(self.stored_ms, now)
        return len(waiting)

    def unsubscribe(self, topic: str, now: int) -> int:
        self.topics.discard(topic)
        self.offsets = {queue: offset for queue, offset in self.offsets.items() if queue[0] != topic}
        self.holds = {queue: end for queue, end in self.holds.items() if queue[0] != topic}
        self.generations |= {queue: next(self.sequence) for queue in self.queues if queue[0] == topic}
        return self.dead_letter_retries(topic, now)

    def consume(
        self,
        topic: str,
        queues: list[Queue],
        now: int,
        before_failures: Callable[[], None] = nothing,
        before_offsets: Callable[[], None] = nothing,
    ) -> list[tuple[str, int, int]]:
        """Run a client for one topic, and return the topic, number and earlier attempts of each delivered message.

        Args:
            queues: The client's queues, of any topic.
            before_failures, before_offsets: What other runs do before this one records its failures and its offsets.
        """
        self.topics.add(topic)
        queues = [] if self.is_held(now) else queues
        ends = {queue: len(self.queues[queue]) for queue in queues if queue[0] == topic}
        generations = {queue: self.generations.get(queue, 0) for queue in ends}
        new = [
            (queue, number)
            for queue in ends
            for number in self.queues[queue][self.offsets.get(queue, 0) :]
            if (number, generations[queue]) not in self.sent_back
        ]
        retries = [retry for retry in self.due if retry.topic == topic and RETRY in queues]
        delivered = [(topic, number, 0) for _, number in new]
        delivered += [(topic, retry.number, retry.times) for retry in retries]

        def is_current(queue: Queue) -> bool:
            return topic in self.topics and self.generations.get(queue, 0) == generations[queue]

        if any(fails(number, times) for _, number, times in delivered):
            before_failures()
        for queue, number in new:
            if fails(number, 0) and is_current(queue):
                self.sent_back.add((number, generations[queue]))
                self._fail(topic, number, 0, now)
        for retry in retries:
            if fails(retry.number, retry.times) and retry in self.due:
                self.due.remove(retry)
                self._fail(topic, retry.number, retry.times, now)
        before_offsets()
        self.holds = {queue: end for queue, end in self.holds.items() if queue not in ends}
        self.offsets |= {queue: end for queue, end in ends.items() if is_current(queue)}
        self.due = [retry for retry in self.due if retry not in retries]
        return delivered

    def consume_until_held(self, topic: str, calls: Sequence[tuple[int, int]], now: int) -> None:
        """Follow a run whose last call raised RetryLater. A call is a number and its earlier attempts.

        The run chooses the order of the queues, but each call must have a retry or the next message of a queue.
        """
        assert not self.is_held(now)
        self.topics.add(topic)
        for position, (number, times) in enumerate(calls, 1):
            heads = {(self._head(queue), 0): queue for queue in self.queues if queue[0] == topic}
            retries = {(each.number, each.times): each for each in self.due if each.topic == topic}
            queue = RETRY if (number, times) in retries else heads[number, times]
            if position == len(calls):
                self.holds[queue] = now + HOLD_MS
                return
            self.holds.pop(queue, None)
            if queue == RETRY:
                self.due.remove(retries[number, times])
            else:
                self.offsets[queue] += 1
            if fails(number, times):
                if queue != RETRY:
                    self.sent_back.add((number, self.generations.get(queue, 0)))
                self._fail(topic, number, times, now)

    def _head(self, queue: Queue) -> int | None:
        """Move a queue's offset past the messages that were already sent back, and return its next message."""
        for number in self.queues[queue][self.offsets.setdefault(queue, 0) :]:
            if (number, self.generations.get(queue, 0)) not in self.sent_back:
                return number
            self.offsets[queue] += 1
        return None

    def _fail(self, topic: str, number: int, times: int, now: int) -> None:
        self.stored_ms = max(self.stored_ms, now)
        if times >= self.most_times:
            self.dead.append(number)
            return
        due_ms = self.stored_ms + LADDER_MS[min(3 + times, len(LADDER_MS)) - 1]
        self.delayed.append(Retry(due_ms, next(self.sequence), self.stored_ms, topic, number, times + 1))

    def deliver(self, now: int) -> None:
        """Deliver the messages due by `now`. One stored by a faster clock is due by the log's last store time."""
        due = [
            retry
            for retry in self.delayed
            if retry.due_ms <= now or (retry.stored_ms > now and retry.due_ms <= self.stored_ms)
        ]
        self.delayed = [retry for retry in self.delayed if retry not in due]
        self.due += due
        if due:
            self.stored_ms = max(self.stored_ms, now)
