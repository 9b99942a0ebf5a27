"""Decide which of a group's processes gets which waiting messages, so that none waits while a thread may call it."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class ProcessLoad:
    """The work that a process has.

    Attributes:
        demand: The threads that it could use now: one per unfinished call, or per queue if the calls are serial.
        accepts_more: Whether it can start another series of calls.
        is_advancing: Whether one of its calls has just ended, so that the next will probably end soon.
    """

    demand: int = 0
    accepts_more: bool = True
    is_advancing: bool = False


@dataclass(frozen=True)
class Capacity:
    """What a process may take.

    Attributes:
        threads: Its concurrent calls.
        is_serial: Whether a queue has one call at a time, and so belongs to one process at a time.
        series_calls: About the most calls in one series.
    """

    threads: int
    is_serial: bool
    series_calls: int


@dataclass(frozen=True)
class Assignment:
    """The decision for all processes. Processes and queues are named by their index.

    Attributes:
        calls: By process, the number of calls that it takes from each queue.
        recalled: The processes that return their unstarted calls, because another one has a free thread.
    """

    calls: Mapping[int, Mapping[int, int]] = field(default_factory=dict)
    recalled: Sequence[int] = ()


def assign(processes: Sequence[ProcessLoad], waiting: Sequence[int], capacity: Capacity) -> Assignment:
    """Divide the waiting calls among the processes.

    >>> assign([ProcessLoad(demand=2), ProcessLoad()], [9, 9], Capacity(2, is_serial=False, series_calls=4))
    Assignment(calls={1: {0: 2, 1: 2}}, recalled=())

    Args:
        waiting: The number of calls that could be taken from each queue. The queue that has waited longest is first.
    """
    free = {
        index: capacity.threads - each.demand
        for index, each in enumerate(processes)
        if each.accepts_more and each.demand < capacity.threads
    }
    left = {queue: calls for queue, calls in enumerate(waiting) if calls}
    calls = (_assign_queues if capacity.is_serial else _assign_calls)(processes, free, left, capacity)
    used = {index: len(each) if capacity.is_serial else sum(each.values()) for index, each in calls.items()}
    if all(used.get(index, 0) >= threads for index, threads in free.items()):
        return Assignment(calls)
    return Assignment(
        calls, [index for index, each in enumerate(processes) if each.demand > capacity.threads]
    )


def _assign_queues(
    processes: Sequence[ProcessLoad], free: Mapping[int, int], waiting: Mapping[int, int], capacity: Capacity
) -> dict[int, dict[int, int]]:
    """Give each queue to the least loaded process. Beyond its threads, a process takes only its share of the queues."""
    load = {index: processes[index].demand for index in free}
    share = math.ceil((len(waiting) + sum(each.demand for each in processes)) / max(len(processes), 1))
    queues: dict[int, list[int]] = {}
    if not load:
        return {}
    for queue in waiting:
        index = min(load, key=load.__getitem__)
        if load[index] >= max(capacity.threads, share):
            break
        load[index] += 1
        queues.setdefault(index, []).append(queue)
    return {
        index: {queue: min(waiting[queue], math.ceil(capacity.series_calls / len(own))) for queue in own}
        for index, own in queues.items()
    }


def _assign_calls(
    processes: Sequence[ProcessLoad], free: Mapping[int, int], waiting: dict[int, int], capacity: Capacity
) -> dict[int, dict[int, int]]:
    """Fill the free threads, and then divide the other calls evenly.

    A process whose threads are all busy takes its next series early only while its calls keep ending.
    """
    counts, left = dict[int, int](), sum(waiting.values())
    for index, each in enumerate(processes):
        if index in free or (each.accepts_more and each.is_advancing and each.demand == capacity.threads):
            counts[index] = min(free.get(index, 0), left)
            left -= counts[index]
    for number, index in enumerate(counts):
        more = min(math.ceil(left / (len(counts) - number)), max(capacity.series_calls - counts[index], 0))
        counts[index], left = counts[index] + more, left - more
    return {index: _take_evenly(waiting, count) for index, count in counts.items() if count}


def _take_evenly(waiting: dict[int, int], count: int) -> dict[int, int]:
    """Remove `count` calls from `waiting`, about equally many from each queue."""
    taken: dict[int, int] = {}
    while count:
        each = max(count // len(waiting), 1)
        for queue in list(waiting)[:count]:
            calls = min(each, waiting[queue])
            taken[queue], count = taken.get(queue, 0) + calls, count - calls
            waiting[queue] -= calls
            if not waiting[queue]:
                del waiting[queue]
    return taken
