"""Let a job that keeps running reuse the table versions that it has just read. Each check for one is a request on S3.

A version is reused only until this process commits to any table, or finds that one has changed. All reused versions were
therefore the latest at one recent moment, and their reader sees what it would have seen had it been paused since then. Every
rule about the order of table reads still holds. Code that compares tables with other files, such as an inbox's, must call
`forget_versions` after it has locked or listed those.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot

# Another process's commit goes unnoticed for at most this long.
MAX_AGE_SECONDS = 0.5

_lock = threading.RLock()
# Counts the changes of all stores, because a consumer may read one replica and write to another.
_changes = 0


def forget_versions() -> None:
    """Reuse no version that was read before now."""
    global _changes
    with _lock:
        _changes += 1


@dataclass(frozen=True)
class _Read:
    """A table's latest version after `changes` changes. `began` is on the monotonic clock."""

    found: DeltaSnapshot
    changes: int
    began: float


class RecentVersions:
    """The version of each of a store's tables that was last read. Thread-safe."""

    def __init__(self) -> None:
        self._reads: dict[str, _Read] = {}

    def reusable(self, table: str) -> DeltaSnapshot | None:
        """Return the table's last version, or None if it must be read again."""
        with _lock:
            last = self._reads.get(table)
            if last is None or last.changes != _changes or time.monotonic() - last.began > MAX_AGE_SECONDS:
                return None
            return last.found

    def read(self, table: str, newest: Callable[[], DeltaSnapshot]) -> DeltaSnapshot:
        """Call `newest`, and remember its result."""
        changes, began = _changes, time.monotonic()
        found, earlier = newest(), self._reads.get(table)
        is_same = earlier is not None and earlier.found.identity == found.identity
        with _lock:
            if not is_same:
                forget_versions()
                changes += 1  # it stays behind if anything else has changed meanwhile
            self._reads[table] = _Read(found, changes, began)
        return found
