"""The progress of a group with `fair_by` in one queue: a front, and the unfinished messages below it.

The queue's ordinary offset stays at the first unfinished message. Each table is valid whatever the other's version: a
message is unfinished if it is at or above that offset, and the positions do not show it as finished.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from pyspark.sql import Row

from commitlake.pipelines.storage.encodings.offset_blocks import from_blocks, to_blocks

_ALL_BITS = 2**64 - 1


class ReadQueue(NamedTuple):
    """A queue as one client reads it. See the table's columns of these names."""

    topic: str
    queue_id: int
    client_id: str = ""
    origin: str = ""

    @classmethod
    def of(cls, row: Row) -> ReadQueue:
        return cls(row.topic, row.queue_id, row.client_id, row.origin)

    @property
    def queue(self) -> tuple[str, int]:
        return self.topic, self.queue_id


class KeyRule(NamedTuple):
    """The property that divides messages by key, and the filter that selects them."""

    property: str
    expression_type: str = "TAG"
    expression: str = "*"


class KeyPosition(NamedTuple):
    """A key's unread messages in the queue offsets [next_offset, end_offset). See the table's columns.

    The range keeps its rule if the group's changes. It is then closed, and the key may get a second one.
    """

    key_hash: int
    rule: KeyRule
    next_offset: int
    end_offset: int
    is_open: bool = True
    waiting: int = 0
    in_blocks: int = 0
    example_offset: int | None = None
    held_until_ms: int | None = None

    @property
    def is_empty(self) -> bool:
        return self.next_offset >= self.end_offset


@dataclass(frozen=True)
class KeyPositions:
    """The unfinished messages of a queue: those from the front on, those in the keys' ranges, and those in the blocks.

    >>> positions = KeyPositions(90, (KeyPosition(7, KeyRule("tenant"), 20, 80, waiting=30),), ((12, 0b101 << 10),))
    >>> positions.lowest, positions.waiting, positions.within(11, 90).listed.tolist()
    (10, 32, [12])

    Attributes:
        keys: By `next_offset`.
        blocks: In ascending order. See `to_blocks`.
    """

    front: int
    keys: Sequence[KeyPosition] = ()
    blocks: Sequence[tuple[int, int]] = ()

    @classmethod
    def of_rows(cls, rows: Sequence[Row]) -> KeyPositions:
        """Decode the rows of one `ReadQueue`."""
        keys = (
            KeyPosition(row.key_hash, KeyRule(*row[8:11]), *row[11:18]) for row in rows if row.bits is None
        )
        blocks = ((row.next_offset, row.bits) for row in rows if row.bits is not None)
        return cls(rows[0].front, in_order(keys), tuple(sorted(blocks)))

    def as_rows(self, group: str, queue: ReadQueue, generation: int) -> list[tuple[Any, ...]]:
        """Encode the positions. They need no row if the front is the lowest position."""
        first = (group, *queue, generation, self.front)
        return [(*first, each.key_hash, *each.rule, *each[2:], None) for each in self.keys] + [
            (*first, None, None, None, None, highest, None, None, _count(bits), None, None, None, bits)
            for highest, bits in self.blocks
        ]

    @property
    def ranges(self) -> list[KeyPosition]:
        """The keys whose range is not empty."""
        return [each for each in self.keys if not each.is_empty]

    @property
    def listed(self) -> np.ndarray:
        """The sorted queue offsets in the blocks."""
        return from_blocks(self.blocks)

    @property
    def lowest(self) -> int:
        """The queue's ordinary offset."""
        firsts = from_blocks(self.blocks[:1])[:1].tolist()
        return min([self.front, *firsts, *(each.next_offset for each in self.ranges)])

    @property
    def waiting(self) -> int:
        """The number of unfinished messages below the front."""
        return sum(each.waiting for each in self.keys) + sum(_count(bits) for _, bits in self.blocks)

    def within(self, start: int, end: int) -> KeyPositions:
        """Limit the positions to the queue offsets [start, end). A shortened range's count is then an upper bound."""
        if start <= self.lowest and self.front <= end:
            return self
        keys, listed = [], self.listed
        for each in self.keys:
            first, last = max(each.next_offset, start), min(each.end_offset, end)
            if first < last or each.held_until_ms is not None:
                waiting = min(each.waiting, max(last - first, 0))
                keys.append(each._replace(next_offset=first, end_offset=max(first, last), waiting=waiting))
        blocks = tuple(to_blocks(listed[(listed >= start) & (listed < end)]))
        return replace(self, front=max(min(self.front, end), start), keys=in_order(keys), blocks=blocks)


def in_order(keys: Iterable[KeyPosition]) -> tuple[KeyPosition, ...]:
    return tuple(sorted(keys, key=lambda each: (each.next_offset, each.key_hash)))


def _count(bits: int) -> int:
    return (bits & _ALL_BITS).bit_count()
