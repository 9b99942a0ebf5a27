"""Record how far in time the log had come at some of its offsets, without a commit.

The marks are hints in small JSON files. Losing them only hides the time through which a table is complete, until the next
one is recorded. A writer merges the files that it finds into a new one and then deletes them, so it needs no lock.
"""

import json
import os
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from commitlake.pipelines.engine.spark_internals.files import path_on_disk, read_bytes, write_bytes
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import MAX_CLOCK_SKEW_MS
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.old_files import delete_files, list_files
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import CUTS

# By topic: the log below `offset` has every message that consumers of the cluster could read at `time_ms`.
ARCHIVED = "_time_marks/archived"
# In ARCHIVED, a topic followed by this is another key: `sync` selected the topic at `time_ms`, and expects a table for it.
SYNCED = "sync"
# By a change feed's source and database: the log below `offset` has a change that the database made at `time_ms`.
CHANGED = "_time_marks/changed"
# By an inbox's term, its path and the term's start: the log below `offset` has every message sent to it before `time_ms`.
DRAINED = "_time_marks/drained"
_READ_ATTEMPTS = 3
# Marks up to this age are thinned less. A feed's time passes through three of them, and each can add to its age.
_RECENT_MS = 6 * 3_600_000
# A file that is still incomplete at this age has lost its writer.
_ABANDONED_MS = 3_600_000


class TimeMark(NamedTuple):
    """A time and a physical offset, as ARCHIVED, CHANGED and DRAINED describe.

    Attributes:
        append_seq: The log's transaction version. A later truncation below `offset` voids the mark.
        start_offset: In ARCHIVED, the log end offset before the run asked the brokers.
        stamp: In CHANGED, the stamp of the change's message.
    """

    time_ms: int
    offset: int
    append_seq: int
    start_offset: int = 0
    stamp: int = 0

    def is_valid(self, log_end: int, truncations: Iterable[tuple[int, int]], now_ms: int) -> bool:
        """`truncations` has the transaction version and physical offset of each truncation of the log."""
        is_cut = any(self.append_seq < number and offset < self.offset for number, offset in truncations)
        return not is_cut and self.offset <= log_end and self.time_ms <= now_ms + MAX_CLOCK_SKEW_MS


# By key, marks whose times and offsets both ascend.
TimeMarks = Mapping[tuple[str, ...], Sequence[TimeMark]]


def read_marks(store: OpenStore, kind: str) -> TimeMarks:
    """Read the marks of a kind. Pass them to `valid_marks`, with a snapshot that has not read the log before this."""
    return _merged(_MarkFiles(store, kind).read().values())


def valid_marks(snapshot: Snapshot, marks: TimeMarks, now_ms: int) -> TimeMarks:
    """Leave out the marks of messages that the log has lost, and those of a clock that was ahead."""
    log_end = read_unverified_log_offsets(snapshot).next_offset
    cuts = [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)]
    return {key: [each for each in own if each.is_valid(log_end, cuts, now_ms)] for key, own in marks.items()}


def latest_plausible_ms() -> int:
    """Return the latest time that another machine's clock may show now."""
    return system_time_ms() + MAX_CLOCK_SKEW_MS


def record_marks(context: JobContext, kind: str, new: Mapping[tuple[str, ...], TimeMark]) -> None:
    """Add a mark to each of some keys. A failure is only a warning, because no message depends on the marks."""
    if not new:
        return
    try:
        files = _MarkFiles(context.store, kind)
        found = files.read()
        added = {key: (mark,) for key, mark in new.items()}
        files.write(_merged([*found.values(), added], latest_plausible_ms()))
        files.delete([*found, *files.abandoned])
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        context.warn_once(
            f"{context.store.path_of(kind)} cannot be updated, so the time through which tables are complete may not "
            f"advance: {describe_failure(failure)}",
            key=kind,
        )


def thinned(marks: Iterable[TimeMark]) -> tuple[TimeMark, ...]:
    """Sort marks, and keep so few that a year has about 100.

    The gap between two is at most half their age, and an eighth of it if they are recent.

    >>> [each.offset for each in thinned(TimeMark(day * 86_400_000, day, 0) for day in range(21))]
    [0, 6, 10, 13, 15, 16, 17, 18, 19, 20]
    """
    ascending: list[TimeMark] = []
    for mark in sorted(marks, key=lambda each: (each.offset, -each.time_ms, -each.start_offset)):
        if not ascending or mark.time_ms > ascending[-1].time_ms:
            ascending.append(mark)
    kept: list[TimeMark] = []
    for mark in ascending:
        age_ms = ascending[-1].time_ms - mark.time_ms
        if len(kept) > 1 and mark.time_ms - kept[-2].time_ms <= age_ms / (8 if age_ms < _RECENT_MS else 2):
            kept.pop()
        kept.append(mark)
    return tuple(kept)


def _merged(parts: Iterable[TimeMarks], until_ms: int | None = None) -> TimeMarks:
    """Most keys have the same marks, so each distinct combination is merged once."""
    by_key: dict[tuple[str, ...], tuple[TimeMark, ...]] = {}
    for part in parts:
        for key, own in part.items():
            by_key[key] = (*by_key.get(key, ()), *own)
    merged = {
        own: thinned(each for each in own if until_ms is None or each.time_ms <= until_ms)
        for own in set(by_key.values())
    }
    return {key: merged[own] for key, own in by_key.items()}


class _MarkFiles:
    """The directory of one kind of marks. On a local disk it bypasses the JVM, because every round uses it.

    Attributes:
        abandoned: The files of killed writers that `read` has found.
    """

    def __init__(self, store: OpenStore, kind: str) -> None:
        self._spark, self._uri = store.spark, store.path_of(kind)
        self._local = path_on_disk(store.spark, self._uri)
        self.abandoned: set[str] = set()

    def read(self) -> dict[str, TimeMarks]:
        """Return the marks of each complete file, by name. A file that vanishes has been merged into a newer one."""
        found: dict[str, TimeMarks] = {}
        for _ in range(_READ_ATTEMPTS):
            names = self._names() - found.keys() - self.abandoned
            for name in names:
                with suppress(OSError):
                    if (marks := _parse(self._content(name))) is not None:
                        found[name] = marks
                    elif self._is_old(name):
                        self.abandoned.add(name)
            if names <= found.keys() | self.abandoned:
                break
        return found

    def write(self, marks: TimeMarks) -> None:
        groups: dict[Sequence[TimeMark], list[tuple[str, ...]]] = {}
        for key, own in marks.items():
            groups.setdefault(own, []).append(key)
        stored = [{"keys": keys, "marks": own} for own, keys in groups.items()]
        name, content = f"{uuid.uuid4().hex}.json", json.dumps(stored, separators=(",", ":")).encode()
        if self._local is None:
            write_bytes(self._spark, f"{self._uri}/{name}", content)
        else:
            os.makedirs(self._local, exist_ok=True)
            Path(self._local, name).write_bytes(content)

    def delete(self, names: Iterable[str]) -> None:
        if self._local is None:
            delete_files(self._spark, self._uri, names)
        else:
            for name in names:
                Path(self._local, name).unlink(missing_ok=True)

    def _names(self) -> set[str]:
        if self._local is None:
            return {file.name for file in list_files(self._spark, self._uri)}
        return {path.name for path in Path(self._local).glob("*.json")}

    def _is_old(self, name: str) -> bool:
        limit_ms = system_time_ms() - _ABANDONED_MS
        return any(
            each.name == name and each.modified_ms < limit_ms for each in list_files(self._spark, self._uri)
        )

    def _content(self, name: str) -> bytes:
        if self._local is None:
            return read_bytes(self._spark, f"{self._uri}/{name}")
        return Path(self._local, name).read_bytes()


def _parse(content: bytes) -> TimeMarks | None:
    """Return None for a file that is being written, or whose writer was killed."""
    try:
        groups = [(each["keys"], [TimeMark(*mark) for mark in each["marks"]]) for each in json.loads(content)]
        return {tuple(key): own for keys, own in groups for key in keys}
    except ValueError, KeyError, TypeError:
        return None
