"""A plain model of a consumer group: queues are lists, parked messages are a list, and messages go one at a time."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, takewhile

# The first levels of RocketMQ's own table, which retries wait by whatever messageDelayLevel says.
LADDER_MS = [1_000, 5_000, 10_000, 30_000, 60_000, 120_000]
RETRY = ("%RETRY%g", 0)
HOLD_MS = 30_000
# The states in which the group can still get a call, if need be after a redrive. A cancellation replaces them.
OPEN = ("stored", "waiting", "retrying", "redriven", "dead_lettered")
CANCELLED = "cancelled"
# The details of the state `skipped`.
TOO_OLD, REPLACED = "too old", "replaced by a newer message"
BEFORE_START, PASSED = "before the group's start", "passed by a reset"

Queue = tuple[str, int]


def nothing() -> None:
    """The default of `before_failures` and `before_offsets`: other runs do nothing meanwhile."""


def fails(number: int, times: int) -> bool:
    """Return whether the listener fails on a message. Of every three, one always fails, one once and one never."""
    return number % 3 == 0 or (number % 3 == 1 and times == 0)


def keys_of(number: int) -> list[str]:
    return [["a"], ["a", "b"], ["b", "a"], []][number % 4]


@dataclass(frozen=True)
class Options:
    """The options with which a run leaves out messages."""

    max_age_ms: int | None = None
    newest_only: bool = False


@dataclass(frozen=True)
class Attempt:
    """A record with which the group can be called: a message in its own queue, or a retry.

    Attributes:
        generation: That of the message's queue. None for a retry.
        age_start_ms: When the message first fell due, or was last redriven.
        times: The number of earlier attempts since then.
        sequence: Orders and identifies the retries.
    """

    topic: str
    number: int
    age_start_ms: int
    generation: int | None = None
    times: int = 0
    sequence: int = 0
    stored_ms: int = 0
    due_ms: int = 0


@dataclass
class GroupModel:
    """The queues, offsets and retries of one group with several topics. Messages are ascending numbers.

    Attributes:
        messages: Each message's queue and store time.
        generations: Per queue, a number that a reset or unsubscription renews. A message is sent back once per number.
        finished: The calls that an offset need not cover, because they were sent back or ended ahead of a hold.
        delayed: The retries that wait for their backoff.
        due: The retries that were delivered and are unread.
        latest: Each message's last delivered retry.
        dead: A number per dead letter. `unredriven` has those without a later redrive.
        holds: The end of each queue's hold. It remains until the group has passed the message.
        cancelled: Whether each cancelled message is cancelled in every group, and not just in this one.
        settled: The messages whose backoff a cancellation has ended.
        skips: Why each attempt was left out. That is final.
        read: The generations in which an offset has passed each message. `jumped` says why a message has none.
        counts: How many attempts were cancelled and skipped, and how many retries were hurried.
    """

    queues: dict[Queue, list[int]]
    most_times: int
    messages: dict[int, tuple[Queue, int]] = field(default_factory=dict)
    topics: set[str] = field(default_factory=set)
    offsets: dict[Queue, int] = field(default_factory=dict)
    generations: dict[Queue, int] = field(default_factory=dict)
    finished: set[Attempt] = field(default_factory=set)
    delayed: list[Attempt] = field(default_factory=list)
    due: list[Attempt] = field(default_factory=list)
    latest: dict[int, Attempt] = field(default_factory=dict)
    dead: list[int] = field(default_factory=list)
    unredriven: set[int] = field(default_factory=set)
    holds: dict[Queue, int] = field(default_factory=dict)
    cancelled: dict[int, bool] = field(default_factory=dict)
    settled: set[int] = field(default_factory=set)
    skips: dict[Attempt, str] = field(default_factory=dict)
    read: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    jumped: dict[int, str] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    sequence: Iterator[int] = field(default_factory=lambda: count(1))
    stored_ms: int = 0  # the log's last store time: it never goes back

    def put(self, queue: Queue, number: int, now: int) -> None:
        self.queues[queue].append(number)
        self.messages[number] = queue, self._append(now)

    def topic_of(self, number: int) -> str:
        return self.messages[number][0][0]

    def reset(self, queue: Queue, offset: int, cause: str = PASSED) -> None:
        self.jumped |= dict.fromkeys(self.queues[queue][self.offsets.get(queue, 0) : offset], cause)
        self.offsets[queue] = offset
        self.generations[queue] = next(self.sequence)
        self.holds.pop(queue, None)

    def start_at_end(self, topic: str) -> None:
        """Subscribe to a topic, and begin behind its last message."""
        self.topics.add(topic)
        for queue, numbers in self.queues.items():
            if queue[0] == topic:
                self.reset(queue, len(numbers), BEFORE_START)

    def lose_uncommitted(self, queue: Queue, committed: int) -> None:
        """Forget that a running consumer has read beyond a queue's committed offset."""
        assert committed <= self.offsets.get(queue, 0)
        for number in self.queues[queue][committed:]:
            self.read[number].discard(self.generations.get(queue, 0))
        self.offsets[queue] = committed

    def is_held(self, now: int) -> bool:
        return any(now < end for end in self.holds.values())

    def waiting(self, topic: str) -> list[Attempt]:
        return [retry for retry in (*self.delayed, *self.due) if retry.topic == topic]

    def dead_letter_retries(self, topic: str, now: int) -> int:
        waiting = self.waiting(topic)
        for retry in waiting:
            self._dead_letter(retry.number, now)
        self.delayed, self.due = (
            [one for one in each if one not in waiting] for each in (self.delayed, self.due)
        )
        return len(waiting)

    def unsubscribe(self, topic: str, now: int) -> int:
        self.topics.discard(topic)
        self.offsets = {queue: offset for queue, offset in self.offsets.items() if queue[0] != topic}
        self.holds = {queue: end for queue, end in self.holds.items() if queue[0] != topic}
        self.generations |= {queue: next(self.sequence) for queue in self.queues if queue[0] == topic}
        return self.dead_letter_retries(topic, now)

    def cancel(self, numbers: Sequence[int], in_every_group: bool, now: int) -> int:
        """Cancel the messages that could still be called, and return their number."""
        states = OPEN if in_every_group else OPEN[1:]  # a stored message is in no group
        chosen = [number for number in numbers if self.state(number) in states]
        for number in chosen:
            self._append(now)
            self.cancelled[number] = in_every_group
            # An earlier backoff, from before a reset, is delivered and then left out.
            if backoffs := [retry for retry in self.delayed if retry.number == number]:
                self.delayed.remove(backoffs[-1])
                self.settled.add(number)
        return len(chosen)

    def redrive(self, numbers: Sequence[int], now: int) -> dict[str, int]:
        """Make each message's retries due now, or else give its dead letters one copy. Return the command's counts."""
        wanted = set(numbers) - self.cancelled.keys()
        hurried = [retry for retry in self.delayed if retry.number in wanted]
        dead = sorted(self.unredriven & wanted - {retry.number for retry in hurried})
        self.unredriven -= set(dead)
        copies = [
            Attempt(self.topic_of(each), each, self._append(now), sequence=next(self.sequence))
            for each in dead
        ]
        self._make_due([*copies, *hurried], now)
        self.counts["hurried"] += len(hurried)
        return {"redriven": len(copies), "hurried": len(hurried)}

    def state(self, number: int) -> str:
        """Return a message's `state` in the view, or its `detail` if it is skipped."""
        state = self._state_unless_cancelled(number)
        is_cancelled = self.cancelled.get(number) if state == "stored" else number in self.cancelled
        return CANCELLED if state in OPEN and is_cancelled else state

    def _state_unless_cancelled(self, number: int) -> str:
        queue, _ = self.messages[number]
        if number in self.unredriven:
            return "dead_lettered"
        if number in self.settled or any(retry.number == number for retry in self.delayed):
            return "retrying"
        if retry := self.latest.get(number):
            unread = "retrying" if retry.times else "redriven"
            return self.skips.get(retry, unread if retry in self.due else "consumed")
        if queue[0] not in self.topics:
            return "stored"
        if (first := self._first_attempt(number)) in self._unread(queue):
            return self.skips.get(first, "consumed" if first in self.finished else "waiting")
        if not self.read[number]:
            return self.jumped[number]
        return self.skips.get(replace(first, generation=max(self.read[number])), "consumed")

    def consume(
        self,
        topic: str,
        queues: list[Queue],
        now: int,
        options: Options,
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
        retries = [retry for retry in self.due if retry.topic == topic and RETRY in queues]
        calls = self._to_call(
            [*(each for queue in ends for each in self._unread(queue)), *retries], now, options
        )

        def is_current(queue: Queue) -> bool:
            return topic in self.topics and self.generations.get(queue, 0) == generations[queue]

        if failed := [each for each in calls if fails(each.number, each.times)]:
            before_failures()
        for each in failed:
            if each in self.due if each in retries else is_current(self.messages[each.number][0]):
                self._finish(each, now)
        before_offsets()
        self.holds = {queue: end for queue, end in self.holds.items() if queue not in ends}
        for queue in filter(is_current, ends):
            self._advance(queue, ends[queue])
        self.due = [retry for retry in self.due if retry not in retries]
        return [(topic, each.number, each.times) for each in calls]

    def consume_until_held(
        self, topic: str, calls: Sequence[tuple[int, int]], now: int, options: Options, in_order: bool
    ) -> None:
        """Follow a run whose last listed call raised RetryLater. A call is a number and its earlier attempts.

        The run chooses the order of the queues, but each call must be one that the group still has to make.

        Args:
            in_order: The run has one thread, so a call must also have a retry or the next message of a queue.
        """
        assert not self.is_held(now)
        self.topics.add(topic)
        queues = [queue for queue in self.queues if queue[0] == topic]
        retries = [retry for retry in self.due if retry.topic == topic]
        pending = self._to_call(
            [*(each for queue in queues for each in self._unread(queue)), *retries], now, options
        )
        for position, call in enumerate(calls, 1):
            matching = [each for each in pending if (each.number, each.times) == call]
            assert matching, f"the call {call} is not pending"
            pending.remove(attempt := matching[0])
            queue = RETRY if attempt in retries else self.messages[attempt.number][0]
            if in_order and queue != RETRY:
                self._pass_finished(queue)
                assert attempt == self._unread(queue)[0]
            if position < len(calls):
                self.holds.pop(queue, None)
                self._finish(attempt, now)
        for each in queues:
            self._pass_finished(each)
        for retry in list(takewhile(self.skips.__contains__, (each for each in retries if each in self.due))):
            self.due.remove(retry)
        self.holds[queue] = now + HOLD_MS

    def deliver(self, now: int) -> None:
        """Deliver the messages due by `now`. One stored by a faster clock is due by the log's last store time."""
        due = [
            retry
            for retry in self.delayed
            if retry.due_ms <= now or (retry.stored_ms > now and retry.due_ms <= self.stored_ms)
        ]
        self._make_due(sorted(due, key=lambda retry: retry.due_ms), now)

    def _to_call(self, unread: list[Attempt], now: int, options: Options) -> list[Attempt]:
        """Record which attempts a run leaves out, and return the others."""
        batch = [each for each in unread if each not in self.finished]
        for place, each in enumerate(batch):
            if each not in self.skips and (reason := self._reason(each, batch[place + 1 :], now, options)):
                self.skips[each] = reason
                self.counts[CANCELLED if reason == CANCELLED else "skipped"] += 1
        return [each for each in batch if each not in self.skips]

    def _reason(self, attempt: Attempt, later: list[Attempt], now: int, options: Options) -> str | None:
        if attempt.number in self.cancelled:
            return CANCELLED
        if options.max_age_ms is not None and now - attempt.age_start_ms >= options.max_age_ms:
            return TOO_OLD
        if not (options.newest_only and (keys := set(keys_of(attempt.number)))):
            return None
        newer = (number for number in self.messages.keys() - self.cancelled.keys() if number > attempt.number)
        has_newer = any((self.topic_of(each), set(keys_of(each))) == (attempt.topic, keys) for each in newer)
        # Calls for the same keys never overlap, so a batch has one per message.
        return REPLACED if has_newer or attempt.number in (each.number for each in later) else None

    def _first_attempt(self, number: int) -> Attempt:
        queue, stored_ms = self.messages[number]
        return Attempt(queue[0], number, stored_ms, self.generations.get(queue, 0))

    def _unread(self, queue: Queue) -> list[Attempt]:
        return [self._first_attempt(number) for number in self.queues[queue][self.offsets.get(queue, 0) :]]

    def _advance(self, queue: Queue, offset: int) -> None:
        for number in self.queues[queue][self.offsets.get(queue, 0) : offset]:
            self.read[number].add(self.generations.get(queue, 0))
            self.holds.pop(queue, None)
        self.offsets[queue] = offset

    def _pass_finished(self, queue: Queue) -> None:
        """Move a queue's offset to its next message that needs a call."""
        passed = list(
            takewhile(lambda each: each in self.finished or each in self.skips, self._unread(queue))
        )
        self._advance(queue, self.offsets.get(queue, 0) + len(passed))
        # From here on, only the offset keeps a successful call from being repeated.
        self.finished -= {each for each in passed if not fails(each.number, 0)}

    def _finish(self, attempt: Attempt, now: int) -> None:
        """End a call, and send its message back if it has failed."""
        if attempt in self.due:
            self.due.remove(attempt)
        else:
            self.finished.add(attempt)
        if not fails(attempt.number, attempt.times):
            return
        if attempt.times >= self.most_times:
            self._dead_letter(attempt.number, now)
            return
        stored_ms, wait_ms = self._append(now), LADDER_MS[min(3 + attempt.times, len(LADDER_MS)) - 1]
        retry = replace(attempt, generation=None, times=attempt.times + 1, sequence=next(self.sequence))
        self.delayed.append(replace(retry, stored_ms=stored_ms, due_ms=stored_ms + wait_ms))

    def _dead_letter(self, number: int, now: int) -> None:
        self._append(now)
        self.dead.append(number)
        self.unredriven.add(number)

    def _make_due(self, retries: list[Attempt], now: int) -> None:
        self.delayed = [retry for retry in self.delayed if retry not in retries]
        for retry in retries:
            self._append(now)
            self.due.append(retry)
            self.latest[retry.number] = retry

    def _append(self, now: int) -> int:
        """Return the store time of a new record."""
        self.stored_ms = max(self.stored_ms, now)
        return self.stored_ms
