"""The pulled messages of one queue of a group with `fair_by`, which are called by key instead of in the queue's order."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from commitlake.pipelines.messaging.consume.fetching.batches import joined_rows
from commitlake.pipelines.messaging.consume.keys.backlog import KeyedBacklog
from commitlake.pipelines.messaging.consume.keys.turns import KEY, NO_KEYS, ByKey
from commitlake.pipelines.messaging.consume.push.buffer import Progress, QueueBuffer
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue

# Beyond this many batches, the small ones are merged.
_MAX_BATCHES, _SMALL_ROWS = 32, 1_000


class KeyedBuffer(QueueBuffer):
    """Holds the rows of a backlog's fetched messages. A failed one stays pending until it is sent back.

    Attributes:
        traced: With a trace, the entries of the messages in `progress`.
        unsent: The number of settlements that have begun and not ended.
    """

    def __init__(self, backlog: KeyedBacklog, now_ms: Callable[[], int]) -> None:
        super().__init__(backlog.settled.lowest)
        self.backlog = backlog
        self.traced: list[np.ndarray] = []
        self.unsent = 0
        self._now_ms = now_ms

    @property
    def next_offset(self) -> int:
        return self.backlog.lowest

    @property
    def settled_entries(self) -> int:
        return self.backlog.settled.front - self.backlog.settled.waiting

    @property
    def has_progress(self) -> bool:
        return bool(self.progress.delivered or self.unsent) or self.backlog.has_changed

    @property
    def is_drained(self) -> bool:
        return not (self.is_in_use or self.has_progress)

    def continues(self, stored: QueueBuffer) -> bool:
        return isinstance(stored, KeyedBuffer) and stored.backlog.settled == self.backlog.settled

    @property
    def suspect_count(self) -> int:
        """How many of the first `waiting` messages are suspects."""
        return sum(each.num_rows for each in self._suspects)

    def add_fetched(self, rows: pa.RecordBatch | None, asked: np.ndarray) -> None:
        """Add the result of a fetch. The other messages that it has asked for need no call."""
        found = NO_KEYS if rows is None else rows["queue_offset"].to_numpy()
        self.backlog.finish(np.setdiff1d(asked, found, assume_unique=True))
        if rows is not None:
            self.backlog.mark(found, is_fetched=True)
            self._insert(self._waiting, rows)

    def take_rows(self, holder: object, offsets: np.ndarray) -> list[pa.RecordBatch]:
        """Give a holder the waiting messages at some sorted offsets."""
        size_bytes = self._waiting_bytes
        parts = self._remove(lambda rows: np.isin(rows["queue_offset"].to_numpy(), offsets))
        self._taken[holder] = offsets, size_bytes - self._waiting_bytes
        return parts

    def drop_keys(self, keys: Collection[int]) -> None:
        """Drop the waiting messages of some keys, so that they are fetched again."""
        array = np.fromiter(keys, np.int64)
        self._drop(lambda rows: np.isin(rows[KEY].to_numpy(), array))

    def drop_overtaking(self) -> None:
        """Drop the waiting messages whose key has an earlier one that must be fetched again."""
        if len(older := self.backlog.unfetched(end := self.backlog.front, ())):
            gaps = ByKey.reducing(np.maximum, older["key"], end - older["offset"])
            self._drop(lambda rows: gaps.of(rows[KEY].to_numpy()) > end - rows["queue_offset"].to_numpy())

    def finish(
        self,
        holder: object,
        offsets: np.ndarray,
        failed: Sequence[dict[str, Any]],
        times: np.ndarray | None = None,
    ) -> None:
        self._record(holder, offsets, failed, times)
        if times is not None:
            self.traced.append(self.backlog.entries_at(offsets))
        self.backlog.finish(np.setdiff1d(offsets, _offsets_in(failed), assume_unique=True))
        if held := [row for row in failed if row["is_suspended"]]:
            self.backlog.hold(_offsets_in(held), [self._now_ms() + row["suspend_ms"] for row in held])

    def give_back(self, holder: object, rows: pa.RecordBatch, epoch: int, are_suspects: bool = False) -> None:
        self._release(holder, rows["queue_offset"].to_numpy())
        if epoch != self.epoch:
            self._note_dropped(rows)
            return
        self._insert(self._suspects if are_suspects else self._waiting, rows)
        if len(self._waiting) > _MAX_BATCHES and (
            small := self._remove(
                lambda each: np.full(each.num_rows, each.num_rows < _SMALL_ROWS), suspects=False
            )
        ):
            self._insert(self._waiting, joined_rows(small).sort_by("queue_offset"))

    def rewind(self, offset: int | None = None) -> None:
        self._drop(lambda rows: np.ones(rows.num_rows, bool))
        self.epoch += 1

    def note_sent(self, progress: Progress) -> None:
        """End a settlement whose failures have been sent back."""
        self.backlog.finish(_offsets_in([row for row in progress.failed if not row["is_suspended"]]))

    def _drop(self, select: Callable[[pa.RecordBatch], np.ndarray]) -> None:
        for rows in self._remove(select):
            self._note_dropped(rows)

    def _note_dropped(self, rows: pa.RecordBatch) -> None:
        self.backlog.mark(rows["queue_offset"].to_numpy(), is_fetched=False)
        self._dropped_messages += rows.num_rows
        self._dropped_bytes += int(rows["size_bytes"].to_numpy().sum())

    def _remove(
        self, select: Callable[[pa.RecordBatch], np.ndarray], suspects: bool = True
    ) -> list[pa.RecordBatch]:
        """Take out some waiting messages. The rows after a batch's last selected one are not copied."""
        removed = []
        for batches in (self._waiting, self._suspects)[: 1 + suspects]:
            before, batches[:] = batches[:], []
            for rows in before:
                is_selected = select(rows)
                end = int(np.flatnonzero(is_selected).max(initial=-1)) + 1
                head = rows.slice(0, end)
                batches += [
                    each for each in (head.filter(~is_selected[:end]), rows.slice(end)) if each.num_rows
                ]
                if end:
                    removed.append(head if is_selected[:end].all() else head.filter(is_selected[:end]))
                    self._count(removed[-1], -1)
        return removed


def keyed(queue: BufferedQueue) -> KeyedBuffer:
    assert isinstance(queue.buffer, KeyedBuffer)
    return queue.buffer


def _offsets_in(failed: Sequence[dict[str, Any]]) -> np.ndarray:
    return np.array([row["queue_offset"] for row in failed], np.int64)
