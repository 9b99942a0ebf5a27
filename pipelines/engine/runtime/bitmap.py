"""A set of row numbers that is small enough to pass from the executors through the driver into another query."""

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import ArrayLike
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search

# A sieve with this many bits per row passes about 6% of the other rows. Its size is limited, because every task gets it.
_SIEVE_BITS_PER_ROW, _MAX_SIEVE_BITS = 16, 2**26


def _no_longs() -> np.ndarray:
    return np.zeros(0, np.int64)


@dataclass(frozen=True, eq=False)
class Bitmap:
    """A set of non-negative longs. It takes 16 bytes for each block of 64 numbers that has a member.

    Attributes:
        blocks: The ascending numbers of those blocks.
        words: Per block, a long with one bit per member.

    >>> (Bitmap.of([63, 700]) | Bitmap.of([0])).has([0, 1, 63, 64, 700, 9_000]).tolist()
    [True, False, True, False, True, False]
    >>> len(Bitmap.of([0, 63, 63, 700]))
    3
    """

    blocks: np.ndarray = field(default_factory=_no_longs)
    words: np.ndarray = field(default_factory=_no_longs)

    @classmethod
    def of(cls, numbers: ArrayLike) -> Bitmap:
        longs = np.asarray(numbers, np.int64)
        return cls._merged(longs >> 6, 1 << (longs & 63))

    @classmethod
    def collected(cls, rows: DataFrame, number: Column) -> Bitmap:
        """Collect the values of a long column. The executors pack them into words."""
        bit = F.call_function("shiftleft", F.lit(1).cast("long"), _bit_number(number))
        words = (
            rows.groupBy(F.shiftright(number, 6).alias("block")).agg(F.bit_or(bit).alias("word")).toArrow()
        )
        return cls._merged(words["block"].to_numpy(), words["word"].to_numpy())

    @classmethod
    def _merged(cls, blocks: np.ndarray, words: np.ndarray) -> Bitmap:
        distinct, places = np.unique(blocks, return_inverse=True)
        merged = np.zeros(len(distinct), np.int64)
        np.bitwise_or.at(merged, places, words)
        return cls(distinct, merged)

    def __bool__(self) -> bool:
        return len(self.blocks) > 0

    def __len__(self) -> int:
        return int(np.bitwise_count(self.words.view(np.uint64)).sum())

    def __or__(self, other: Bitmap) -> Bitmap:
        return self._merged(np.r_[self.blocks, other.blocks], np.r_[self.words, other.words])

    def has(self, numbers: ArrayLike) -> np.ndarray:
        """Return a mask of the numbers that are members."""
        longs = np.asarray(numbers, np.int64)
        places = np.searchsorted(self.blocks, longs >> 6)
        is_listed = np.r_[self.blocks, -1][places] == longs >> 6
        return np.asarray(is_listed & (np.r_[self.words, 0][places] >> (longs & 63) & 1 == 1))

    def contains(self, number: Column) -> Column:
        """Test whether a long is a member. `number` is evaluated twice, so a counter must be a column of its own."""
        if not self:
            return F.lit(False)
        word = number_at(self.words, search(self.blocks, F.shiftright(number, 6)))
        return F.getbit(word, _bit_number(number)).eqNullSafe(1)


@dataclass(frozen=True)
class Sieve:
    """A Bloom filter with one hash function, which keeps most rows of a large table out of a join with fewer rows."""

    size_bits: int
    set_bits: Bitmap

    @classmethod
    def of(cls, rows: DataFrame, hashed: Column, count: int) -> Sieve:
        """Collect the hashes of `count` rows."""
        size_bits = min(max(count, 1) * _SIEVE_BITS_PER_ROW, _MAX_SIEVE_BITS)
        return cls(size_bits, Bitmap.collected(rows, F.pmod(hashed, F.lit(size_bits))))

    def may_have(self, hashed: Column) -> Column:
        return self.set_bits.contains(F.pmod(hashed, F.lit(self.size_bits)))


def _bit_number(number: Column) -> Column:
    return number.bitwiseAND(63).cast("int")
