"""Keep a keyed table in small files that are sorted by key, so that a change rewrites little.

The Delta log has no statistics of keys, because those would outlive an erasure. A tag only says that a file was written
in this way. Changed rows go to files of their own, where the next change to them is cheap, until compaction merges those.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import marked_part
from commitlake.pipelines.storage.store.sql_text import quoted_name

SORTED = {"commitlake.sorted": "true"}
# Up to this size, rewriting a table is faster than finding the rows that change.
SMALL_TABLE_BYTES = 1024**2
MIN_FILE_BYTES, MAX_FILE_BYTES = 2 * 1024**2, 128 * 1024**2
# A file is small or large if its size differs from the intended one by this factor.
_TOLERANCE = 4
# A refresh compacts a partition that has this many small files.
MAX_SMALL_FILES = 16
# `maintain` rewrites a file once this part of its rows is marked.
_IDLE_MARKED_PART = 0.1
# The assumed size of a stored row, until a table has a file that is large enough to show it.
_ROW_BYTES, _SAMPLE_BYTES = 32, 256 * 1024
# One task writes this many rows, whatever their size.
_FEW_ROWS = 1000


def file_bytes(table_bytes: float) -> int:
    """Return the intended size of a table's files. It grows with the table, as does their number.

    >>> [round(10**power / file_bytes(10**power)) for power in (7, 8, 9, 11)]
    [5, 28, 87, 873]
    """
    return min(MAX_FILE_BYTES, max(MIN_FILE_BYTES, math.isqrt(int(table_bytes) * 128 * 1024)))


def live_bytes(files: Sequence[AddAction]) -> int:
    """Estimate the size of the files without their marked rows."""
    return round(sum(file.size * (1 - marked_part(file)) for file in files))


@dataclass(frozen=True)
class Layout:
    """The layout of a table with the data files `files`."""

    definition: Definition
    files: Sequence[AddAction]

    @cached_property
    def table_bytes(self) -> int:
        return live_bytes(self.files)

    def is_small(self, file: AddAction) -> bool:
        return live_bytes([file]) * _TOLERANCE < file_bytes(self.table_bytes)

    def needs_sorting(self, file: AddAction) -> bool:
        """Return whether a file may span many keys: it is large, or an earlier release or another tool wrote it."""
        is_large = file.size > _TOLERANCE * file_bytes(self.table_bytes) and file.stats.get("numRecords") != 1
        is_ours = SORTED.items() <= (file.fields.get("tags") or {}).items()
        return is_large or not (is_ours or self.is_small(file))

    def piled_up(self) -> list[AddAction]:
        """Return the small files that a refresh should merge.

        A file waits until the smaller ones together are as large, so each row is rewritten only a few times.
        """
        chosen = []
        for files in self._small_files():
            if len(files) >= MAX_SMALL_FILES:
                sizes = [live_bytes([file]) for file in files]
                totals = list(accumulate(sizes))
                chosen += files[
                    : max((n + 1 for n in range(1, len(files)) if sizes[n] <= totals[n - 1]), default=0)
                ]
        return chosen

    def untidy(self) -> list[AddAction]:
        """Return the files that `maintain` should rewrite."""
        merged = {file for files in self._small_files() if len(files) > 1 for file in files}
        allowed = _IDLE_MARKED_PART if self.definition.deletion_vectors else 0
        return [
            file
            for file in self.files
            if file in merged or self.needs_sorting(file) or marked_part(file) > allowed
        ]

    def _small_files(self) -> list[list[AddAction]]:
        """Group the small files by partition, smallest first."""
        groups = defaultdict(list)
        for file in sorted(filter(self.is_small, self.files), key=lambda file: live_bytes([file])):
            groups[frozenset(file.partition.items())].append(file)
        return list(groups.values())

    def estimated_bytes(self, rows: int) -> int:
        """Estimate the size of some new rows in this table's files."""
        return round(rows * (self._row_bytes or _ROW_BYTES))

    @cached_property
    def _row_bytes(self) -> float | None:
        largest = max(self.files, key=lambda file: file.size, default=None)
        if largest is None or largest.size < _SAMPLE_BYTES or not largest.stats.get("numRecords"):
            return None
        return float(largest.size / largest.stats["numRecords"])

    def arranged(self, rows: DataFrame, stored_bytes: int = 0, new_rows: int = 0) -> DataFrame:
        """Divide rows into one sorted partition per data file.

        Args:
            stored_bytes: The size that some of them have in files.
            new_rows: The number of the others.
        """
        size = stored_bytes + self.estimated_bytes(new_rows)
        count = round(size / file_bytes(max(size, self.table_bytes)))
        may_be_wide = self._row_bytes is None and new_rows > _FEW_ROWS
        if count > 1:
            cores = rows.sparkSession.sparkContext.defaultParallelism if may_be_wide else 1
            rows = rows.repartitionByRange(max(count, min(cores, 4 * count)), *self._order(rows))
        elif not may_be_wide:
            rows = rows.coalesce(1)
        return rows.sortWithinPartitions(*self._order(rows)) if count > 1 or size > _SAMPLE_BYTES else rows

    def _order(self, rows: DataFrame) -> list[str]:
        by_name = {name.lower(): name for name in rows.columns}
        names = (*self.definition.partition_columns, *(self.definition.upsert_key or [OFFSET]))
        return [quoted_name(by_name[name]) for name in dict.fromkeys(names)]
