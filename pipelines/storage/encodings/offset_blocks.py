"""Encode a set of queue offsets as blocks of 64: each with its highest offset, and a bit per offset."""

from collections.abc import Iterable

import numpy as np


def to_blocks(offsets: np.ndarray) -> list[tuple[int, int]]:
    """Encode sorted offsets.

    >>> to_blocks(np.array([1, 2, 191]))
    [(2, 6), (191, -9223372036854775808)]
    """
    _, firsts, counts = np.unique(offsets >> 6, return_index=True, return_counts=True)
    bits = np.bitwise_or.reduceat(1 << (offsets & 63), firsts)
    return list(zip(offsets[firsts + counts - 1].tolist(), bits.tolist(), strict=True))


def from_blocks(blocks: Iterable[tuple[int, int]]) -> np.ndarray:
    """Reverse `to_blocks`.

    >>> from_blocks([(191, -(2**63)), (2, 6)]).tolist()
    [1, 2, 191]
    """
    highest, bits = np.array(sorted(blocks), np.int64).reshape(-1, 2).T
    rows, places = np.nonzero(bits[:, None] >> np.arange(64) & 1)
    return (highest[rows] & ~63) + places
