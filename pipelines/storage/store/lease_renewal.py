"""Renew a run's leases in the background, and know until when each has been held without a gap."""

import logging
import threading
from collections.abc import Callable, Collection

from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import LOCK_MS, RENEWED_AFTER_SECONDS, renew

log = logging.getLogger("commitlake")


class LeaseRenewal:
    """The expiry times of a run's leases, and the thread that extends them. Any thread may read the times.

    Args:
        label: What to call the leases in a warning.
        clock: Returns the time that the leases follow, in epoch milliseconds.
        renews_lapsed: Keep other runs away even after every lease has lapsed. The run must still take them anew.
        holder: The name under which the leases are held. Default: the run's id.
    """

    def __init__(
        self,
        context: JobContext,
        label: str,
        clock: Callable[[], int],
        renews_lapsed: bool = False,
        holder: str | None = None,
    ) -> None:
        self._context = context
        self._holder = holder
        self._label = label
        self._clock = clock
        self._renews_lapsed = renews_lapsed
        self._ends_ms: dict[str, int] = {}
        self._mutex = threading.Lock()
        self._is_over = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def names(self) -> set[str]:
        return set(self._ends_ms)

    def end_ms(self, name: str) -> int:
        """Return when a lease ends unless it is renewed; 0 if the run has none. Renewals do not revive a lapsed lease."""
        return self._ends_ms.get(name, 0)

    def add(self, name: str, expires_ms: int) -> None:
        with self._mutex:
            self._ends_ms = {**self._ends_ms, name: expires_ms}

    def remove(self, names: Collection[str]) -> None:
        with self._mutex:
            self._ends_ms = {name: end_ms for name, end_ms in self._ends_ms.items() if name not in names}

    def start(self) -> None:
        """Keep renewing until `stop`. Idempotent."""
        if self._thread is None:
            self._is_over.clear()
            self._thread = threading.Thread(target=self._keep_renewing, name=self._label, daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Let the leases expire."""
        self._is_over.set()
        if self._thread is not None:
            self._thread.join()
        self._thread = None

    def renew(self) -> None:
        """Extend the leases now."""
        with self._mutex:
            now_ms = self._clock()
            valid = [name for name, end_ms in self._ends_ms.items() if now_ms < end_ms]
            if valid or (self._ends_ms and self._renews_lapsed):
                renew(self._context.store, self._holder or self._context.run_id, now_ms + LOCK_MS)
                self._ends_ms = self._ends_ms | dict.fromkeys(valid, now_ms + LOCK_MS)

    def _keep_renewing(self) -> None:
        while not self._is_over.wait(RENEWED_AFTER_SECONDS):
            try:
                self.renew()
            except Exception as failure:
                log.warning("Could not renew %s: %s", self._label, describe_failure(failure))
