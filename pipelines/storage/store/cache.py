"""In-memory cache of values computed from a store's tables, with a background loader."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar, cast

T = TypeVar("T")
Versions = tuple[Any, ...]


class StoreCache:
    """Caches the latest value per key, with the table versions it was computed from.

    Jobs repeatedly need small values that rarely change, such as the topics or the log end offset. Comparing versions
    takes a tenth of the time of a query.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[str, ...], tuple[Versions, Any]] = {}
        # A single, lazily started thread leaves the other cores to Spark tasks.
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="preload")

    def get_or_compute(self, key: tuple[str, ...], versions: Versions, compute: Callable[[], T]) -> T:
        """Return the value cached for these versions, computing it on a miss."""
        cached_versions, value = self._entries.get(key, ((), None))
        if cached_versions != versions:
            value = compute()
            self._entries[key] = versions, value
        return cast(T, value)

    def preload(self, load: Callable[[], object]) -> None:
        """Call `load` in the background. A failure is ignored, because it recurs when the value is needed."""
        self._thread.submit(load)
