"""Decide which waiting messages of a group with `fair_by` a process takes next. See `portions.py` for other groups."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.consume.keys.turns import (
    KEY,
    NO_KEYS,
    Candidates,
    KeyPace,
    TurnSource,
    choose_turns,
)
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.push.keyed_buffer import keyed
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, Chunk

# A chunk has only the calls that their key's rate allows within this time.
_RATE_SECONDS = 0.9


@dataclass(frozen=True)
class KeyedPortion:
    """The next chunk of one process.

    Attributes:
        messages: For each queue, the offsets to take and their turns.
        are_suspects, is_alone: See `Portion`.
    """

    messages: Mapping[BufferedQueue, tuple[np.ndarray, np.ndarray]]
    turns: TurnSource
    are_suspects: bool = False
    is_alone: bool = False


class WaitingMessages:
    """The waiting messages of some queues, with one element per message in each array.

    Args:
        levels: Of each queue. See `urgency_levels`.
    """

    def __init__(self, queues: Sequence[BufferedQueue], levels: Sequence[int], options: CallOptions) -> None:
        self._queues = queues
        self._levels = levels
        self._options = options
        self._keys, self._offsets, self._physical_offsets = map(
            self._column, (KEY, "queue_offset", "physical_offset")
        )
        self._indexes = np.repeat(np.arange(len(queues)), [each.buffer.waiting_messages for each in queues])
        self._is_eligible = np.ones(len(self._keys), bool)

    def leave_to(self, chunks: Collection[Chunk], part: int, parts: int) -> None:
        """Leave out the messages that must wait for a chunk, or that belong to another of some processes' parts."""
        options = self._options
        # One process at a time keeps a key's order or rate.
        if options.is_serial or options.max_rate_per_key is not None:
            if len(taken := column_of([each for each in chunks if each.is_open or options.is_serial], KEY)):
                self._is_eligible = ~pc.is_in(self._keys, pa.array(taken)).to_numpy(zero_copy_only=False)
            elif (is_own := self._keys % parts == part % parts).any():
                self._is_eligible = is_own
        if options.newest_only:
            self._is_eligible &= ~np.isin(self._column("key_hash"), column_of(chunks, "key_hash"))

    def choose(self, pace: KeyPace, count: int, first_queue: int) -> KeyedPortion | None:
        """Choose up to `count` messages. Suspects come first, and without others."""
        is_left = self._is_eligible
        if any(each.suspects.ranges or each.buffer.has_suspects for each in self._queues):
            own = [(each, self._offsets[self._indexes == index]) for index, each in enumerate(self._queues)]
            is_isolated = np.concatenate([each.suspects.cover(offsets) for each, offsets in own])
            is_suspect = np.concatenate(
                [np.arange(len(offsets)) < keyed(each).suspect_count for each, offsets in own]
            )
            if portion := self._choose(is_left & is_isolated, pace, 1, first_queue):
                return replace(portion, are_suspects=True, is_alone=True)
            if portion := self._choose(is_left & is_suspect & ~is_isolated, pace, count, first_queue):
                return replace(portion, are_suspects=True)
            is_left = is_left & ~is_isolated & ~is_suspect
        return self._choose(is_left, pace, count, first_queue)

    def _choose(
        self, is_left: np.ndarray, pace: KeyPace, count: int, first_queue: int
    ) -> KeyedPortion | None:
        rows = np.flatnonzero(is_left)
        waiting = Candidates(
            self._keys[rows], self._indexes[rows], self._physical_offsets[rows], self._levels
        )
        order, more = choose_turns(waiting, pace, self._options.batch_size, count, _RATE_SECONDS, first_queue)
        offsets, indexes = self._offsets[rows[order]], self._indexes[rows[order]]
        turns = {index: np.flatnonzero(indexes == index) for index in np.unique(indexes).tolist()}
        messages = {self._queues[index]: (offsets[own], own) for index, own in turns.items()}
        return (
            KeyedPortion(messages, TurnSource([self._levels[each] for each in turns], pace, more))
            if turns
            else None
        )

    def _column(self, name: str) -> np.ndarray:
        batches = (rows for each in self._queues for rows in each.buffer.waiting)
        return np.concatenate([rows[name].fill_null(0).to_numpy() for rows in batches])


def column_of(chunks: Collection[Chunk], name: str) -> np.ndarray:
    """Return a column of some chunks' `identities`."""
    parts = chain.from_iterable(chain.from_iterable(each.identities for each in chunks))
    return np.concatenate([NO_KEYS, *(rows[name].drop_null().to_numpy() for rows in parts)])
