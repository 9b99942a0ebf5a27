"""Random histories of a group with two topics, which it consumes, holds, resets and unsubscribes from, against a model.

Messages are cancelled and redriven, and runs skip those that are too old or replaced. Jobs read clocks that differ, some
write a few rows an append, and while a client reads, others put, deliver, reset and cancel.
"""

import math
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from commitlake import Store
from commitlake.pipelines.messaging.consume import allocate, client_reader
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.delay.deliver import plan_deliver
from commitlake.pipelines.messaging.retry.send_back_plan import plan_send_back
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.model.group import HOLD_MS, LADDER_MS, OPEN, RETRY, GroupModel, Options, Queue, fails, keys_of
from tests.stored import table_rows

TOPICS = ("T", "U")
QUEUES = [(topic, number) for topic in TOPICS for number in range(4)]
MAX_AGE_MS, THREADS = 20_000, 4

# When others come first: before a reader's failures are in the log, and before its offsets are recorded.
FAILURES, OFFSETS = "send_back_failures", "commit"
# What is done to the store, and what to the model.
Happening = tuple[Callable[[], object], Callable[[], object]]


class History:
    """A store and its model, which receive the same operations."""

    def __init__(self, store: StoreHarness, listeners: Listeners, seed: int) -> None:
        self.store, self.listeners, self.chance = store, listeners, random.Random(seed)
        self.model = GroupModel({queue: [] for queue in QUEUES}, most_times=2)
        self.now = START_MS
        self.number = 0
        self.calls_before_outage = math.inf
        self.stalled: int | None = None
        self.told = [f"seed {seed}"]
        self.upcoming: list[Callable[[], Iterable[Callable[[], object]]]] = []
        self.preceding: list[Callable[[], Iterable[Callable[[], object]]]] = []
        self.happen(self.put([(topic, 0) for topic in TOPICS for _ in range(3)]))  # which creates the topics
        for topic in TOPICS:
            self.store.job("subscribe", self.now, "--group", "g", "--topic", topic)
            self.model.topics.add(topic)
        self.happen(self.consume())

    def note(self, what: str) -> None:
        self.told.append(f"{len(self.told)}. {what}")

    def step(self) -> None:
        self.now += self.chance.choice([0, 1_000, 12_000, 40_000])
        if not self.upcoming:  # every ten steps have each operation
            self.upcoming = [self.reset, self.dead_letter_retries, self.unsubscribe, self.outage]
            self.upcoming += [self.put, self.deliver, self.deliver, self.consume, self.consume, self.consume]
            self.chance.shuffle(self.upcoming)
            self.preceding = [
                self.cancel,
                self.redrive,
                self.put_and_cancel,
                self.stall,
                self.redrive,
                *[tuple] * 5,
            ]
            self.chance.shuffle(self.preceding)
        self.happen(self.preceding.pop()())
        self.happen(self.upcoming.pop()())
        stored = {(row.topic, row.queue_id): row for row in table_rows(self.store.store, "in_flight")}
        assert {
            queue: (stored[queue].tries, stored[queue].due_ms) for queue in QUEUES if queue in stored
        } == {queue: (0, end) for queue, end in self.model.holds.items() if queue != RETRY}

    def retry_until_one_is_dead(self) -> None:
        self.happen(self.put([(topic, 0) for topic in TOPICS for _ in range(3)]))
        dead = len(self.model.dead)
        while len(self.model.dead) == dead:
            self.now += 40_000
            self.happen(self.deliver())
            self.happen(self.consume(is_plain=True))

    def start_late(self) -> None:
        """Unsubscribe from a topic, and come back behind its last message."""
        self.happen(self.put([(TOPICS[1], number) for number in range(2)]))
        self.happen(self.unsubscribe(TOPICS[1]))
        self.store.job("dispatch", self.now)
        options = ("--group", "g", "--topic", TOPICS[1], "--from", "last", "--max-reconsume-times", 2)
        self.store.job("consume", self.now, *options, "--listener", self.listeners.name("by_number"))
        self.model.start_at_end(TOPICS[1])
        assert self.listeners.handed() == []

    def before_jump(self, queues: list[Queue]) -> None:
        """Prepare the model for a reset or unsubscription. A single run has no uncommitted offsets to lose."""

    def by_state(self, topics: Iterable[str]) -> dict[str, list[int]]:
        found: dict[str, list[int]] = {}
        for number in self.model.messages:
            if self.model.topic_of(number) in topics:
                found.setdefault(self.model.state(number), []).append(number)
        return found

    def cancellable(self, topic: str) -> list[int]:
        """Choose one of a topic's messages in each state."""
        return [self.chance.choice(numbers) for numbers in self.by_state([topic]).values()]

    def happen(self, acts: Iterable[Callable[[], object]]) -> None:
        for act in acts:
            act()

    def clock(self) -> int:
        """Return a job's clock, which may lag behind the others or be slightly ahead."""
        clock = self.now + self.chance.choice([0, 0, 0, 1_500, -400, -15_000])
        # The model does not know when the hold of a retry is deleted, so no clock returns to before its end.
        end = self.model.holds.get(RETRY, 0)
        return max(clock, end) if self.now + 1_500 >= end else clock

    # Each of these decides what happens, and says how it happens to the store and to the model.

    def put(self, chosen: list[tuple[str, int]] | None = None) -> Happening:
        clock, chosen = self.clock(), chosen or self.chance.choices(QUEUES, k=self.chance.randint(3, 8))
        numbered = list(enumerate(chosen, self.number))
        self.number += len(numbered)
        rows = [
            {
                "topic": topic,
                "queue_id": queue_id,
                "body": str(each),
                "unique_key": f"m{each}",
                "keys": keys_of(each),
            }
            for each, (topic, queue_id) in numbered
        ]
        self.note(f"put at {clock - START_MS}: {numbered}")

        def into_the_model() -> None:
            for number, queue in numbered:
                self.model.put(queue, number, clock)

        return lambda: self.store.put(clock, *rows), into_the_model

    def deliver(self) -> Happening:
        clock, limit = self.clock(), self.chance.choice([1, 2, 1_000])
        self.note(f"deliver at {clock - START_MS}, {limit} an append")

        def from_the_store() -> None:
            with patch(
                "commitlake.pipelines.messaging.delay.operation.plan_deliver",
                partial(plan_deliver, limit=limit),
            ):
                self.store.deliver(clock)

        return from_the_store, lambda: self.model.deliver(clock)

    def reset(self) -> Happening:
        clock, queue = self.clock(), self.chance.choice(QUEUES)
        offset = self.chance.randint(0, len(self.model.queues[queue]))
        if queue[0] not in self.model.topics:
            return self.put()
        self.note(f"reset {queue} to {offset}")
        arguments = ("--group", "g", "--topic", queue[0], "--queue-id", queue[1], "--to-offset", offset)

        def in_the_model() -> dict[str, int]:
            self.model.reset(queue, offset)
            return {
                "retries": sum(
                    each.number not in self.model.cancelled for each in self.model.waiting(queue[0])
                )
            }

        command, compare = self.compared("reset_offsets", clock, arguments, in_the_model)
        # A queue ends at its last dispatched message.
        return lambda: (self.store.job("dispatch", clock), self.before_jump([queue]), command()), compare

    def dead_letter_retries(self) -> Happening:
        clock, topic = self.clock(), self.chance.choice(TOPICS)
        self.note(f"dead-letter the retries of {topic}")
        arguments = ("--group", "g", "--topic", topic, "--dead-letter-retries")
        return self.compared(
            "reset_offsets",
            clock,
            arguments,
            lambda: {"dead_lettered": self.model.dead_letter_retries(topic, clock)},
        )

    def cancel(self) -> Happening:
        clock, way = self.clock(), self.chance.choice(["keys", "--all-groups", "--group=g"])
        topic = max(TOPICS, key=lambda each: len(self.by_state([each]).keys() & OPEN))
        if not (numbers := self.cancellable(topic)):
            return self.put()
        self.note(
            f"cancel at {clock - START_MS}, {way}: { {each: self.model.state(each) for each in numbers} }"
        )
        keys = [f"m{number}" for number in numbers]
        selection = (
            keys if way == "keys" else ["--where", f"unique_key IN ({', '.join(map(repr, keys))})", way]
        )
        return self.compared(
            "cancel",
            clock,
            ("--topic", topic, *selection),
            lambda: {"cancelled": self.model.cancel(numbers, way != "--group=g", clock)},
        )

    def put_and_cancel(self) -> tuple[Callable[[], object], ...]:
        return *self.put(), lambda: self.happen(self.cancel())

    def redrive(self) -> Happening:
        """Select the originals of two messages in each state."""
        clock, by_state = self.clock(), self.by_state(self.model.topics)
        if not (numbers := [each for found in by_state.values() for each in self.chance.choices(found, k=2)]):
            return self.put()
        self.note(f"redrive at {clock - START_MS}: { {each: self.model.state(each) for each in numbers} }")
        where = f"topic IN {TOPICS} AND body_text IN ({', '.join(f"'{number}'" for number in numbers)})"
        return self.compared(
            "redrive", clock, ("--where", where), partial(self.model.redrive, numbers, clock)
        )

    def unsubscribe(self, chosen: str | None = None) -> Happening:
        clock, topic = self.clock(), chosen or self.chance.choice(TOPICS)
        self.note(f"unsubscribe from {topic}")
        arguments, queues = ("--group", "g", "--topic", topic), [each for each in QUEUES if each[0] == topic]
        command, compare = self.compared(
            "unsubscribe", clock, arguments, lambda: {"dead_lettered": self.model.unsubscribe(topic, clock)}
        )
        return lambda: (self.before_jump(queues), command()), compare

    def outage(self) -> tuple[Callable[[], object], ...]:
        """Put a backlog and consume it, while the listener raises RetryLater after a few calls."""
        put = self.put([(TOPICS[0], self.chance.randrange(4)) for _ in range(4)])
        calls = self.chance.randrange(4)
        self.note(f"an outage after {calls} calls of the next run")
        consume = self.consume(is_plain=True)

        def until_held() -> None:
            with (
                patch.object(self, "calls_before_outage", calls),
                self.listeners.outage(TOPICS[0], HOLD_MS, calls),
            ):
                self.happen(consume)

        return *put, until_held

    def stall(self) -> tuple[Callable[[], object], ...]:
        """Put a backlog and consume it with threads, while its first call raises RetryLater after the others have ended."""
        stalled, put = self.number, self.put([(TOPICS[1], self.chance.randrange(4))] * THREADS)
        self.note(f"the next run stalls at {stalled}")

        def until_held() -> None:
            with (
                patch.object(self, "stalled", stalled),
                self.listeners.outage(TOPICS[1], HOLD_MS, stalled=stalled),
            ):
                self.happen(self.consume(is_plain=True))

        return *put, until_held

    def settled_calls(
        self,
        topics: list[str],
        queues: list[Queue],
        clock: int,
        options: Options,
        *meanwhile: Callable[[], None],
    ) -> list[tuple[str, int, int]]:
        """Compare a run's calls with the model's. Return those that have succeeded or failed."""
        found = [
            (topic, int(body), times) for topic, _, _, body, times in self.listeners.handed(in_order=True)
        ]
        is_stalled = (held := (TOPICS[1], self.stalled, 0)) in found
        if is_stalled or (topics == [TOPICS[0]] and len(found) > self.calls_before_outage):
            assert is_stalled or len(found) == self.calls_before_outage + 1
            found.sort(key=held.__eq__)
            calls = [each[1:] for each in found]
            self.model.consume_until_held(topics[0], calls, clock, options, in_order=not is_stalled)
            return found[:-1]
        expected = [
            one for topic in topics for one in self.model.consume(topic, queues, clock, options, *meanwhile)
        ]
        assert sorted(found) == sorted(expected)
        return found

    def compared(
        self, job: str, clock: int, arguments: Iterable[object], in_the_model: Callable[[], dict[str, int]]
    ) -> Happening:
        """Pair a command with the model's step, which returns some counts that the command must report."""
        results = []

        def compare() -> None:
            found, expected = results.pop(), in_the_model()
            assert {key: found[key] for key in expected} == expected

        return lambda: results.append(self.store.job(job, clock, *arguments).result), compare

    def consume(self, is_plain: bool = False) -> tuple[Callable[[], object]]:
        """Consume one topic or all. A plain run reads all queues of one topic, has no options, and is not overtaken."""
        clock, limit = self.clock(), self.chance.choice([1, 3, 1_000])
        options = Options() if is_plain else self.some_options()
        if is_plain or options.newest_only:
            arguments, mine, is_one = ["--newest-only"] * options.newest_only, [*QUEUES, RETRY], not is_plain
        else:
            arguments, mine, is_one = self.some_clients()
        if options.max_age_ms is not None:
            arguments += ["--max-age", f"{options.max_age_ms}ms"]
        topics = [TOPICS[0] if is_plain else self.chance.choice(TOPICS)]
        if self.stalled is not None:
            arguments, topics = ["--consume-threads", str(THREADS)], [TOPICS[1]]
        if not is_plain and len(self.model.topics) > 1 and self.chance.random() < 0.3:
            topics, is_one = list(TOPICS), False
        else:
            arguments += ["--topic", *topics]
        self.note(f"consume at {clock - START_MS}, {limit} an append, {arguments}")
        # What others do while one client reads: before its failures are in the log, or before its offsets are recorded.
        moments: dict[str, list[Happening]] = {FAILURES: [], OFFSETS: []}
        if is_one and self.chance.random() < 0.7:
            moment = self.chance.choice([FAILURES, OFFSETS])
            self.note(f"before its {moment}:")
            others = [
                self.put,
                self.deliver,
                self.reset,
                self.dead_letter_retries,
                self.unsubscribe,
                self.cancel,
            ]
            moments[moment] = [self.chance.choice(others)()]
        common = ("--group", "g", "--max-reconsume-times", 2, "--listener")

        def do(moment: str, which: int) -> None:
            for happens in moments[moment]:
                happens[which]()

        def both() -> None:
            self.store.job("dispatch", clock)
            with ExitStack() as stack:
                few = partial(plan_send_back, limit=limit)
                stack.enter_context(
                    patch("commitlake.pipelines.messaging.retry.operation.plan_send_back", few)
                )
                seen = stack.enter_context(overtaken(lambda moment: do(moment, 0)))
                name = self.listeners.name("by_number")
                run = self.store.job("consume", clock, *common, name, *arguments)
            if OFFSETS not in seen:  # nothing to record: then it comes after
                do(OFFSETS, 0)
            meanwhile = (lambda: do(FAILURES, 1), lambda: do(OFFSETS, 1))
            counts = self.model.counts.copy()
            handed = self.settled_calls(topics, mine, clock, options, *meanwhile)
            for name in ("cancelled", "skipped"):
                assert run.result[name] == self.model.counts[name] - counts[name]
            assert run.result["consumed"] + run.result["failed"] == len(handed)
            assert (FAILURES in seen) == any(fails(*one[1:]) for one in handed)
            assert run.result["filtered"] == 0

        return (both,)

    def some_options(self) -> Options:
        return Options(self.chance.choice([None, MAX_AGE_MS]), self.chance.random() < 0.4)

    def some_clients(self) -> tuple[list[str], list[tuple[str, int]], bool]:
        """Who reads this time, as options; which queues are theirs; whether they read at once, as one."""
        clients = sorted(self.chance.sample(["a", "b", "c"], self.chance.randint(1, 3)))
        reader = self.chance.choice([None, *clients])
        if reader is None:
            return ["--clients", ",".join(clients)], [*QUEUES, RETRY], len(clients) == 1
        owned = allocate("AVG", [f"broker:{number}" for number in range(4)], clients)[reader]
        mine = [queue for queue in QUEUES if f"broker:{queue[1]}" in owned]
        retries = [RETRY] if reader == clients[0] else []
        return ["--clients", ",".join(clients), "--client-id", reader], mine + retries, True

    def expect_agreement(self) -> None:
        offsets = {
            (row.topic, row.queue_id): row.next_offset
            for row in table_rows(self.store.store, "consumer_offsets")
        }
        known = {queue: offset for queue, offset in self.model.offsets.items() if queue in offsets}
        assert {queue: offsets[queue] for queue in known} == known
        assert {topic for topic, _ in offsets} - {RETRY[0]} <= self.model.topics
        self.store.job("dispatch", self.now)
        lag = self.store.store.consumer_progress.where(f"topic = '{RETRY[0]}'").collect()
        assert sum(row.lag for row in lag) == len(self.model.due)
        dead = [int(bytes(row.body)) for row in self.store.rows() if row.topic == "%DLQ%g"]
        assert sorted(dead) == sorted(self.model.dead)
        self.store.assert_log_invariants(self.model.counts["hurried"])
        self.expect_states()

    def expect_states(self) -> None:
        rows = Store(self.store.store.spark, self.store.store.uri).message_states.collect()
        found = [
            (int(row.unique_key[1:]), row.detail if row.state == "skipped" else row.state) for row in rows
        ]
        assert sorted(found) == [(number, self.model.state(number)) for number in self.model.messages]


@contextmanager
def overtaken(meanwhile: Callable[[str], None]) -> Iterator[set[str]]:
    """Interleave other work with a consumer: call `meanwhile` before the first of each of the MOMENTS of a run."""
    seen = set[str]()

    def after_others(moment: str) -> Any:
        owner = client_reader if moment == FAILURES else OffsetTracker
        own = getattr(owner, moment)

        def overtaken_reader(*arguments: Any, **options: Any) -> Any:
            if moment not in seen:
                seen.add(moment)
                meanwhile(moment)
            return own(*arguments, **options)

        return patch.object(owner, moment, overtaken_reader)

    with after_others(FAILURES), after_others(OFFSETS):
        yield seen


@pytest.mark.slow
def test_random_groups_match_the_model(
    harness: Callable[..., StoreHarness],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    seed_and_steps: tuple[int, int],
) -> None:
    seed, steps = seed_and_steps
    # Of this table, by which retries do not wait, the third level is the last.
    store = harness(messageDelayLevel="1s 2s 3s")
    assert list(store.store.settings.retry_levels_ms[: len(LADDER_MS)]) == LADDER_MS
    history = History(store, Listeners(tmp_path, monkeypatch), seed)
    try:
        for step in range(1, steps + 1):
            history.step()
            if step % 5 == 0:
                history.expect_states()
        history.retry_until_one_is_dead()
        history.start_late()
        history.expect_agreement()
    except BaseException:
        print("\n".join(history.told))
        raise
