"""In-memory cache of values computed from a store's tables."""

import threading
from collections.abc import Callable
from typing import Any, cast

from commitlake.pipelines.storage.store.recent_versions import RecentVersions

Versions = tuple[Any, ...]


class StoreCache:
    """Caches the latest value per key, with the table versions it was computed from.

    Jobs repeatedly need small values that rarely change, such as the topics or the log end offset. The values must not
    refer to a Spark session, because the operations of one `Store` share a cache.
    """

    def __init__(self) -> None:
        self.versions = RecentVersions()
        self._entries: dict[tuple[str, ...], tuple[Versions, Any]] = {}
        self._computing: dict[tuple[tuple[str, ...], Versions], threading.RLock] = {}

    def get_or_compute[T](self, key: tuple[str, ...], versions: Versions, compute: Callable[[], T]) -> T:
        """Return the value cached for these versions, computing it on a miss. Concurrent misses compute it once."""
        cached_versions, value = self._entries.get(key, ((), None))
        if cached_versions == versions:
            return cast(T, value)
        with self._computing.setdefault((key, versions), threading.RLock()):
            try:
                cached_versions, value = self._entries.get(key, ((), None))
                if cached_versions != versions:
                    value = compute()
                    self._entries[key] = versions, value
            finally:
                self._computing.pop((key, versions), None)
        return cast(T, value)

    def put(self, key: tuple[str, ...], versions: Versions, value: object) -> None:
        self._entries[key] = versions, value

    def get(self, key: tuple[str, ...], versions: Versions) -> Any:
        """Return the value cached for these versions, or None."""
        cached_versions, value = self._entries.get(key, ((), None))
        return value if cached_versions == versions else None
