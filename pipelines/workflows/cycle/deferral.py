"""Dispatch for a service, and decide when one with consumer groups defers that.

The groups read the end of the log directly, so dispatch and the checkpoint of `deliver` need not hold up a message.
They take most of a busy cycle's commits and files, whose number hardly depends on how many messages they cover.
"""

import time
from dataclasses import dataclass

from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.messaging.delay.checkpoint import DeferredCheckpoint
from commitlake.pipelines.reading.query.queues import can_read_ahead
from commitlake.pipelines.storage.dispatch.operation import DispatchResult, dispatch_without_merging
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.direct_reads import MAX_DIRECT_FILES
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_by, last_derived_append
from commitlake.schemas import CLAIMS, CONSUME_QUEUE, PARKED, Table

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


class Dispatcher:
    """Runs a service's dispatches, and tracks the work that they leave. Only the thread of the rounds uses it.

    Attributes:
        checkpoint: The progress of `deliver` during the cycles that defer.
        dispatched_to: The result of the last dispatch.
        unmerged: By name, the derived tables that await a merge. It can take minutes, so no cycle waits for it.
    """

    def __init__(self, context: JobContext, may_defer: bool) -> None:
        self._context = context
        self.may_defer = may_defer
        self.checkpoint = DeferredCheckpoint()
        self.dispatched_to = 0
        self.unmerged: dict[str, Table] = {}
        self._dispatched_at: float | None = None
        self._last_append = -1

    def dispatch(self) -> DispatchResult:
        result, unmerged = dispatch_without_merging(self._context, is_frequent=self.may_defer)
        self.unmerged.update({table.name: table for table in unmerged})
        self._dispatched_at = time.monotonic()
        self.dispatched_to = result.dispatched_to
        return result

    def catch_up(self) -> DispatchResult:
        """Do the work that the cycles have deferred."""
        self.checkpoint.save(self._context)
        return self.dispatch()

    def can_defer(self) -> bool:
        """Return whether the groups can do without the next cycle's dispatch."""
        snapshot = self._context.store.snapshot()
        if not self.may_defer or self._dispatched_at is None or not can_read_ahead(snapshot):
            return False
        try:
            return not any(followed_by(snapshot, table).is_invalidated for table in _READ_BY_CYCLES)
        except TableMissingError:  # dispatch creates it again
            return False

    def after_cycle(self) -> Undispatched:
        assert self._dispatched_at is not None, "the first cycle dispatches"
        snapshot = self._context.store.snapshot()
        log = read_unverified_log_offsets(snapshot)
        is_growing, self._last_append = log.append_seq != self._last_append, log.append_seq
        return Undispatched(
            time.monotonic() - self._dispatched_at,
            log.append_seq - last_derived_append(snapshot, CONSUME_QUEUE),
            log.next_offset - self.dispatched_to,
            is_growing,
        )
