"""A queue's buffer is bounded, and its offset never passes an unfinished message."""

import random

import numpy as np
import pytest

from commitlake.pipelines.messaging.consume.push.buffer import BufferLimits, QueueBuffer
from tests.messaging.consume.push.rows import pulled

pytestmark = pytest.mark.quick

LIMITS = BufferLimits(messages=10, size_bytes=1_000)


def offsets_of(parts):
    return sorted(offset for part in parts for offset in part.column("queue_offset").to_pylist())


def test_count_and_bytes_limit_a_pull():
    buffer = QueueBuffer(5)
    buffer.add(pulled(range(5, 9)), 9)
    assert (buffer.room(LIMITS), buffer.room(LIMITS, entries_per_message=100)) == (6, 600)
    buffer.add(pulled([9], size_bytes=500), 10)
    assert buffer.room(LIMITS) == 0


def test_span_limits_how_far_calls_overtake_a_slow_one():
    buffer = QueueBuffer(0)
    buffer.add(pulled([0]), 1)
    buffer.take("slow", 1)
    while room := buffer.room(LIMITS):
        buffer.add(pulled(range(buffer.pulled_to, buffer.pulled_to + room)), buffer.pulled_to + room)
        buffer.finish("quick", np.array(offsets_of(buffer.take("quick", room))), [])
    assert (buffer.next_offset, buffer.pulled_to, buffer.messages) == (0, 20, 1)
    buffer.finish("slow", np.array([0]), [])
    assert buffer.next_offset == 20


def test_dropped_messages_are_counted_once():
    buffer = QueueBuffer(0)
    buffer.add(pulled(range(5)), 5)
    [taken] = buffer.take("process", 2)
    buffer.rewind()
    buffer.give_back("process", taken, epoch=0)
    assert (buffer.take_dropped(), buffer.take_dropped(), buffer.messages) == ((5, 50), (0, 0), 0)


def test_limits_grow_with_the_pace_and_shrink_with_the_queues():
    assert BufferLimits.of(0, 1) == BufferLimits(1_000, 100 * 1024**2)
    assert BufferLimits.of(40_000, 4) == BufferLimits(100_000, 64 * 1024**2)


@pytest.mark.parametrize("seed", range(30))
def test_each_message_finishes_once_whatever_is_returned_or_dropped(seed):
    chance, end = random.Random(seed), 60
    matching = sorted(chance.sample(range(end), 40))
    buffer, held, finished, filtered = QueueBuffer(0), {}, [], 0

    def pull():
        to = min(buffer.pulled_to + chance.randint(1, 9), end)
        new = [each for each in matching if buffer.pulled_to <= each < to and each not in buffer.called()]
        buffer.add(pulled(new) if new else None, to)

    def take():
        if buffer.waiting_messages:
            holder = object()
            held[holder] = offsets_of(buffer.take(holder, chance.randint(1, 5))), buffer.epoch

    def end_call():
        if held:
            holder = chance.choice(list(held))
            offsets, epoch = held.pop(holder)
            chosen = sorted(chance.sample(offsets, chance.randint(1, len(offsets))))
            if chance.random() < 0.6:
                buffer.finish(holder, np.array(chosen), [])
                finished.extend(chosen)
            else:
                buffer.give_back(holder, pulled(chosen), epoch, are_suspects=chance.random() < 0.3)
            if rest := [each for each in offsets if each not in chosen]:
                held[holder] = rest, epoch

    while buffer.settled_to < end:
        chance.choices([pull, take, end_call, buffer.rewind], [4, 4, 5, 1])[0]()
        assert all(each in finished for each in matching if each < buffer.next_offset)
        if chance.random() < 0.3:
            filtered += buffer.end_settlement(*buffer.begin_settlement())
    assert (sorted(finished), filtered, buffer.messages, buffer.size_bytes) == (matching, 20, 0, 0)


def test_draining_buffer_pulls_only_the_overtaken_messages():
    buffer = QueueBuffer(0)
    buffer.add(pulled(range(8)), 8)
    buffer.take("stopped", 2)
    buffer.finish("quick", np.array(offsets_of(buffer.take("quick", 2))), [])
    buffer.is_draining = True
    buffer.rewind()
    buffer.give_back("stopped", pulled([0, 1]), 0)
    assert (buffer.is_drained, buffer.room(LIMITS), buffer.called().tolist()) == (False, 4, [2, 3])

    buffer.add(pulled([0, 1]), 4)
    buffer.finish("again", np.array(offsets_of(buffer.take("again", 2))), [])
    assert (buffer.is_drained, buffer.room(LIMITS)) == (False, 0)
    buffer.end_settlement(*buffer.begin_settlement())
    assert (buffer.is_drained, buffer.settled_to) == (True, 4)
