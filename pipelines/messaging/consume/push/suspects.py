"""Decide from the records of killed runs which messages may have killed them.

Only a run that follows a killed one keeps a record. Any record of a dead run therefore shows a repeated death.
"""

import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from commitlake.pipelines.errors import Command, StoreError
from commitlake.pipelines.messaging.consume.queues import Queue

# A message is not called again after this many deaths, because each stops every group. It becomes a dead letter even if it
# has attempts left. In an orderly group without a retry limit, it stops its queue instead.
MAX_DEATHS = 3
_FORMAT = 1


class CalledRange(NamedTuple):
    """The offsets [start, end) of a queue, which `name` identifies by its lock name."""

    name: Queue
    start: int
    end: int


@dataclass(frozen=True)
class CallRecord:
    """The positions of the messages that a run's processes have. It holds none of their content.

    Attributes:
        boot_id: Changes when the run's machine restarts.
        alone: The physical offset of the only message, if no other call runs in the whole job.
        generation: The generation of that message's queue. A reset raises it, and so gives the message new attempts.
    """

    boot_id: str
    ranges: frozenset[CalledRange]
    alone: int | None = None
    generation: int = 0

    @classmethod
    def parse(cls, text: str) -> CallRecord | None:
        """Return None for a file whose write was interrupted, or that has another format."""
        try:
            stored = json.loads(text)
            ranges = (
                CalledRange((name, queue_id), start, end) for name, queue_id, start, end in stored["ranges"]
            )
            return (
                cls(stored["boot_id"], frozenset(ranges), stored["alone"], stored.get("generation", 0))
                if stored["format"] == _FORMAT
                else None
            )
        except ValueError, KeyError, TypeError:
            return None

    def as_json(self) -> str:
        ranges = [[*each.name, each.start, each.end] for each in sorted(self.ranges)]
        stored = {"format": _FORMAT, "boot_id": self.boot_id, "ranges": ranges}
        return json.dumps(stored | {"alone": self.alone, "generation": self.generation})

    def without_settled(self, offsets: Mapping[Queue, int]) -> CallRecord:
        """Remove the ranges that the offsets of their queues have passed."""
        return replace(
            self, ranges=frozenset(each for each in self.ranges if offsets.get(each.name, 0) < each.end)
        )


@dataclass(frozen=True)
class Suspects:
    """The messages of one queue that are called alone.

    Attributes:
        deaths: By physical offset, how often the job has died during a message's call, and nothing else explains that.
    """

    ranges: tuple[CalledRange, ...] = ()
    deaths: Mapping[int, int] = field(default_factory=dict)

    def cover(self, offsets: np.ndarray) -> np.ndarray:
        """Return which offsets are suspect."""
        starts, ends = (np.sort([each[side] for each in self.ranges]) for side in (1, 2))
        return np.asarray(np.searchsorted(starts, offsets, "right") > np.searchsorted(ends, offsets, "right"))

    def first_from(self, offset: int) -> int:
        """Return the lowest suspect offset at or after an offset, or sys.maxsize."""
        return min(
            (max(each.start, offset) for each in self.ranges if offset < each.end), default=sys.maxsize
        )


def find_suspects(
    records: Iterable[CallRecord], boot_id: str, generations: Mapping[Queue, int]
) -> dict[Queue, Suspects]:
    """Return the suspects of each queue, given the queues' generations.

    A death counts only if its machine is this one and has not restarted since, and its queue has not been reset.
    """
    ranges, deaths = defaultdict[Queue, list[CalledRange]](list), defaultdict[Queue, Counter[int]](Counter)
    for record in records:
        for each in record.ranges:
            ranges[each.name].append(each)
            is_current = record.boot_id == boot_id and record.generation == generations.get(each.name)
            if record.alone is not None and is_current:
                deaths[each.name][record.alone] += 1
    return {name: Suspects(tuple(own), deaths[name]) for name, own in ranges.items()}


def is_fatal(deaths: int, reconsume_times: int, max_reconsume_times: int) -> bool:
    """Return whether a message becomes a dead letter without another call. Each death has used an attempt.

    >>> [is_fatal(deaths, 0, 1) for deaths in range(3)], [is_fatal(deaths, 0, 16) for deaths in (2, 3)]
    ([False, False, True], [False, True])
    """
    return deaths >= MAX_DEATHS or (deaths > 0 and reconsume_times + deaths > max_reconsume_times)


def stop_error(store_uri: str, group: str, queue: Queue, offset: int) -> StoreError:
    """Build the error of a queue that is stopped at a message, with the commands that resume it."""
    topic, queue_id = queue
    words = "--group", group, "--topic", topic, "--queue-id", str(queue_id), "--to-offset", str(offset)
    limit = Command.of("topics", store_uri, "update-group", group, "--retry-max-times", "16")
    return StoreError(
        f"Queue {queue_id} of {topic} is stopped at offset {offset}, because the whole job was killed during that "
        f"message's call, {MAX_DEATHS} times, and the group is orderly without a retry limit. Fix the listener or give the "
        f"job more memory, and then run {Command.of('reset_offsets', store_uri, *words)} to call it again. To skip it, "
        f"pass --to-offset {offset + 1} instead. To make it a dead letter, give the group a limit: {limit}.",
        code="QUEUE_STOPPED",
    )
