"""Give searches priority over report refreshes, which share their Spark session."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

# Bounds each pause, so that the report still refreshes under continuous searching.
MAX_PAUSE_SECONDS = 10


class ActiveSearches:
    """Counts the searches in progress, so that background queries can wait for them."""

    def __init__(self) -> None:
        self._count = 0
        self._changed = threading.Condition()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Count the block, or each call of the decorated function, as a search in progress."""
        self._add(1)
        try:
            yield
        finally:
            self._add(-1)

    def wait_until_idle(self, timeout_seconds: float = MAX_PAUSE_SECONDS) -> bool:
        """Block until no search is in progress. Return False if the timeout passed first."""
        with self._changed:
            return self._changed.wait_for(lambda: self._count == 0, timeout_seconds)

    def _add(self, change: int) -> None:
        with self._changed:
            self._count += change
            self._changed.notify_all()
