"""The gateway's records of transactions that are not open: the numbers that are used up, and what became of them."""

import os
import time
from contextlib import suppress
from enum import IntEnum
from pathlib import Path

from commitlake.pipelines.flushing import flush_path
from commitlake.pipelines.messaging.inbox.directory import (
    GATEWAY_MOVED,
    GATEWAY_NUMBERS_FILE,
    GATEWAY_OUTCOMES_FILE,
    create_directory,
    late_end_name,
    move,
    replace_durably,
)
from commitlake.pipelines.messaging.inbox.writing import temporary_file

# Numbers stay below 2**53, because some clients hold them in a double. Those from here on stand for the random ids of
# release 0.9.0.
FIRST_DERIVED_NUMBER = 2**52
RESERVED_NUMBERS = 1_000_000
REMEMBERED_OUTCOMES, _SLOT_BYTES = 2**17, 8
# How long a producer can still end a transaction that has moved to the store.
MOVED_SECONDS = 30 * 86_400


class Outcome(IntEnum):
    COMMITTED = 1
    ROLLED_BACK = 2
    DISCARDED = 3

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


def derived_number(transaction_id: str) -> int:
    """Return the number of a transaction that release 0.9.0 began under an id of 32 hexadecimal digits."""
    return FIRST_DERIVED_NUMBER + int(transaction_id, 16) % FIRST_DERIVED_NUMBER


class Numbers:
    """Issues each number once. A block of numbers is recorded durably before the first of them is used.

    A block also starts no lower than the time in microseconds, so a recreated inbox repeats no number either.
    """

    def __init__(self, inbox: Path) -> None:
        self._path = inbox / GATEWAY_NUMBERS_FILE
        self._next = 1
        with suppress(FileNotFoundError, ValueError):
            self._next = int(self._path.read_bytes())
        self._reserved_to = self._next

    def take(self, now_ms: int) -> int:
        """Return an unused, positive number. Raises OSError."""
        if self._next >= self._reserved_to:
            first = max(self._next, now_ms * 1000)
            replace_durably(self._path, b"%d\n" % (first + RESERVED_NUMBERS))
            self._next, self._reserved_to = first, first + RESERVED_NUMBERS
        self._next += 1
        return self._next - 1


class RecentOutcomes:
    """The outcomes of the latest transactions, in a file of fixed slots that survives a restart.

    It only tells a repeated end request from one that deserves a warning, so it is not flushed, and may fail.
    """

    def __init__(self, inbox: Path) -> None:
        self._path = inbox / GATEWAY_OUTCOMES_FILE

    def note(self, number: int, outcome: Outcome) -> None:
        with suppress(OSError):
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
            try:
                os.pwrite(descriptor, (number << 2 | outcome).to_bytes(_SLOT_BYTES), _position(number))
            finally:
                os.close(descriptor)

    def of(self, number: int) -> Outcome | None:
        with suppress(OSError), self._path.open("rb", buffering=0) as file:
            stored, outcome = divmod(
                int.from_bytes(os.pread(file.fileno(), _SLOT_BYTES, _position(number))), 4
            )
            if stored == number and outcome:
                return Outcome(outcome)
        return None


def _position(number: int) -> int:
    return number % REMEMBERED_OUTCOMES * _SLOT_BYTES


class MovedTransactions:
    """A file per transaction that has moved to the store, with its producer group. The methods raise OSError.

    A late end request renames the file into the inbox, where a drain applies it. The first outcome therefore wins.
    """

    def __init__(self, inbox: Path) -> None:
        self._inbox, self._directory = inbox, inbox / GATEWAY_MOVED
        self._pruned_at: float | None = None

    def add(self, number: int, group: str) -> None:
        create_directory(self._directory)
        self._prune_daily()
        with temporary_file(self._inbox, group.encode()) as (path, _):
            move(path, self._directory / str(number))
        flush_path(self._directory)

    def group_of(self, number: int) -> str | None:
        """Return the producer group of a transaction that has moved, unless it has had an end request since."""
        try:
            return (self._directory / str(number)).read_bytes().decode(errors="replace")
        except FileNotFoundError:
            return None

    def forward_end(self, number: int, commits: bool) -> None:
        move(self._directory / str(number), self._inbox / late_end_name(number, commits))
        flush_path(self._directory)

    def _prune_daily(self) -> None:
        now = time.time()
        if self._pruned_at is None or abs(now - self._pruned_at) > 86_400:
            self._pruned_at = now
            for path in self._directory.iterdir():
                if now - path.stat().st_mtime > MOVED_SECONDS:
                    path.unlink()
