"""Queue the writers that have lost a race, as empty files in the store's `_turns` directory.

Tickets are advisory: they decide who tries next, and never whether a commit is valid. A ticket that cannot be written or
read therefore costs only fairness. Waiting writers time a lease with their own clocks, so hosts need not agree on the time.
"""

import logging
import re
import time
import uuid
import zlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import (
    create_empty,
    delete_if_empty,
    names_in,
)
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS
from commitlake.pipelines.uris import local_path
from commitlake.schemas import Table

log = logging.getLogger(__name__)

TURNS_DIRECTORY = "_turns"
# A killed or frozen writer delays the others by its lease.
MIN_LEASE_SECONDS, MAX_LEASE_SECONDS = 20, 600
LOCAL_POLL_SECONDS, REMOTE_POLL_SECONDS = 0.02, 0.25

_NAME = re.compile(r"(\d+)-([0-9a-f]+)-(\d+)s-([\w.+]+)")


def scope_of(table: Table, key: str = "") -> str:
    """Name the rows that a writer competes for: a table's, or one consumer group's, whose name may not suit a file."""
    return table.name if key in ("", ALL_GROUPS) else f"{table.name}.{zlib.crc32(key.encode()):08x}"


def lease_after(lost_seconds: float) -> int:
    """Return the seconds for which others wait for a writer whose last attempt took `lost_seconds`."""
    return min(max(MIN_LEASE_SECONDS, round(2 * lost_seconds)), MAX_LEASE_SECONDS)


@dataclass(frozen=True, order=True)
class Ticket:
    """A writer's place in the queue. Tickets sort in the order of their turns."""

    number: int
    writer: str
    lease_seconds: int
    scopes: tuple[str, ...]

    @classmethod
    def parse(cls, name: str) -> Ticket | None:
        """Return the ticket with this file name, or None for another file."""
        if (match := _NAME.fullmatch(name)) is None:
            return None
        return cls(int(match[1]), match[2], int(match[3]), tuple(match[4].split("+")))

    @property
    def name(self) -> str:
        return f"{self.number}-{self.writer}-{self.lease_seconds}s-{'+'.join(self.scopes)}"

    def overlaps(self, scopes: Iterable[str]) -> bool:
        """Return whether a write to `scopes` can make this ticket's writer conflict."""
        return any(
            own in (other, other.partition(".")[0]) or other == own.partition(".")[0]
            for other in scopes
            for own in self.scopes
        )


def first_ahead(ticket: Ticket, queue: Iterable[Ticket]) -> Ticket | None:
    """Return the first ticket that `ticket` must wait for, or None if it has the turn."""
    return min((each for each in queue if each < ticket and each.overlaps(ticket.scopes)), default=None)


# The expired tickets that this process could not delete.
_ignored: set[Ticket] = set()


class TicketQueue:
    """The tickets of one store."""

    def __init__(self, spark: SparkSession, uri: str) -> None:
        self._spark = spark
        self._directory = f"{uri}/{TURNS_DIRECTORY}"
        self._is_local = local_path(uri) is not None

    def tickets(self) -> list[Ticket]:
        try:
            names = names_in(self._spark, self._directory)
        except OSError as failure:
            log.debug("cannot list %s: %s", self._directory, failure)
            return []
        return [each for each in map(Ticket.parse, names) if each is not None and each not in _ignored]

    def join(self, scopes: Collection[str], lease_seconds: int) -> Ticket:
        """Take a ticket behind all others."""
        number = max((each.number for each in self.tickets()), default=0) + 1
        ticket = Ticket(number, uuid.uuid4().hex[:12], lease_seconds, tuple(sorted(scopes)))
        try:
            create_empty(self._spark, f"{self._directory}/{ticket.name}")
        except OSError as failure:
            log.debug("cannot write to %s: %s", self._directory, failure)
        return ticket

    def wait_for_turn(self, ticket: Ticket) -> None:
        """Return when no ticket is ahead. Each one is removed after it has been first for its lease."""
        first, since = None, 0.0
        while (ahead := first_ahead(ticket, self.tickets())) is not None:
            if ahead != first:
                first, since = ahead, time.monotonic()
            if time.monotonic() - since < min(ahead.lease_seconds, MAX_LEASE_SECONDS):
                time.sleep(LOCAL_POLL_SECONDS if self._is_local else REMOTE_POLL_SECONDS)
            else:
                log.info("another writer has not finished its turn in %d s; continuing", ahead.lease_seconds)
                self.leave(ahead)

    def leave(self, ticket: Ticket) -> None:
        """Remove a ticket, if it still exists."""
        try:
            delete_if_empty(self._spark, f"{self._directory}/{ticket.name}")
        except OSError as failure:
            log.debug("cannot delete from %s: %s", self._directory, failure)
            _ignored.add(ticket)
        if not self._is_local:  # without the directory, each commit saves a request
            with suppress(OSError):
                delete_if_empty(self._spark, self._directory)
