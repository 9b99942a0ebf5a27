"""Let a job that keeps running reuse the table versions that it has just read. Each check for one is a request on S3.

A version is reused only until this process finds that any table has changed. All reused versions were therefore the latest
at one recent moment, and their reader sees what it would have seen had the other processes been paused since then. Every
rule about the order of table reads still holds. Code that compares tables with other files, such as an inbox's, must call
`forget_versions` after it has locked or listed those.

A commit of this process ends all reuse too, unless it is one of a cycle's steady commits (`note_own_commit`).
"""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.uris import S3_SCHEMES, scheme_of

# Another process's commit goes unnoticed for at most this long. A cycle on S3 takes longer, and each check costs more.
MAX_AGE_SECONDS, S3_AGE_FACTOR = 0.5, 4
# An idle job still reads every table this often, because other tools and earlier releases leave no signal.
MAX_IDLE_SECONDS = 60.0

_lock = threading.RLock()
# Counts the changes of all stores, because a consumer may read one replica and write to another.
_changes = 0
# By the path of a table, the latest versions between which only this process has committed.
_own_versions: dict[str, range] = {}


def forget_versions() -> None:
    """Reuse no version that was read before now."""
    global _changes
    with _lock:
        _changes += 1


def note_own_commit(path: str, version: int) -> None:
    """End the reuse of one table's version only.

    The commit must have been planned from a `Snapshot`, so that it reflects nothing newer than the reused versions. Its
    writer must not rely on seeing, in another table, a commit that preceded it.
    """
    with _lock:
        known = _own_versions.get(path, range(0))
        _own_versions[path] = range(known.start if known.stop == version else version - 1, version + 1)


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
        # The store's change signal before the versions were read, and when it was first seen.
        self._signal: tuple[str | None, float] = None, -math.inf

    def last_read(self, table: str) -> DeltaSnapshot | None:
        """Return the table's last version, however old it is."""
        last = self._reads.get(table)
        return None if last is None else last.found

    def reusable(self, table: str) -> DeltaSnapshot | None:
        """Return the table's last version, or None if it must be read again."""
        with _lock:
            if (last := self._reads.get(table)) is None or last.changes != _changes:
                return None
            found = last.found
            factor = S3_AGE_FACTOR if scheme_of(found.path) in S3_SCHEMES else 1
            is_overtaken = found.version < _own_versions.get(found.path, range(0)).stop - 1
            return None if is_overtaken or time.monotonic() - last.began > MAX_AGE_SECONDS * factor else found

    def read(self, table: str, newest: Callable[[], DeltaSnapshot]) -> DeltaSnapshot:
        """Call `newest`, and remember its result."""
        changes, began = _changes, time.monotonic()
        found, earlier = newest(), self._reads.get(table)
        with _lock:
            if earlier is None or not _has_only_own_commits(earlier.found, found):
                forget_versions()
                changes += 1  # it stays behind if anything else has changed meanwhile
            self._reads[table] = _Read(found, changes, began)
        return found

    def renew(self, signal: str | None) -> None:
        """Treat the reusable versions as just read if the store's change signal is the same as before. See change_signal.py.

        Args:
            signal: The signal as just read, or None if it is unknown.
        """
        now = time.monotonic()
        with _lock:
            known, since = self._signal
            if signal is None or signal != known or now - since >= MAX_IDLE_SECONDS:
                self._signal = signal, now
                forget_versions()
            else:
                self._reads = {table: replace(last, began=now) for table, last in self._reads.items()}


def _has_only_own_commits(earlier: DeltaSnapshot, later: DeltaSnapshot) -> bool:
    if earlier.identity == later.identity:
        return True
    own = _own_versions.get(later.path, range(0))
    return earlier.version in own and later.version in own and earlier.version < later.version
