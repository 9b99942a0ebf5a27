"""No message waits while a thread that may call it is free, with any number of processes."""

import random
from dataclasses import replace

import pytest

from commitlake.pipelines.messaging.consume.push.process_choice import Capacity, ProcessLoad, assign


def situations(count=3_000):
    chance = random.Random(7)
    for _ in range(count):
        threads = chance.choice([1, 2, 4, 20])
        capacity = Capacity(
            threads, threads == 1 or chance.random() < 0.5, threads * chance.choice([1, 3, 500])
        )
        processes = [
            ProcessLoad(
                chance.choice([0, 0, threads, chance.randint(0, 2 * threads)]),
                accepts_more=chance.random() < 0.9,
                is_advancing=chance.random() < 0.5,
            )
            for _ in range(chance.randint(1, 16))
        ]
        waiting = [chance.choice([0, 1, 1, 3, 1_000]) for _ in range(chance.choice([0, 1, 4, 16, 64]))]
        yield processes, waiting, capacity


def taking(processes, waiting, capacity, index, calls):
    """Return the processes and queues after one process has taken its part."""
    processes, waiting = list(processes), list(waiting)
    added = len(calls) if capacity.is_serial else sum(calls.values())
    processes[index] = replace(processes[index], demand=processes[index].demand + added)
    for queue, count in calls.items():
        assert 0 < count <= waiting[queue]
        waiting[queue] = 0 if capacity.is_serial else waiting[queue] - count
    return processes, waiting


def test_no_call_waits_while_a_thread_is_free():
    chance = random.Random(8)
    for before, waiting, capacity in situations():
        # The processes act one at a time and in any order, each on a new decision.
        processes = before
        while (assignment := assign(processes, waiting, capacity)).calls:
            index = chance.choice(list(assignment.calls))
            assert processes[index].accepts_more
            processes, waiting = taking(processes, waiting, capacity, index, assignment.calls[index])
        if any(each.accepts_more and each.demand < capacity.threads for each in processes):
            hoarding = [index for index, each in enumerate(processes) if each.demand > capacity.threads]
            assert (any(waiting), list(assignment.recalled)) == (False, hoarding)
            # Nothing is recalled that was just assigned, so the processes cannot pass messages around forever.
            assert all(processes[index] == before[index] for index in hoarding)
        else:
            assert not assignment.recalled


def test_one_decision_gives_no_call_or_serial_queue_to_two_processes():
    for processes, waiting, capacity in situations():
        for index, calls in assign(processes, waiting, capacity).calls.items():
            processes, waiting = taking(processes, waiting, capacity, index, calls)


@pytest.mark.parametrize(
    ("processes", "threads", "shares"), [(1, 4, [8]), (2, 1, [4, 4]), (2, 8, [4, 4]), (16, 1, [1] * 8)]
)
def test_serial_queues_are_divided_evenly(processes, threads, shares):
    calls = assign([ProcessLoad()] * processes, [100] * 8, Capacity(threads, True, 80)).calls
    assert [len(each) for each in calls.values()] == shares


@pytest.mark.parametrize(("is_advancing", "calls"), [(True, {0: {0: 10}}), (False, {})])
def test_busy_process_takes_its_next_series_early_unless_it_is_blocked(is_advancing, calls):
    assert assign([ProcessLoad(2, is_advancing=is_advancing)], [100], Capacity(2, False, 10)).calls == calls
