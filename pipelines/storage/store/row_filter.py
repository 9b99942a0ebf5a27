"""Conditions on column ranges, which can be tested against a data file's metadata as well as against rows."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, reduce
from itertools import accumulate
from numbers import Number
from operator import and_
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction

# The first and last value, inclusive. None is unbounded.
ValueRange = tuple[Any, Any]
# Spark pushes a longer IN list down to Parquet only as a range.
MAX_IN_VALUES = 10

# A value is (1, value), so that it compares with the two infinities.
_Bound = tuple[Any, ...]
_LOWEST, _HIGHEST = (0,), (2,)


@dataclass(frozen=True)
class RowFilter:
    """Matches the rows in which each listed column lies in one of its ranges. A null lies in none."""

    ranges: Mapping[str, Sequence[ValueRange]] = field(default_factory=dict)

    def __and__(self, other: RowFilter) -> RowFilter:
        assert not self.ranges.keys() & other.ranges.keys(), "each column has one list of ranges"
        return RowFilter({**self.ranges, **other.ranges})

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def condition(self) -> Column:
        """Build the Spark condition, in a form that lets Delta and Parquet skip files and row groups."""
        conditions = [_condition(F.col(column), ranges) for column, ranges in self.ranges.items()]
        return reduce(and_, conditions) if conditions else F.lit(True)

    def matches(self, row: Any) -> bool:
        """Test a row that is indexed by column name."""
        return all(
            row[column] is not None and ranges.cover((1, row[column]), (1, row[column]))
            for column, ranges in self._sorted.items()
        )

    def select(self, rows: pa.Table) -> pa.Table:
        """Return the rows that match.

        >>> RowFilter({"n": [(None, 1), (3, 4)]}).select(pa.table({"n": [0, None, 2, 3, 5]})).to_pydict()
        {'n': [0, 3]}
        """
        for column, ranges in self.ranges.items():
            masks = [_mask(rows[column], first, last) for first, last in ranges]
            rows = rows.filter(reduce(pc.or_, masks)) if masks else rows.slice(0, 0)
        return rows

    def may_match(self, file: AddAction) -> bool:
        """Return False if the file's partition values or statistics show that none of its rows matches."""
        for column, ranges in self._sorted.items():
            least, greatest, nulls = _extent(file, column, ranges.are_numbers)
            if nulls == "all" or not ranges.cover(greatest, least):
                return False
        return True

    def must_match(self, file: AddAction) -> bool:
        """Return whether the file's partition values or statistics show that all of its rows match."""
        for column, ranges in self._sorted.items():
            least, greatest, nulls = _extent(file, column, ranges.are_numbers)
            if nulls != "none" or not ranges.cover(least, greatest):
                return False
        return True

    @cached_property
    def _sorted(self) -> Mapping[str, _SortedRanges]:
        return {column: _SortedRanges(ranges) for column, ranges in self.ranges.items()}


class _SortedRanges:
    """One column's ranges, prepared for binary search."""

    def __init__(self, ranges: Sequence[ValueRange]) -> None:
        bounds = sorted((_bound(first, _LOWEST), _bound(last, _HIGHEST)) for first, last in ranges)
        self._firsts = [first for first, _ in bounds]
        self._farthest = list(accumulate((last for _, last in bounds), max))
        self.are_numbers = any(isinstance(value, Number) for each in ranges for value in each)

    def cover(self, start: _Bound, end: _Bound) -> bool:
        """Return whether some range begins at or before `start` and ends at or after `end`."""
        begun = bisect_right(self._firsts, start)
        return begun > 0 and self._farthest[begun - 1] >= end


def _bound(value: Any, otherwise: _Bound) -> _Bound:
    return otherwise if value is None else (1, value)


EVERY_ROW = RowFilter()


def between(column: str, first: Any = None, last: Any = None) -> RowFilter:
    """Match the values from `first` to `last`, inclusive. Without either, match any value but null."""
    return RowFilter({column: [(first, last)]})


def starts_with(column: str, *prefixes: str) -> RowFilter:
    """Match the strings with one of these prefixes, and perhaps the one string that directly follows each such range."""
    return RowFilter({column: [(prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1)) for prefix in prefixes]})


def one_of(column: str, values: Iterable[Any]) -> RowFilter:
    return RowFilter({column: [(value, value) for value in sorted(set(values))]})


def equal_to(**values: Any) -> RowFilter:
    return RowFilter({column: [(value, value)] for column, value in values.items()})


def _condition(column: Column, ranges: Sequence[ValueRange]) -> Column:
    if not ranges:
        return F.lit(False)
    values = [first for first, last in ranges if first is not None and first == last]
    lists = [values[start : start + MAX_IN_VALUES] for start in range(0, len(values), MAX_IN_VALUES)]
    return _any_of(
        [
            *(column == each[0] if len(each) == 1 else column.isin(each) for each in lists),
            *(_in_range(column, first, last) for first, last in ranges if first is None or first != last),
        ]
    )


def _any_of(conditions: Sequence[Column]) -> Column:
    """Combine conditions in a balanced tree, because Spark recurses over a chain of hundreds."""
    half = len(conditions) // 2
    return _any_of(conditions[:half]) | _any_of(conditions[half:]) if half else conditions[0]


def _in_range(column: Column, first: Any, last: Any) -> Column:
    if first is None:
        return column.isNotNull() if last is None else column <= last
    return column >= first if last is None else column.between(first, last)


def _mask(values: pa.ChunkedArray, first: Any, last: Any) -> pa.ChunkedArray:
    bounds = ((pc.greater_equal, first), (pc.less_equal, last))
    tests = [compare(values, bound) for compare, bound in bounds if bound is not None]
    return reduce(pc.and_kleene, tests, values.is_valid())


def _extent(file: AddAction, column: str, is_number: bool) -> tuple[_Bound, _Bound, str]:
    """Return bounds of a column's values in a file, and whether "all", "none" or "some" of them are null."""
    if column in file.partition:
        text = file.partition[column]
        value = (1, int(text) if text and is_number else text)
        return value, value, "none" if text else "all"
    stats = file.stats
    least, greatest, nulls = (
        (stats.get(name) or {}).get(column) for name in ("minValues", "maxValues", "nullCount")
    )
    is_all_null = nulls is not None and nulls == stats.get("numRecords")
    return (
        _bound(least, _LOWEST),
        _bound(greatest, _HIGHEST),
        "all" if is_all_null else "none" if nulls == 0 else "some",
    )
