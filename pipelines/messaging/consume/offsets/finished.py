"""Remember the calls that have ended above a queue's committed offset, so that no later batch or run repeats them."""

from collections.abc import Mapping, Sequence

import numpy as np
from pyspark.sql import Row

from commitlake.pipelines.messaging.consume.offsets.committed import keyed_write, read_offsets
from commitlake.pipelines.messaging.consume.offsets.position import ConsumerPosition
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.storage.encodings.offset_blocks import from_blocks, to_blocks
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FINISHED_AHEAD

# Sorted offsets, by queue and generation.
type _Finished = dict[tuple[Queue, int], np.ndarray]
_NONE = np.empty(0, np.int64)


class FinishedAhead:
    """One client's finished offsets. They stay within a batch or a buffer of the committed offset, which bounds them.

    They are stored only at a hold or when the queues are released, so a kill still repeats the calls since the last commit.

    Args:
        is_shared: False if the store's offsets do not decide what the client reads. The table is then not used.
    """

    def __init__(self, group: str, client_id: str, is_shared: bool) -> None:
        self._group = group
        self._client_id = client_id
        self._is_shared = is_shared
        self._offsets: _Finished = {}
        self._has_rows = False

    @property
    def by_queue(self) -> dict[Queue, np.ndarray]:
        """The sorted offsets to leave out, for the queues that have any."""
        return {queue: offsets for (queue, _), offsets in self._offsets.items()}

    def load(self, position: ConsumerPosition) -> None:
        """Add the stored offsets, and forget those that are passed or belong to another generation."""
        rows = position.snapshot.rows(FINISHED_AHEAD, group=self._group) if self._is_shared else ()
        stored = self._decoded(rows)
        self._has_rows = bool(stored)
        generations = {queue: each.generation for queue, each in position.committed.items()}
        starts = {(queue, generations.get(queue, 0)): start for queue, start in position.starts.items()}
        self._offsets = _united(stored, self._offsets, starts)

    def note(self, queue: Queue, generation: int, offsets: np.ndarray, next_offset: int) -> None:
        """Add offsets whose calls have ended and whose failures are sent back, and forget those below `next_offset`."""
        key = queue, generation
        known = {key: self._offsets.pop(key, _NONE)}
        self._offsets |= _united(known, {key: offsets}, {key: next_offset})

    def may_write(self, adds: bool) -> bool:
        """Return False if `plan` would write nothing."""
        return self._has_rows or (adds and self._is_shared and bool(self._offsets))

    def plan(self, snapshot: Snapshot, adds: bool) -> Plan:
        """Plan to delete the stored offsets that are passed or void, and with `adds` to store the new ones."""
        group, client_id = self._group, self._client_id
        rows = snapshot.rows(FINISHED_AHEAD, group=group)
        committed = read_offsets(snapshot, group, client_id)
        starts = {(queue, each.generation): each.next_offset for queue, each in committed.items()}
        kept = _united(self._decoded(rows), self._offsets if adds else {}, starts)
        after = [tuple(row) for row in rows if row.client_id != client_id] + [
            (group, *queue, client_id, generation, *block)
            for (queue, generation), offsets in kept.items()
            for block in to_blocks(offsets)
        ]
        if set(after) == set(map(tuple, rows)):
            return Plan()
        return Plan((keyed_write(snapshot, FINISHED_AHEAD, after, group, None, is_first=not rows),))

    def _decoded(self, rows: Sequence[Row]) -> _Finished:
        blocks: dict[tuple[Queue, int], list[tuple[int, int]]] = {}
        for _, topic, queue_id, client_id, generation, queue_offset, bits in rows:
            if client_id == self._client_id:
                blocks.setdefault(((topic, queue_id), generation), []).append((queue_offset, bits))
        return {key: from_blocks(each) for key, each in blocks.items()}


def _united(one: _Finished, other: _Finished, starts: Mapping[tuple[Queue, int], int]) -> _Finished:
    """Return the offsets of both that are at or above their start. Those without a start are dropped."""
    united = {}
    for key in (one.keys() | other.keys()) & starts.keys():
        offsets = np.concatenate([one.get(key, _NONE), other.get(key, _NONE)])
        if len(offsets := offsets[offsets >= starts[key]]):
            united[key] = np.unique(offsets)
    return united
