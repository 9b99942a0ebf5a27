"""Commit the deferred offsets of a job's groups together, so that their number does not multiply the commits."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from threading import RLock
from typing import Any, Protocol

import pyarrow as pa

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import CommittedOffsets
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, Snapshot
from commitlake.schemas import CONSUMER_OFFSETS


class Deferring(Protocol):
    """The members of `OffsetTracker` that another tracker uses to commit for it, while it holds its `lock`."""

    lock: RLock

    def has_deferred_in(self, uri: str) -> bool: ...

    def plan_deferred(self, snapshot: Snapshot) -> Plan[CommittedOffsets]: ...

    def note_committed(self, result: CommittedOffsets) -> None: ...


class SharedCommits:
    """The trackers of a job's consumers, and the time of their next commit. Thread-safe."""

    def __init__(self) -> None:
        self._members: list[Callable[[], Iterable[Deferring]]] = []
        self._committed_at = -math.inf

    def add(self, trackers: Callable[[], Iterable[Deferring]]) -> None:
        """Include a consumer, given a function that returns its current trackers."""
        self._members.append(trackers)

    def is_recent(self) -> bool:
        """Return whether the last commit is so recent that the next one should wait."""
        return time.monotonic() - self._committed_at < pacing.COMMIT_SECONDS

    def commit_now(self, context: JobContext) -> None:
        """Commit the deferred offsets of all trackers, from a thread that uses none of them."""
        included: list[tuple[Deferring, CommittedOffsets]] = []

        def plan(snapshot: Snapshot) -> Plan:
            writes, included[:] = with_others(snapshot, (), trackers)
            return Plan(writes)

        with self.others(None, context.store.uri) as trackers:
            if trackers:
                context.commit(plan)
            for tracker, result in included:
                tracker.note_committed(result)
            for tracker in (each for each in trackers if each.has_deferred_in(context.store.uri)):
                with suppress(StoreError):  # its own next commit reports that
                    tracker.note_committed(context.commit(tracker.plan_deferred).result)

    @contextmanager
    def others(self, own: Deferring | None, uri: str) -> Iterator[list[Deferring]]:
        """Begin a commit, and lock the other trackers that have deferred offsets.

        A tracker leaves out those that are in use, because two trackers could otherwise wait for each other.
        """
        self._committed_at = time.monotonic()
        with ExitStack() as locks:
            found = []
            for tracker in (each for trackers in self._members for each in trackers()):
                if (
                    tracker is not own
                    and tracker.has_deferred_in(uri)
                    and tracker.lock.acquire(blocking=own is None)
                ):
                    locks.callback(tracker.lock.release)
                    found.append(tracker)
            yield found


def with_others(
    snapshot: Snapshot, own: Sequence[Write], others: Sequence[Deferring]
) -> tuple[tuple[Write, ...], list[tuple[Deferring, CommittedOffsets]]]:
    """Add other trackers' deferred offsets to a planned write. Returns the writes, and each included tracker's result.

    A tracker is left out if its plan fails, also writes another table, or concerns rows that are already written. Its own
    commit then follows.
    """
    writes, included = list(own), []
    if snapshot.groups_share_file(CONSUMER_OFFSETS) or not _has_only_offsets(own):
        return tuple(own), []
    taken = {partition for write in writes for partition in _partitions(write)}
    for tracker in others:
        with suppress(Exception):
            plan = tracker.plan_deferred(snapshot)
            partitions = {partition for write in plan.writes for partition in _partitions(write)}
            if _has_only_offsets(plan.writes) and not partitions & taken:
                taken |= partitions
                writes += plan.writes
                included.append((tracker, plan.result))
    return (_joined(snapshot, writes),) if len(writes) > 1 else tuple(writes), included


def _has_only_offsets(writes: Sequence[Write]) -> bool:
    return len(writes) <= 1 and all(write.table is CONSUMER_OFFSETS for write in writes)


def _partitions(write: Write) -> set[tuple[str, str]]:
    """Return the groups and topics whose offsets a write replaces. It has all rows of each."""
    return {(row["group"], row["topic"]) for row in _rows(write)}


def _rows(write: Write) -> list[dict[str, Any]]:
    assert isinstance(write.rows, pa.Table), "the driver holds the offsets"
    return list(write.rows.to_pylist())


def _joined(snapshot: Snapshot, writes: Sequence[Write]) -> Write:
    """Combine writes of different partitions into one, which checks and raises the transaction version of each group."""
    assert all(write.key not in ("", ALL_GROUPS) for write in writes)
    partitions = {partition for write in writes for partition in _partitions(write)}
    groups, topics = ({each[index] for each in partitions} for index in (0, 1))
    # A filter matches every combination of the groups and the topics.
    within = one_of("group", groups) & one_of("topic", topics)
    rows = [row for write in writes for row in _rows(write)]
    rows += [
        row.asDict()
        for row in snapshot.rows(CONSUMER_OFFSETS, within)
        if (row.group, row.topic) not in partitions
    ]
    first, *others = sorted(groups)
    write = snapshot.replace(CONSUMER_OFFSETS, rows, within, key=first)
    return replace(
        write, other_keys={key: snapshot.transaction_version(CONSUMER_OFFSETS, key) for key in others}
    )
