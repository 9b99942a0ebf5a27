"""Let one listener call run without any other in the whole job, so that the job's death can be put down to its message."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

# A reservation lasts this long, so that it ends by itself if its group stops. A group that waits keeps renewing it.
RESERVED_SECONDS = 0.5
_POLL_SECONDS = 0.05


class CallGate:
    """Admits any number of ordinary holders, or one that runs alone. A holder is a series or a batch of calls."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holders: set[object] = set()
        self._alone: object | None = None
        self._reserved_until = -math.inf

    def reserve(self) -> None:
        """Admit no ordinary holder for a moment, because a call waits to run alone."""
        self._reserved_until = time.monotonic() + RESERVED_SECONDS

    def enter(self, holder: object, is_alone: bool = False) -> bool:
        """Admit a holder if that is possible now, and return whether it was."""
        with self._lock:
            if is_alone and self._holders:
                return False
            if not is_alone and (self._alone is not None or time.monotonic() < self._reserved_until):
                return False
            self._holders.add(holder)
            self._alone = holder if is_alone else None
            return True

    def leave(self, holder: object) -> None:
        with self._lock:
            self._holders.discard(holder)
            if self._alone is holder:
                self._alone = None
                self.reserve()  # for the next suspect

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Wait to be admitted as an ordinary holder."""
        holder = object()
        while not self.enter(holder):
            time.sleep(_POLL_SECONDS)
        try:
            yield
        finally:
            self.leave(holder)


# One for all consumers of this driver, since they die together.
GATE = CallGate()
