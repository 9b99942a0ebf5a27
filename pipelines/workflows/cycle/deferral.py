"""Decide when a service with consumer groups dispatches.

Its groups read the end of the log directly, so dispatch and the checkpoint of `deliver` need not hold up a message.
They take most of a busy cycle's commits and files, whose number hardly depends on how many messages they cover.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.messaging.delay.checkpoint import DeferredCheckpoint
from commitlake.pipelines.reading.query.queues import can_read_ahead
from commitlake.pipelines.storage.store.direct_reads import MAX_DIRECT_FILES
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_by, last_derived_append
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, CONSUME_QUEUE, PARKED

DISPATCH_SECONDS = 15.0
# Other queries read the undispatched part of the log too, and are slower if it has more files or bytes than this.
MAX_APPENDS, MAX_BYTES = MAX_DIRECT_FILES * 3 // 4, 64 * 1024**2
_READ_BY_CYCLES = (CONSUME_QUEUE, PARKED, CLAIMS)


@dataclass(frozen=True)
class Undispatched:
    """The growth of the log since the last dispatch.

    Attributes:
        is_growing: Whether the last cycle has seen a new append.
    """

    seconds: float
    appends: int
    size_bytes: int
    is_growing: bool

    @property
    def is_due(self) -> bool:
        """Whether to dispatch now.

        >>> Undispatched(3, 4, 9_000, is_growing=True).is_due, Undispatched(3, 4, 9_000, is_growing=False).is_due
        (False, True)
        """
        return (
            self.seconds >= DISPATCH_SECONDS
            or self.appends >= MAX_APPENDS
            or self.size_bytes >= MAX_BYTES
            or (self.appends != 0 and not self.is_growing)
        )


class Deferral:
    """The work that a service's cycles leave for later. Only the thread of the rounds uses it.

    Attributes:
        on_append: Called instead of each dispatch, to let the groups read what the cycle has appended.
        dispatched_to: The result of the last dispatch.
    """

    def __init__(self, on_append: Callable[[], None]) -> None:
        self.on_append = on_append
        self.checkpoint = DeferredCheckpoint()
        self.dispatched_to = 0
        self._dispatched_at: float | None = None
        self._last_append = -1

    def applies_to(self, snapshot: Snapshot) -> bool:
        """Return whether the groups can do without the next cycle's dispatch."""
        if self._dispatched_at is None or not can_read_ahead(snapshot):
            return False
        try:
            return not any(followed_by(snapshot, table).is_invalidated for table in _READ_BY_CYCLES)
        except TableMissingError:  # dispatch creates it again
            return False

    def after_cycle(self, snapshot: Snapshot) -> Undispatched:
        assert self._dispatched_at is not None, "the first cycle dispatches"
        log = read_unverified_log_offsets(snapshot)
        is_growing, self._last_append = log.append_seq != self._last_append, log.append_seq
        return Undispatched(
            time.monotonic() - self._dispatched_at,
            log.append_seq - last_derived_append(snapshot, CONSUME_QUEUE),
            log.next_offset - self.dispatched_to,
            is_growing,
        )

    def note_dispatch(self, dispatched_to: int) -> None:
        self._dispatched_at = time.monotonic()
        self.dispatched_to = dispatched_to
