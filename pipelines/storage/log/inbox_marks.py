"""Find the time before which the log has every message that was sent to the store's inboxes.

A drain records that time as a mark, which also tells other jobs where the inbox is. A job that can see the inbox
looks into it too, so an empty inbox holds up no table while its service is stopped.
"""

import json
import os
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from commitlake.pipelines.storage.log.time_marks import (
    DRAINED,
    TimeMark,
    TimeMarks,
    read_marks,
    thinned,
    valid_marks,
)
from commitlake.pipelines.storage.store.leases import MAX_CLOCK_SKEW_MS
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot

# A larger backlog is not examined, so the time stands still until it has shrunk.
MAX_EXAMINED_FILES = 20_000

# The part of an inbox's layout that shows what waits there. `messaging/inbox` defines it.
_OWNER_FILE, _BATCH, _KEPT = ".drain.owner", "_batch", "_kept"
_EXTENSIONS = (".jsonl", ".ndjson", ".json")


@dataclass(frozen=True)
class InboxProgress:
    """An inbox's path on the machine that drains it, and its valid marks."""

    path: str
    marks: Sequence[TimeMark]

    def time_at(self, offset: int) -> int | None:
        """Return a time before which all of its messages are in the log below an offset, or None if none is known."""
        return next((each.time_ms for each in reversed(self.marks) if each.offset <= offset), 0) or None

    @property
    def advice(self) -> str:
        return (
            f"Messages may be waiting in the inbox {self.path}. Check that `run_cycle --inbox` is draining it. If you no "
            f"longer use it, delete the store's directory {DRAINED}."
        )


@dataclass(frozen=True)
class InboxSurvey:
    """A store's inboxes, as they were before the log was read.

    Attributes:
        paths: By each inbox's term, the paths under which it was drained.
        seen_ms: By term, the result of `waiting_since`, if there is one.
    """

    paths: dict[str, list[str]]
    marks: TimeMarks
    seen_ms: dict[str, int]

    @classmethod
    def take(cls, store: OpenStore, now_ms: int) -> InboxSurvey:
        """Read the marks, and look into the inboxes that this machine can see."""
        stored = read_marks(store, DRAINED)
        paths, marks = defaultdict[str, list[str]](list), defaultdict[tuple[str, ...], list[TimeMark]](list)
        for key in sorted(current_keys(stored)):
            paths[key[0]].append(key[1])
            marks[key[:1]] += stored[key]
        seen = (
            (term, waiting_since(Path(path), term, now_ms)) for term, own in paths.items() for path in own
        )
        seen_ms = {term: time_ms for term, time_ms in seen if time_ms is not None}
        if seen_ms:
            forget_versions()  # a drain may have appended the files that were no longer there
        return cls(dict(paths), dict(marks), seen_ms)

    def progress(self, snapshot: Snapshot, now_ms: int) -> list[InboxProgress]:
        """Combine it with a snapshot that has not read the log before the survey."""
        if not self.paths:
            return []
        log, valid = read_unverified_log_offsets(snapshot), valid_marks(snapshot, self.marks, now_ms)
        seen = {term: [TimeMark(ms, log.next_offset, log.append_seq)] for term, ms in self.seen_ms.items()}
        return [
            InboxProgress(own[0], thinned([*valid[term,], *seen.get(term, ())]))
            for term, own in self.paths.items()
        ]


def current_keys(marks: TimeMarks) -> Collection[tuple[str, ...]]:
    """Leave out the terms that ended before another began at the same path, as when an inbox was created again."""
    last_ms: dict[str, int] = {}
    began_ms: dict[str, int] = {}
    for (term, path, began), own in marks.items():
        last_ms[term] = max(last_ms.get(term, 0), int(began), *(each.time_ms for each in own))
        began_ms[path] = max(began_ms.get(path, 0), int(began))
    ended = {term for term, path, _ in marks if last_ms[term] < began_ms[path]}
    return [key for key in marks if key[0] not in ended]


def waiting_since(inbox: Path, term: str, now_ms: int) -> int | None:
    """Return when the oldest message that waits in an inbox was sent, or `now_ms` if that is earlier or none waits.

    Returns None if the time is unknown, or the path is not the inbox in that term. Read the log afterwards.
    """
    with suppress(OSError, ValueError, KeyError, TypeError):
        if json.loads((inbox / _OWNER_FILE).read_bytes())["term"] != term:
            return None
        # After a failover, the log may lack the batches that earlier terms have kept.
        if any(name[0].isdigit() and not name.endswith(f"-{term}") for name in _names(inbox / _KEPT)):
            return None
        if len(names := _names(inbox)) > MAX_EXAMINED_FILES:
            return None
        # A file moves from the inbox to its batch, and from there to the log.
        times = [*_file_times_ms(inbox, names), *_file_times_ms(inbox / _BATCH, _names(inbox / _BATCH))]
        if (oldest_ms := min(times, default=now_ms)) <= now_ms + MAX_CLOCK_SKEW_MS:
            return min(oldest_ms, now_ms)
    return None


def _file_times_ms(directory: Path, names: Sequence[str]) -> Iterator[int]:
    for name in names:
        if name.lower().endswith(_EXTENSIONS) and not name.startswith(("_", ".")):
            with suppress(FileNotFoundError):
                if not stat.S_ISDIR((status := os.lstat(f"{directory}/{name}")).st_mode):
                    yield min(status.st_mtime_ns, status.st_ctime_ns) // 1_000_000


def _names(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except FileNotFoundError:
        return []
