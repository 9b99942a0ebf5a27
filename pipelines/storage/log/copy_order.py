"""The order in which messages are appended again, and its division into splits, each of which one task writes.

Messages are sorted by their *key*, which is (`order`, `source_offset`). The rows that one message yields share their key, so
they are always in the same split and the same append.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.offset_columns import last_not_above

SORT_COLUMNS = ("order", "source_offset", "rank")
# The size of the records in a split, which becomes one file.
TARGET_FILE_BYTES = 128 * 1024**2


class Key(NamedTuple):
    """A position in the order of the messages."""

    order: int
    source_offset: int

    def is_reached(self) -> Column:
        """Match the rows from this position on."""
        order, offset = F.col("order"), F.col("source_offset")
        return (order > self.order) | ((order == self.order) & (offset >= self.source_offset))


def split_number(cuts: Sequence[Key]) -> Column:
    """Return the number of a row's split. `cuts` has the first key of each split after the first, ascending."""
    orders, offsets = (np.unique(np.array([cut[at] for cut in cuts], np.int64)) for at in (0, 1))
    # A key fits in one long once its parts are replaced by their ranks among the cuts' parts. An order gets an odd rank
    # if a cut has it, and an even one if it lies between two.
    width, order = len(offsets) + 1, F.col("order").cast("long")
    order_rank = last_not_above(orders, order - 1) + last_not_above(orders, order) + 2
    ranked = order_rank.cast("long") * width + last_not_above(offsets, F.col("source_offset")) + 1
    ranked_cuts = [
        (2 * np.searchsorted(orders, cut.order) + 1) * width + np.searchsorted(offsets, cut.source_offset) + 1
        for cut in cuts
    ]
    return last_not_above(np.array(ranked_cuts, np.int64), ranked) + 1


def in_splits(rows: DataFrame, cuts: Sequence[Key]) -> DataFrame:
    """Shuffle rows into a partition per split. Its number is in `block_start`, where the put's passes look for it."""
    numbered = rows.withColumn("block_start", split_number(cuts).cast("long"))
    return numbered.repartitionById(len(cuts) + 1, F.col("block_start").cast("int"))


def splits_by_size(orders: np.ndarray, offsets: np.ndarray, sizes: np.ndarray, cores: int) -> np.ndarray:
    """Return the split of each of some sorted rows, such that each split fills about one file.

    >>> half = TARGET_FILE_BYTES // 2
    >>> splits_by_size(np.zeros(5), np.array([1, 2, 2, 3, 4]), np.full(5, half), 100).tolist()
    [0, 0, 0, 1, 2]
    """
    ends = np.cumsum(sizes, dtype=np.int64)
    files = in_whole_waves(-(-int(ends[-1]) // TARGET_FILE_BYTES), cores)
    begins_key = np.r_[True, (np.diff(orders) != 0) | (np.diff(offsets) != 0)]
    file = np.maximum.accumulate(np.where(begins_key, (ends - sizes) // -(-ends[-1] // files), 0))
    return np.r_[0, np.cumsum(np.diff(file) != 0)]


def in_whole_waves(tasks: int, cores: int) -> int:
    """Round a number of tasks up to a multiple of `cores`, if there is work for every core.

    >>> in_whole_waves(5, 2), in_whole_waves(5, 100), in_whole_waves(1, 2)
    (6, 5, 1)
    """
    return tasks if tasks < cores else -(-tasks // cores) * cores
