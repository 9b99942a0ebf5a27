"""Let writers take turns, so that one with a slow plan does not lose every race to a quicker one.

A process's appends to the log always take turns, in the order of their arrival. Any other competition is optimistic until a
writer loses. It then takes a ticket (tickets.py), and writers that see the ticket queue behind it. A turn covers one
attempt, from its plan to its last write.

Every wait is bounded, because only compare-and-swap makes a commit valid. A thread that holds the store's lock never waits:
nobody can overtake it, and the writer that it would wait for needs the lock.
"""

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.storage.store.lock import holds_lock, under_lock
from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.storage.store.retries import ATTEMPTS, retry_conflicts
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.tickets import Ticket, TicketQueue, lease_after

# After this wait, an append competes with the process's earlier ones as if they were another process's.
APPEND_WAIT_SECONDS = 60

# By store, the threads that append or wait to.
_appending: defaultdict[str, deque[int]] = defaultdict(deque)
_appending_changed = threading.Condition()
# The store and thread of each attempt that has a ticket.
_ticketed: set[tuple[str, int]] = set()


@contextmanager
def append_turn(store: StoreTables) -> Iterator[None]:
    """Wait for this process's earlier appends to the log, and hold back later ones. Reentrant.

    The block must plan and commit one append, and run no user code.
    """
    thread = threading.get_ident()
    with _appending_changed:
        queue = _appending[store.uri]
        is_nested = thread in queue
    if is_nested or holds_lock(store.uri):
        yield
        return
    try:
        with _appending_changed:
            queue.append(thread)
            _appending_changed.wait_for(lambda: queue[0] == thread, APPEND_WAIT_SECONDS)
        yield
    finally:
        with _appending_changed:
            if thread in queue:
                queue.remove(thread)
            _appending_changed.notify_all()


class Turn:
    """One writer's place among those of all processes, across its attempts."""

    def __init__(self, store: StoreTables) -> None:
        self._store = store
        self._queue = TicketQueue(store.spark, store.uri)
        self._writer = (store.uri, threading.get_ident())
        self._is_exempt = self._writer in _ticketed or holds_lock(store.uri)
        self._scopes: Collection[str] = ()
        self._ticket: Ticket | None = None

    def claim(self, scopes: Collection[str]) -> None:
        """Declare what the attempt is about to write, as names from `scope_of`.

        Raises:
            CommitConflictError: If a writer that has lost a race for the same rows comes first.
        """
        if self._is_exempt or not scopes:
            return
        self._scopes = scopes
        if self._ticket is None and any(each.overlaps(scopes) for each in self._queue.tickets()):
            raise CommitConflictError(f"Another writer has the next turn in {self._store.uri}.")

    def run[T](self, attempt: Callable[[Turn], T]) -> T:
        """Make one attempt. After a conflict, the next one waits for its turn."""
        if self._ticket is not None:
            self._queue.wait_for_turn(self._ticket)
            # A local write that began before the ticket would overtake the new plan.
            under_lock(self._store.spark, self._store.uri, lambda: None)
            forget_versions()
        began = time.monotonic()
        try:
            return attempt(self)
        except CommitConflictError:
            forget_versions()
            if self._scopes:
                # At the back, so that a writer that loses even in its turn does not hold up the others.
                ticket = self._queue.join(self._scopes, lease_after(time.monotonic() - began))
                self.end()
                self._ticket = ticket
                _ticketed.add(self._writer)
            raise

    def end(self) -> None:
        """Withdraw the claim, and let the next writer go."""
        self._scopes = ()
        if self._ticket is not None:
            _ticketed.discard(self._writer)
            self._queue.leave(self._ticket)
            self._ticket = None


def retry_in_turn[T](store: StoreTables, attempt: Callable[[Turn], T], attempts: int = ATTEMPTS) -> T:
    """Like `retry_conflicts`, but repeat the attempt in a turn of its own. It calls `Turn.claim` before it writes."""
    turn = Turn(store)
    try:
        return retry_conflicts(lambda: turn.run(attempt), attempts)
    finally:
        turn.end()
