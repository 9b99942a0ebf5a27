"""Space out the starts of calls, so that they stay below a rate. It must not import PySpark."""

import fcntl
import math
import os
import struct
from dataclasses import dataclass
from time import monotonic

# Calls are spaced for this part of the rate, because their requests do not arrive as evenly as they start.
_AIMED_AT = 0.98
# A call that starts late shortens the next gap by at most this much. Idle time therefore allows no burst.
_CATCH_UP_SECONDS = 0.01
_TIME = struct.Struct("d")
# When this process may start its next call, under the name of the last unshared limit that it has used.
_NEXT_AT: dict[str, float] = {}


def gap_seconds(units: float, per_second: float) -> float:
    """Return how long no other call may start after a call of some units."""
    return units / (per_second * _AIMED_AT)


def admit(next_at: float, now: float, gap: float) -> tuple[float, float]:
    """Return how long a call must wait, and the new `next_at`. A call that need not wait counts as started.

    >>> admit(next_at=7.0, now=5.0, gap=0.5), admit(next_at=7.0, now=60.0, gap=0.5)
    ((2.0, 7.0), (0.0, 60.49))
    """
    if now < next_at:
        return next_at - now, next_at
    return 0.0, max(next_at, now - _CATCH_UP_SECONDS) + gap


@dataclass(frozen=True)
class RateLimit:
    """A limit on the units, such as messages, that calls start with. One thread per series may use it.

    Attributes:
        name: Calls with the same name share the limit.
        is_file: The name is a path, through which the processes of one machine share it. Otherwise the limit lasts
            until its process uses another name.
    """

    per_second: float
    name: str
    is_file: bool = False

    def try_start(self, units: int) -> float:
        """Count a call as started and return 0, or return the seconds after which to ask again."""
        gap = gap_seconds(units, self.per_second)
        if not self.is_file:
            next_at = _NEXT_AT.get(self.name, -math.inf)
            _NEXT_AT.clear()
            wait, _NEXT_AT[self.name] = admit(next_at, monotonic(), gap)
            return wait
        descriptor = os.open(self.name, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            stored = os.pread(descriptor, _TIME.size, 0)
            wait, next_at = admit(_TIME.unpack(stored)[0] if stored else -math.inf, monotonic(), gap)
            os.pwrite(descriptor, _TIME.pack(next_at), 0)
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough if another thread has forked
            return wait
        finally:
            os.close(descriptor)
