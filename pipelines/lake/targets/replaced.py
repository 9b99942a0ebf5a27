"""Account for the files that commits have replaced in a keyed table, and decide how long they stay. Needs no JVM.

Each commit adds what it replaces to running totals in Delta transaction versions, and each cleanup records the totals that
it has deleted. The difference is what the table still holds, so no process has to list a directory or remember anything.
"""

import heapq
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot

HOUR_MS = 3_600_000
# A running query or job may read a file for this long after a commit replaced it.
MIN_KEPT_MS = HOUR_MS
DEFAULT_HOURS = 168
# Every checkpoint lists a table's replaced files, so many small ones are not cheap either.
MAX_HELD_FILES = 20_000
# Shared by all tables. One that holds less than its part keeps its files, however much the others need.
_RESERVE_BYTES = 250 * 10**6
# A cleanup goes this far below a limit, so that it is not due again at once.
_SLACK = 0.95

_BYTES, _FILES, _LAST_MS, _LAST_BYTES, _FIRST_VERSION = (
    f"commitlake.replaced.{name}" for name in ("bytes", "files", "last_ms", "last_bytes", "first_version")
)
_DELETED_BYTES, _DELETED_FILES, _NEXT_VERSION = (
    f"commitlake.deleted.{name}" for name in ("bytes", "files", "next_version")
)


def allowed_bytes(table_bytes: int) -> int:
    """Return the bytes of replaced files that keyed tables of this total size may hold after a cleanup.

    That leaves room, within 10 GB plus twice their size, for the time until the next cleanup and one more rewrite.
    """
    return 9 * 10**9 + table_bytes * 9 // 10


@dataclass(frozen=True)
class Replaced:
    """The totals of one table version.

    Attributes:
        total_bytes: The size of all files that its commits have ever replaced.
        total_files: Their number. A file counts again with each new deletion vector.
        last_ms: The system time of the last such commit.
        next_version: No earlier commit has replaced files that are still held.
        last_bytes: What the last such refresh replaced, including the compactions since.
    """

    total_bytes: int = 0
    total_files: int = 0
    last_ms: int = 0
    deleted_bytes: int = 0
    deleted_files: int = 0
    next_version: int = 0
    last_bytes: int = 0

    @classmethod
    def of(cls, version: DeltaSnapshot) -> Replaced:
        if not version.exists:
            return cls()
        names = (_BYTES, _FILES, _LAST_MS, _DELETED_BYTES, _DELETED_FILES, _FIRST_VERSION, _NEXT_VERSION)
        *totals, first, following = (max(0, version.transaction_version(name)) for name in names)
        last_bytes = max(0, version.transaction_version(_LAST_BYTES))
        return cls(*totals, max(first, following), last_bytes)  # type: ignore[call-arg]

    @property
    def held_bytes(self) -> int:
        return self.total_bytes - self.deleted_bytes

    @property
    def held_files(self) -> int:
        return self.total_files - self.deleted_files

    def adding(
        self, size_bytes: int, files: int, version: int, now_ms: int, is_compaction: bool = False
    ) -> dict[str, int]:
        """Return the transaction versions of a commit, at `version` or later, that replaces more files."""
        totals = {_BYTES: self.total_bytes + size_bytes, _FILES: self.total_files + files, _LAST_MS: now_ms}
        totals[_LAST_BYTES] = size_bytes + (self.last_bytes if is_compaction else 0)
        return totals if self.held_files else totals | {_FIRST_VERSION: version}


def displaced_bytes(removed: Sequence[AddAction], added: Sequence[AddAction]) -> int:
    """Return the bytes that a commit replaces. Of a file that it adds again, only the deletion vector counts."""
    staying = {file.name for file in added}
    return sum(
        (0 if file.name in staying else file.fields.get("size") or 0)
        + (file.fields.get("deletionVector") or {}).get("sizeInBytes", 0)
        for file in removed
    )


def file_actions(commit: DeltaCommit, kind: str) -> list[AddAction]:
    """Return a commit's `add`, `remove` or `cdc` actions."""
    return [AddAction(action[kind]) for action in commit.actions if kind in action]


@dataclass(frozen=True)
class Replacement:
    """A commit that replaced files.

    Attributes:
        total_bytes: With `total_files`, the table's totals after it.
        sizes: The size of each file that no later version needs, by its path in the table.
    """

    version: int
    time_ms: int
    total_bytes: int
    total_files: int
    sizes: dict[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, commit: DeltaCommit, sizes: dict[str, int]) -> Replacement | None:
        """Return None unless the commit has added to the totals."""
        time_ms, size_bytes, files = map(commit.transaction_version, (_LAST_MS, _BYTES, _FILES))
        if time_ms is None or size_bytes is None or files is None:
            return None
        return cls(commit.version, time_ms, size_bytes, files, sizes)


class History:
    """A table's replacements that may be deleted, oldest first.

    Attributes:
        oldest: The first that stays, if any.
        released: Those whose files are to be deleted.
        is_cut: Whether one of them was released because of its cost, rather than its age.
    """

    def __init__(self, totals: Replaced, replacements: Iterator[Replacement]) -> None:
        self._totals, self._replacements = totals, replacements
        self.held_bytes, self.held_files = totals.held_bytes, totals.held_files
        self.oldest = next(replacements, None)
        self.released: list[Replacement] = []
        self.is_cut = False

    def has_older(self, time_ms: float) -> bool:
        return self.oldest is not None and self.oldest.time_ms <= time_ms

    def release(self, is_cut: bool) -> None:
        assert self.oldest is not None
        self.released.append(self.oldest)
        self.held_bytes = self._totals.total_bytes - self.oldest.total_bytes
        self.held_files = self._totals.total_files - self.oldest.total_files
        self.oldest = next(self._replacements, None) if self.held_files else None
        self.is_cut |= is_cut

    @property
    def versions(self) -> dict[str, int]:
        """The transaction versions that record the deletion of the released files."""
        if not self.released:
            return {}
        last = self.released[-1]
        following = last.version + 1 if self.oldest is None else self.oldest.version
        return {_DELETED_BYTES: last.total_bytes, _DELETED_FILES: last.total_files, _NEXT_VERSION: following}


def release_expired(history: History, hours: int, now_ms: int, is_eager: bool) -> None:
    """Release what is older than `hours`. Unless `is_eager`, wait until that is worth a commit."""
    if is_eager or history.has_older(now_ms - hours * HOUR_MS / _SLACK):
        while history.has_older(now_ms - hours * HOUR_MS):
            history.release(is_cut=False)


def release_expensive(histories: Sequence[History], budget_bytes: int, now_ms: int) -> None:
    """Release the oldest files of the tables that hold most, until all fit the budget. Recent files always stay."""
    unused_ms = now_ms - MIN_KEPT_MS
    for each in histories:
        if each.held_files > MAX_HELD_FILES:
            while each.held_files > MAX_HELD_FILES * _SLACK and each.has_older(unused_ms):
                each.release(is_cut=True)
    total = sum(each.held_bytes for each in histories)
    largest = sorted((-each.held_bytes, n) for n, each in enumerate(histories) if total > budget_bytes)
    while largest and total > budget_bytes * _SLACK:
        history = histories[n := heapq.heappop(largest)[1]]
        if (before := history.held_bytes) > _RESERVE_BYTES / len(histories) and history.has_older(unused_ms):
            history.release(is_cut=True)
            total -= before - history.held_bytes
            heapq.heappush(largest, (-history.held_bytes, n))


def listed_hours(current: int, kept_ms: int, is_cut: bool) -> int:
    """Return for how long checkpoints should list replaced files: as long as they are kept, but changing rarely.

    >>> [listed_hours(current, 4 * HOUR_MS, is_cut=True) for current in (168, 8, 3)]
    [6, 8, 6]
    >>> listed_hours(168, 4 * HOUR_MS, is_cut=False), listed_hours(150, 151 * HOUR_MS, is_cut=False)
    (168, 168)
    """
    kept = max(kept_ms, MIN_KEPT_MS) / HOUR_MS
    if kept > current or current > DEFAULT_HOURS or (is_cut and current > 3 * kept):
        return min(DEFAULT_HOURS, math.ceil(1.5 * kept))
    return current
