"""Decide in which order brokers store a recording's messages, and where the rounds of `sync` cut them."""

import random
from dataclasses import replace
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
