"""The directory `_kept`, which holds the batches that are in the log but not yet on enough replicas.

A batch's name has all that an ordinary drain needs, so a long outage of the slaves adds only one listing to each drain.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from commitlake.pipelines.flushing import flush_path
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch
from commitlake.pipelines.messaging.inbox.directory import KEPT, create_directory, move
from commitlake.pipelines.times import system_time_ms

_NAME = re.compile(r"(\d{12})-(\d+)-(\d+)-(\d+)-([0-9a-f]+)")


class KeptName(NamedTuple):
    """The name of a kept batch.

    Attributes:
        number: Its place in the order of the appends.
        kept_ms: When it was first kept, by the system clock.
        end_offset: An offset by which its messages end, in the log of the term's owner.
    """

    number: int
    kept_ms: int
    files: int
    end_offset: int
    term: str

    def __str__(self) -> str:
        return f"{self.number:012}-{self.kept_ms}-{self.files}-{self.end_offset}-{self.term}"


def list_kept(inbox: Path) -> list[KeptName]:
    """List an inbox's kept batches, oldest first."""
    try:
        names = sorted(os.listdir(inbox / KEPT))
    except FileNotFoundError:
        return []
    found = filter(None, map(_NAME.fullmatch, names))
    return [KeptName(int(each[1]), int(each[2]), int(each[3]), int(each[4]), each[5]) for each in found]


class KeptBatches:
    """The kept batches of an inbox. The caller must hold the inbox's lock, and own it in `term`."""

    def __init__(self, inbox: Path, term: str) -> None:
        self.inbox, self.term = inbox, term
        self._names = {name.number: name for name in list_kept(inbox)}

    @property
    def names(self) -> list[KeptName]:
        return list(self._names.values())

    @property
    def of_this_term(self) -> list[KeptName]:
        """The batches that the owner's log is known to have."""
        return [name for name in self._names.values() if name.term == self.term]

    @property
    def of_earlier_terms(self) -> list[KeptName]:
        """The batches that the owner's log may lack."""
        return [name for name in self._names.values() if name.term != self.term]

    def batch(self, name: KeptName) -> ClaimedBatch:
        return ClaimedBatch(self.inbox, self.inbox / KEPT / str(name))

    def keep(self, batch: ClaimedBatch, files: int, end_offset: int) -> None:
        """Keep a batch that the owner's log has. One of an earlier term stays in its place, and a new one comes last."""
        if (earlier := self._name_of(batch)) is not None:
            name = earlier._replace(files=files, end_offset=end_offset, term=self.term)
        else:
            number = next(reversed(self._names), 0) + 1
            name = KeptName(number, system_time_ms(), files, end_offset, self.term)
            create_directory(self.inbox / KEPT)
        move(batch.directory, self.batch(name).directory)
        flush_path(self.inbox / KEPT)
        flush_path(self.inbox)
        self._names[name.number] = name

    def forget(self, batch: ClaimedBatch) -> None:
        """Note that a batch was deleted. The directory goes with the last one, so that an idle inbox is empty."""
        if (name := self._name_of(batch)) is not None:
            del self._names[name.number]
        self.remove_if_empty()

    def remove_if_empty(self) -> None:
        if not self._names:
            with suppress(OSError):  # it is missing, or somebody has left a file there
                (self.inbox / KEPT).rmdir()

    def _name_of(self, batch: ClaimedBatch) -> KeptName | None:
        found = _NAME.fullmatch(batch.directory.name)
        return None if found is None else self._names[int(found[1])]
