"""Space out the rewrites of keyed tables in a repeating run, so that their replaced files fit on the disk.

A replaced file is kept for at least an hour, so the clean-up alone cannot bound them: a table that is rewritten whole
every ten seconds would keep 360 copies. Each table records its last rewrite, so the spacing continues across processes.
"""

import math
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from time import monotonic

from commitlake.pipelines.formatting import duration, size
from commitlake.pipelines.lake.targets.cleanup import delete_replaced_files, keyed_tables
from commitlake.pipelines.lake.targets.replaced import MIN_KEPT_MS, Replaced, allowed_bytes
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.context import JobContext

KEPT_SECONDS = MIN_KEPT_MS / 1000


@dataclass(frozen=True)
class Rewrite:
    """The last refresh that replaced files of a table. `started_at` is on the monotonic clock."""

    replaced_bytes: int
    table_bytes: int
    started_at: float = 0.0


def intervals(rewrites: Mapping[str, Rewrite], every: float) -> dict[str, float]:
    """Return the seconds between rewrites for each table that cannot afford one in every round.

    Each table may replace an amount in proportion to its size, and all share a fixed amount. Those that need less than an
    equal share of that leave the rest to the others, so a large table never slows down a small one.

    >>> found = intervals({"large": Rewrite(10**8, 10**8), "small": Rewrite(10**4, 10**4)}, every=10)
    >>> {name: round(seconds) for name, seconds in found.items()}
    {'large': 40}
    """
    shared = allowed_bytes(0)
    own = {name: allowed_bytes(each.table_bytes) - shared for name, each in rewrites.items()}
    needs = {name: each.replaced_bytes * KEPT_SECONDS / every - own[name] for name, each in rewrites.items()}
    found, left = {}, float(shared)
    for index, name in enumerate(sorted(needs, key=needs.__getitem__)):
        share = min(max(needs[name], 0), left / (len(needs) - index))
        left -= share
        if share < needs[name]:
            found[name] = KEPT_SECONDS * rewrites[name].replaced_bytes / (own[name] + share)
    return found


class RewriteSpacing:
    """Tells a run that repeats `every` so many seconds which tables must wait. Thread-safe."""

    def __init__(self, context: JobContext, every: float) -> None:
        self._context, self._every, self._lock = context, every, threading.Lock()
        self._rewrites: dict[str, Rewrite] = {}
        # By table, when a refresh first left out its changes.
        self._deferred: dict[str, float] = {}
        self._has_warned = self._has_resumed = False
        # The tables whose last rewrite was made by an earlier process.
        self._inherited: set[str] = set()

    def waiting(self) -> set[str]:
        """Return the URIs of the tables whose next rewrite is not due."""
        with self._lock:
            if not self._has_resumed:
                self._resume()
            now = monotonic()
            return {
                uri
                for uri, seconds in self._intervals().items()
                if now < self._rewrites[uri].started_at + seconds
            }

    def _resume(self) -> None:
        tables = {table: Replaced.of(table.version) for table in keyed_tables(self._context)}
        for table, totals in tables.items():
            if totals.last_bytes and table.uri not in self._rewrites:
                age_seconds = max(0, time.time() - totals.last_ms / 1000)
                self._rewrites[table.uri] = Rewrite(
                    totals.last_bytes, table.size_bytes, monotonic() - age_seconds
                )
                self._inherited.add(table.uri)
        # An earlier process may have died between a rewrite and its cleanup. The limit has no room for a second rewrite.
        held_bytes = sum(totals.held_bytes for totals in tables.values())
        if held_bytes > allowed_bytes(sum(each.table_bytes for each in self._rewrites.values())):
            delete_replaced_files(self._context)
        self._has_resumed = True

    def note_deferred(self, uri: str) -> None:
        """Record that a refresh has left out the changes of a table that is `waiting`."""
        with self._lock:
            # An earlier process may have deferred changes at any time since its rewrite.
            self._deferred.setdefault(
                uri, self._rewrites[uri].started_at if uri in self._inherited else monotonic()
            )
            if self._has_warned or (seconds := self._intervals().get(uri)) is None:
                return
            self._has_warned, replaced = True, self._rewrites[uri].replaced_bytes
        period_ms = math.ceil(seconds / self._every) * self._every * 1000
        self._context.warn(
            f"{uri} is updated only about every {duration(period_ms)}, because each update rewrites {size(replaced)}, "
            "and the replaced files would fill the disk. The same applies to other large tables. With "
            "--deletion-vectors, they are updated in every round"
        )

    def note_refresh(self, before: Target, started_at: float) -> None:
        """Record what a refresh of a keyed table has replaced since the version `before`."""
        after = Target(before.spark, before.uri, before.log.newest())
        replaced = Replaced.of(after.version).total_bytes - Replaced.of(before.version).total_bytes
        self.note_current(before.uri)
        if replaced > 0:
            rewrite = Rewrite(replaced, after.size_bytes, started_at)
            with self._lock:
                self._rewrites[before.uri] = rewrite

    def note_current(self, uri: str) -> None:
        """Record that a table lacks no changes, as after another job has refreshed it."""
        with self._lock:
            self._deferred.pop(uri, None)
            self._inherited.discard(uri)

    @property
    def deferred_seconds(self) -> float | None:
        """How long the oldest deferred change has been waiting, or None if there is none."""
        with self._lock:
            return round(monotonic() - min(self._deferred.values()), 1) if self._deferred else None

    def _intervals(self) -> dict[str, float]:
        """A table that has not been rewritten for two retention periods is idle, and leaves its share to the others."""
        since = monotonic() - 2 * KEPT_SECONDS
        return intervals(
            {uri: each for uri, each in self._rewrites.items() if each.started_at > since}, self._every
        )
