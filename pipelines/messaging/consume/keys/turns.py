"""Decide in which order the messages of several keys are called. It must not import PySpark."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from commitlake.pipelines.engine.plugins.rate_limit import gap_seconds
from commitlake.pipelines.engine.plugins.turns import KeyedCalls

# The columns that a message has for its call.
KEY, TURN = "fair_key", "turn"
NO_KEYS = np.empty(0, np.int64)
# Beyond this many keys, those whose calls are longest ago are forgotten.
_REMEMBERED = 10_000


def ranks_in_runs(*columns: np.ndarray) -> np.ndarray:
    """Number the rows within each run of rows that are equal in all columns.

    >>> ranks_in_runs(np.array([7, 7, 3, 3, 3]), np.array([0, 0, 0, 1, 1])).tolist()
    [0, 1, 0, 0, 1]
    """
    places = np.arange(len(columns[0]))
    is_first = np.zeros(len(places), bool)
    for each in columns:
        is_first[1:] |= each[1:] != each[:-1]
    return places - np.maximum.accumulate(places * is_first)


@dataclass(frozen=True)
class ByKey:
    """A number for each of some distinct, ascending keys. Any other key has 0."""

    keys: np.ndarray = field(default_factory=lambda: NO_KEYS)
    values: np.ndarray = field(default_factory=lambda: np.empty(0))

    @classmethod
    def reducing(cls, combine: np.ufunc, keys: np.ndarray, values: np.ndarray) -> ByKey:
        """Combine the values of equal keys.

        >>> ByKey.reducing(np.add, np.array([5, 2, 5]), np.array([1, 1, 3])).of(np.array([5, 9, 2])).tolist()
        [4, 0, 1]
        """
        order = np.argsort(keys)
        firsts = np.flatnonzero(ranks_in_runs(keys[order]) == 0)
        return cls(keys[order[firsts]], combine.reduceat(values[order], firsts))

    def of(self, keys: np.ndarray) -> np.ndarray:
        if not len(self.keys):
            return np.zeros(len(keys), self.values.dtype)
        places = np.minimum(np.searchsorted(self.keys, keys), len(self.keys) - 1)
        return np.where(self.keys[places] == keys, self.values[places], 0)

    def combined(self, combine: np.ufunc, keys: np.ndarray, values: np.ndarray) -> ByKey:
        return ByKey.reducing(
            combine, np.concatenate([self.keys, keys]), np.concatenate([self.values, values])
        )

    def where(self, is_kept: np.ndarray) -> ByKey:
        return ByKey(self.keys[is_kept], self.values[is_kept])


@dataclass
class KeyPace:
    """When each key is due for its next call, in epoch seconds. Without a rate, that is the start of its last call.

    Attributes:
        rate: The messages per second of each key in this consumer.
    """

    rate: float | None = None
    due: ByKey = field(default_factory=ByKey)

    def gaps(self, messages: np.ndarray) -> np.ndarray:
        return messages * (0.0 if self.rate is None else gap_seconds(1, self.rate))

    def note(self, keys: np.ndarray, starts: np.ndarray, messages: np.ndarray) -> None:
        """Account for calls that have started, each with some messages."""
        due = self.due.combined(np.maximum, keys, starts + self.gaps(messages))
        if len(due.keys) > _REMEMBERED:
            due = due.where(
                due.values > min(np.partition(due.values, -_REMEMBERED)[-_REMEMBERED], time.time())
            )
        self.due = due


@dataclass(frozen=True)
class Candidates:
    """The messages that could be called, with one element per message in each array.

    Attributes:
        queues: An index into `levels`.
        offsets: Physical offsets.
        levels: Of each queue. See `urgency_levels`.
    """

    keys: np.ndarray
    queues: np.ndarray
    offsets: np.ndarray
    levels: Sequence[int]


def choose_turns(
    waiting: Candidates, pace: KeyPace, size: int, count: int, seconds: float, first_queue: int = 0
) -> tuple[np.ndarray, np.ndarray | None]:
    """Choose up to `count` messages for calls of `size` within some seconds.

    Higher levels go first. Within one, each key gets a call per round, and the key that has been due longest begins. A key's
    queues take turns too, from `first_queue` on.

    Returns:
        The messages' indexes in the order of their calls, and the keys that have more to call. None stands for all.
    """
    keys, queues, offsets = waiting.keys, waiting.queues, waiting.offsets
    in_queue, ordered = np.zeros(len(keys), np.int64), np.sort(keys)
    if has_repeats := (ordered[1:] == ordered[:-1]).any():
        order = np.lexsort((offsets, queues, keys))
        in_queue[order] = ranks_in_runs(keys[order], queues[order])
    rows = np.arange(len(keys))
    # Sorting only the messages that have a chance saves most of the time.
    if pace.rate is None and not any(waiting.levels) and len(keys) > (most := 3 * count + len(pace.due.keys)):
        place = in_queue // size if has_repeats else offsets
        rows = np.flatnonzero(place <= np.partition(place, most)[most])
        keys, queues, offsets, in_queue = keys[rows], queues[rows], offsets[rows], in_queue[rows]
    lowness, due = -np.array(waiting.levels, np.int64)[queues], pace.due.of(keys)
    rounds, before = np.zeros((2, len(keys)), np.int64)
    if has_repeats:
        rotated = (queues - first_queue) % len(waiting.levels)
        order = np.lexsort((in_queue, rotated, in_queue // size, lowness, keys))
        before[order] = ranks_in_runs(keys[order])
        rounds[order] = ranks_in_runs(keys[order], lowness[order]) // size
    order = np.lexsort((offsets, due, rounds, lowness))
    if pace.rate is not None:
        starts = np.maximum(due - time.time(), 0) + pace.gaps(before // size * size)
        order = order[starts[order] < seconds]
    return rows[order[:count]], None if len(order) > count else NO_KEYS


@dataclass(frozen=True)
class TurnSource:
    """Describes rows that have the columns KEY and TURN.

    Attributes:
        levels: Of each queue.
        more: See `choose_turns`.
    """

    levels: Sequence[int]
    pace: KeyPace
    more: np.ndarray | None

    def calls(self, keys: np.ndarray, queues: np.ndarray, messages: np.ndarray) -> KeyedCalls:
        """Describe a series, given each call's key, queue and size in the order of their turns."""
        order, following = np.argsort(keys, kind="stable"), np.full(len(keys), -1)
        is_first = ranks_in_runs(keys[order]) == 0
        following[order[:-1]] = np.where(is_first[1:], -1, order[1:])
        has_more = np.ones(len(keys), bool) if self.more is None else np.isin(keys, self.more)
        due, now = self.pace.due, time.time()
        due = due.where(due.values > now)
        return KeyedCalls(
            keys.tolist(),
            np.array(self.levels)[queues].tolist(),
            following.tolist(),
            has_more.tolist(),
            np.sort(order[is_first]).tolist(),
            () if self.pace.rate is None else self.pace.gaps(messages).tolist(),
            dict(zip(due.keys.tolist(), (due.values - now + time.monotonic()).tolist(), strict=True)),
        )
