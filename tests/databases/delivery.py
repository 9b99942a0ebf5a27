"""Decide in which order brokers store messages, where the rounds of `sync` cut them, and when a broker is down."""

import random
import zlib
from dataclasses import dataclass, replace
from itertools import groupby, pairwise


def stored_order(messages, seed):
    """Return the messages as stored, with the store time in `sent_ms`.

    A batch's queues are sent in parallel, and the batch is acknowledged before the next is sent.
    """
    chance, stored, now_ms = random.Random(seed), [], 0
    for _, group in groupby(messages, lambda each: each.batch):
        batch, queues = list(group), {}
        for each in batch:
            queues.setdefault((each.topic, each.queue), []).append(each)
        pending = list(queues.values())
        if batch[0].failed:
            pending = chance.sample(pending, chance.randint(1, len(pending)))
        while pending:
            queue = chance.choice(pending)
            # A producer sends a queue's messages in one request, or one at a time.
            count = chance.choice((1, len(queue)))
            now_ms = max(now_ms + chance.randrange(3), *(each.sent_ms for each in queue[:count]))
            stored += [replace(each, sent_ms=now_ms) for each in queue[:count]]
            del queue[:count]
            pending = [each for each in pending if each]
    return stored


def cut_into_rounds(stored, seed, rounds):
    """Split the messages at random places, about half of them next to a statement."""
    chance, places = random.Random(seed), range(1, len(stored))
    at_statements = [place for place in places if stored[place - 1].statement or stored[place].statement]
    cuts = set(chance.sample(at_statements, min(rounds // 2, len(at_statements))))
    others = [place for place in places if place not in cuts]
    cuts |= set(chance.sample(others, min(rounds - 1 - len(cuts), len(others))))
    bounds = [0, *sorted(cuts), len(stored)]
    return [stored[start:end] for start, end in pairwise(bounds)]


@dataclass(frozen=True)
class Outage:
    """A broker stops with messages that have not been archived, and the producer uses the other one until it returns.

    Attributes:
        rounds: The rounds that cannot reach it.
        batches: The batches that the producer sends without it.
    """

    broker: str = ""
    rounds: range = range(0)
    batches: range = range(0)

    @classmethod
    def during(cls, rounds, seed):
        """Choose two rounds. The broker stops before the first has archived anything, and the last round follows them."""
        chance = random.Random(f"outage {seed}")
        first = chance.randrange(min(1, len(rounds) - 3), len(rounds) - 2)
        stuck, later = (rounds[number][-1] for number in (first, first + 1))
        broker = "ab"[(zlib.crc32(stuck.topic.encode()) + stuck.queue) % 2]
        return cls(broker, range(first, first + 2), range(stuck.batch + 1, later.batch + 1))

    def place(self, message, queues):
        """Return a message's broker and queue. A producer chooses by position among the queues that are available."""
        first = zlib.crc32(message.topic.encode()) % 2
        if message.batch in self.batches:
            return "ab".replace(self.broker, ""), message.queue % max(queues // 2, 1)
        return "ab"[(first + message.queue) % 2], message.queue // 2


def queue_count(routing):
    return 4 if routing.endswith(("by-key", "by-table")) else 1
