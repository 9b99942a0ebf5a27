"""Choose the next call of a series whose calls belong to keys, so that no key keeps the others waiting.

A process can have several series, so its keys' running calls are counted across them.
"""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from weakref import WeakSet

from commitlake.pipelines.engine.plugins.rate_limit import admit

# A key may have this many calls for each thread that stays free.
_CALLS_PER_FREE_THREAD = 3
_lock = threading.Lock()
_running: dict[int, int] = {}
_series: WeakSet[Turns] = WeakSet()


@dataclass(frozen=True)
class KeyedCalls:
    """The keys of a series' calls, which are numbered in the order in which they should start.

    Attributes:
        levels: A call of a higher level starts first.
        following: The number of the next call of the same key, or -1.
        has_more: After this last call of its key, the caller has others to offer.
        firsts: The number of each key's first call, in ascending order.
        gaps: How long the key may start no other call. Empty without a rate.
        not_before: By key, the `time.monotonic` at which its rate allows the first call.
    """

    keys: Sequence[int]
    levels: Sequence[int]
    following: Sequence[int]
    has_more: Sequence[bool]
    firsts: Sequence[int]
    gaps: Sequence[float] = ()
    not_before: Mapping[int, float] = field(default_factory=dict)

    @property
    def are_independent(self) -> bool:
        """Whether one thread can simply make the calls in their order."""
        return len(self.firsts) == len(self.keys) and not self.gaps


def may_add_call(running: int, free_threads: int) -> bool:
    """Return whether a key that has some calls running gets another thread. The last one is kept for the other keys.

    >>> [running for running in range(1, 8) if may_add_call(running, free_threads=8 - running)]
    [1, 2, 3, 4, 5]
    """
    return free_threads > 1 and running < _CALLS_PER_FREE_THREAD * free_threads


class Turns:
    """The calls of one series that have not started. Any thread may use it.

    Args:
        stop_at, try_start: See `CallSeries`.
    """

    def __init__(
        self, calls: KeyedCalls, threads: int, stop_at: float, try_start: Callable[[int], float] | None
    ) -> None:
        self._calls = calls
        self._threads = threads
        self._stop_at = stop_at
        self._try_start = try_start
        self._not_before = dict(calls.not_before)
        # Each key's next call is in one of these: a heap of numbers, a heap by the time that its rate allows, or among
        # those whose key is running.
        self._ready = list(calls.firsts)
        self._timed: list[tuple[float, int]] = []
        self._busy: set[int] = set()
        self._dropped: set[int] = set()
        self._has_more = False
        with _lock:
            _series.add(self)

    def start(self, now: float) -> tuple[int | None, float]:
        """Return the number of a call to make and then `end`. Or else None, and how long to wait: for ever if it is over."""
        calls = self._calls
        with _lock:
            if (number := self._choose(now)) is None:
                return None, self._wait(now)
            if self._try_start is not None and (seconds := self._try_start(number)):
                return None, seconds
            if number in self._busy:
                self._busy.remove(number)
            else:
                heappop(self._ready)
            key = calls.keys[number]
            _running[key] = _running.get(key, 0) + 1
            if calls.gaps:
                _, self._not_before[key] = admit(self._not_before.get(key, now), now, calls.gaps[number])
            if (following := calls.following[number]) >= 0:
                heappush(self._ready, following)
            else:
                self._has_more |= calls.has_more[number]
            return number, 0.0

    def end(self, number: int) -> None:
        key = self._calls.keys[number]
        with _lock:
            if (left := _running.pop(key) - 1) > 0:
                _running[key] = left

    def drop_key(self, number: int) -> None:
        """Start no further call of this call's key, in any series that the process has now."""
        with _lock:
            for each in _series:
                each._dropped.add(self._calls.keys[number])

    def _choose(self, now: float) -> int | None:
        ready, keys, levels = self._ready, self._calls.keys, self._calls.levels
        while self._timed and self._timed[0][0] <= now:
            heappush(ready, heappop(self._timed)[1])
        for number in [
            each for each in self._busy if keys[each] not in _running or keys[each] in self._dropped
        ]:
            self._busy.remove(number)
            heappush(ready, number)
        while ready:
            if (key := keys[ready[0]]) in self._dropped:
                heappop(ready)
            elif self._not_before.get(key, now) > now:
                heappush(self._timed, (self._not_before[key], heappop(ready)))
            elif key in _running:
                self._busy.add(heappop(ready))
            else:
                break
        if not self._busy:
            return ready[0] if ready else None
        free = self._threads - sum(_running.values())
        allowed = [*ready[:1], *(each for each in self._busy if may_add_call(_running[keys[each]], free))]
        return min(allowed, key=lambda each: (-levels[each], _running.get(keys[each], 0), each), default=None)

    def _wait(self, now: float) -> float:
        due = self._timed[0][0] if self._timed else math.inf
        if self._has_more or not (self._busy or due < self._stop_at):
            return math.inf
        return min(due - now, 1.0)
