"""Which messages a queue's keys get, and what is stored for the others. A list stands in for the log."""

import random
from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.consume.keys import backlog as module
from commitlake.pipelines.messaging.consume.keys.backlog import ENTRY, Capacity, KeyedBacklog
from commitlake.pipelines.messaging.consume.keys.turns import KEY
from commitlake.pipelines.messaging.consume.push.keyed_buffer import KeyedBuffer
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, KeyRule

# Each message is a pair, and each rule's key is one of its numbers.
FIRST, SECOND = KeyRule("first"), KeyRule("second")
CAPACITY = Capacity(keys=1_000, messages=100_000)


def key_of(message, rule):
    return message[0] if rule == FIRST else -1 - message[1]


class Queue:
    def __init__(self, messages, capacity=CAPACITY):
        self.log, self.capacity, self.held, self.returned = list(messages), capacity, set(), 0
        self.restart(KeyPositions(0), FIRST)

    def restart(self, positions, rule):
        self.backlog, self.rule = KeyedBacklog(positions, rule), rule

    def source(self, offset, ranges):
        keys = (each.key_hash for each in ranges if each.next_offset <= offset < each.end_offset
                and key_of(self.log[offset], each.rule) == each.key_hash)  # fmt: skip
        return next(keys, None)

    def is_due(self):
        backlog, end = self.backlog, len(self.log)
        return backlog.is_front_due(end, self.held, self.capacity) or backlog.is_behind_due(end, self.held)

    def survey(self, skipped=()):
        """Answer one request as `Survey` does. Return the skipped offsets that it has found."""
        request = self.backlog.request(len(self.log), self.held, self.capacity)
        rows, listed = [], set(request.listed.tolist())
        for offset in sorted({each for span in request.spans for each in range(*span)}):
            key, source = key_of(self.log[offset], self.rule), self.source(offset, request.windows)
            if (
                (key not in request.counted)
                if offset >= request.front
                else (offset in listed or source is not None)
            ):
                rows.append((offset, key, key if source is None else source, offset, 1))
        self.returned += len(rows)
        found = [row[0] for row in rows if row[0] in skipped and row[0] < request.front]
        self.backlog.admit(
            request, np.array(rows, ENTRY), self.held, self.capacity, np.array(found, np.int64)
        )
        passed = Counter(key_of(each, self.rule) for each in self.log[request.front : self.backlog.front])
        self.backlog.add_counted({key: passed[key] for key in request.counted if passed[key]})
        return found

    def fill(self):
        for _ in range(50):
            if not self.is_due():
                return
            self.survey()
        raise AssertionError("the surveys make no progress")

    def pending(self):
        return self.backlog.unfetched(len(self.log), self.held)

    def unfinished(self, positions):
        listed = set(positions.listed.tolist())
        return [
            offset
            for offset in range(len(self.log))
            if offset >= positions.front
            or offset in listed
            or self.source(offset, positions.ranges) is not None
        ]


def test_backlog_that_was_stored_first_gets_only_its_share():
    queue = Queue([(1, 0)] * 300_000 + [(2, 0), (3, 0)])
    queue.fill()
    assert Counter(queue.pending()["key"].tolist()) == {1: 200, 2: 1, 3: 1}
    assert queue.returned < 10_000  # the rest was only counted
    queue.backlog.finish(np.array([300_000, 300_001]))
    positions = queue.backlog.positions(0)
    (lagging,) = positions.keys
    assert (positions.lowest, positions.front, positions.waiting) == (0, 300_002, 300_000)
    assert (lagging.key_hash, lagging.next_offset, lagging.waiting, lagging.in_blocks) == (
        1,
        200,
        299_800,
        200,
    )


def test_share_grows_with_the_speed_and_the_key_loses_its_row():
    queue, pulls = Queue([(1, 0)] * 50_000), []
    while queue.fill() or len(queue.pending()):
        pulls.append(len(queue.pending()))
        queue.backlog.finish(queue.pending()["offset"])
    assert (sum(pulls), queue.backlog.positions(0)) == (50_000, KeyPositions(50_000))
    assert len(pulls) <= 8


def test_distinct_keys_need_no_row():
    queue = Queue((key, 0) for key in range(5_000))
    queue.fill()
    assert (len(queue.pending()), queue.backlog.front, queue.backlog.positions(0).keys) == (1_000, 1_000, ())


def test_front_waits_at_the_limit_of_lagging_keys(monkeypatch):
    monkeypatch.setattr(module, "MAX_LAGGING_KEYS", 2)
    queue = Queue((key, 0) for key in (1, 2, 3, 4) for _ in range(300))
    queue.fill()
    assert (queue.backlog.front, len(queue.backlog.positions(0).ranges)) == (800, 2)
    queue.backlog.finish(np.arange(200))
    queue.fill()
    assert queue.backlog.front == 1_100


def test_hold_is_stored_until_it_ends():
    queue = Queue([(1, 0), (2, 0)])
    queue.fill()
    queue.backlog.hold(np.array([1]), [50])
    stored = queue.backlog.positions(49)
    assert [(each.key_hash, each.held_until_ms, each.in_blocks) for each in stored.keys] == [(2, 50, 1)]
    queue.restart(stored, FIRST)
    assert (queue.backlog.positions(49), queue.backlog.holds) == (stored, {2: 50})
    queue.fill()
    assert queue.backlog.positions(50).keys == ()


@pytest.mark.parametrize("seed", range(40))
def test_positions_always_name_exactly_the_unfinished_messages(seed, monkeypatch):
    for name, value in {
        "_SHARE": 3,
        "_FEWEST_CALLS": 1,
        "_FIRST_ENTRIES": 6,
        "_COUNTED_FROM": 4,
        "MAX_LAGGING_KEYS": 4,
    }.items():
        monkeypatch.setattr(module, name, value)
    rng, queue = random.Random(seed), Queue([], Capacity(keys=6, messages=12))
    called, cancelled, recorded = set(), set(), set()

    def call(part):
        offsets = [each for each in queue.pending()["offset"].tolist() if rng.random() < part]
        assert called.isdisjoint(offsets)
        called.update(offsets)
        queue.backlog.finish(np.array(offsets, np.int64))

    for _ in range(60):
        step = rng.choice(["put", "survey", "survey", "survey", "call", "call", "hold", "cancel", "restart"])
        if step == "put":
            keys = rng.choice([1, 3, 9])
            queue.log += [(rng.randrange(keys), rng.randrange(3)) for _ in range(rng.choice([1, 5, 40]))]
        elif step == "survey":
            recorded.update(queue.survey(cancelled))
        elif step == "call":
            call(rng.random())
        elif step == "hold":
            queue.held = set(rng.sample(range(-3, 9), 3))
        elif step == "cancel":
            cancelled.update(rng.sample(range(len(queue.log)), len(queue.log) // 8))
        positions = queue.backlog.positions(0)
        unfinished = queue.unfinished(positions)
        assert called.isdisjoint(unfinished)
        assert {*range(len(queue.log))} - called - recorded <= {*unfinished}
        assert len(queue.log) - positions.front + positions.waiting == len(unfinished)
        assert positions.lowest == queue.backlog.lowest <= min(unfinished, default=len(queue.log))
        if step == "restart":
            queue.restart(positions, rng.choice([FIRST, FIRST, SECOND]))
    queue.held = set()
    while queue.fill() or len(queue.pending()):
        call(1)
    assert queue.backlog.positions(0) == KeyPositions(len(queue.log))
    assert called | recorded == {*range(len(queue.log))}


def test_many_keys_with_large_calls_stay_within_the_capacity():
    queue = Queue(((n % 450, 0) for n in range(90_000)), Capacity(1_000, 9_000, call_size=100))
    queue.fill()
    assert len(queue.pending()) <= 9_000


def test_message_that_returns_after_a_filter_change_is_surveyed_again():
    queue = Queue([(1, 0), (2, 0)])
    queue.fill()
    queue.backlog.mark(np.array([0]), is_fetched=True)
    queue.backlog.adopt(FIRST._replace(expression="paid"))
    queue.backlog.mark(np.array([0]), is_fetched=False)
    assert (len(queue.pending()), queue.backlog.request(2, (), CAPACITY).listed.tolist()) == (0, [0, 1])


def test_messages_do_not_overtake_one_of_their_key_that_is_fetched_again():
    queue = Queue([(1, 0), (2, 0), (1, 0), (2, 0)])
    queue.fill()
    buffer, offsets = KeyedBuffer(queue.backlog, lambda: 0), np.array([1, 2, 3])
    buffer.add_fetched(
        pa.record_batch({"queue_offset": offsets, KEY: [2, 1, 2], "size_bytes": [1] * 3}), offsets
    )
    buffer.drop_overtaking()
    assert queue.pending()["offset"].tolist() == [0, 2]
