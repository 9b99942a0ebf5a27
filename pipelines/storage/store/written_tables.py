"""Track the tables to which this process commits, for a job that looks after them on another thread."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from commitlake.schemas import Table

_lock = threading.Lock()
_watchers: list[WrittenTables] = []


class WrittenTables:
    """The tables that this process has written while `watching`. Thread-safe."""

    def __init__(self) -> None:
        self._written: dict[tuple[str, str], Table] = {}
        self._checkpointed: frozenset[str] = frozenset()

    @contextmanager
    def watching(self) -> Iterator[None]:
        with _lock:
            _watchers.append(self)
        try:
            yield
        finally:
            with _lock:
                _watchers.remove(self)

    def take(self) -> list[tuple[str, Table]]:
        """Return the tables that were written since the last call, each with the URI of its store."""
        with _lock:
            written, self._written = self._written, {}
        return [(uri, table) for (uri, _), table in written.items()]

    def take_over_checkpoints(self, paths: frozenset[str]) -> None:
        """Make commits to the tables at these paths leave their Delta checkpoints to the caller."""
        self._checkpointed = paths


def note_write(uri: str, table: Table) -> None:
    """Record a commit to a table of the store at `uri`."""
    with _lock:
        for watcher in _watchers:
            watcher._written[uri, table.name] = table


def has_checkpointer(path: str) -> bool:
    """Return whether a thread of this process writes the checkpoints of the table at `path`."""
    with _lock:
        return any(path in watcher._checkpointed for watcher in _watchers)
