"""Replace rows of a keyed table, by rewriting their files or by marking them. Upserts and change feeds share this."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.runtime.query_size import COMPILED, QuerySize, has_one_partition, session_for
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import VECTORS_PROPERTY, is_worth_marking
from commitlake.pipelines.lake.targets.layout import SMALL_TABLE_BYTES, SORTED, Layout, live_bytes
from commitlake.pipelines.lake.targets.target import (
    FILE,
    Target,
    TargetChange,
    file_name,
    files_named,
    with_file_names,
)
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

# The position of a row in its file, which `with_locations` adds.
ROW = "_commitlake_row"
# Most changed keys to broadcast, which avoids a shuffle of the target, and most row positions to collect.
MAX_BROADCAST_KEYS = 500_000
# Most keys to name in a scan's condition.
_MAX_LISTED_KEYS = 1000
# A scan of a table's keys needs no code generation up to this size of the table.
_INTERPRETED_SCAN_BYTES = 12 * 1024**2
# Other scans have small batches, because a row can hold a whole message.
_KEY_SCAN = COMPILED | {"spark.sql.parquet.columnarReaderBatchSize": "4096"}


def is_small(table: Target) -> bool:
    return table.size_bytes <= SMALL_TABLE_BYTES


def marks_rows(table: Target) -> bool:
    """Return whether a refresh may write deletion vectors."""
    is_wanted = table.definition is not None and table.definition.deletion_vectors
    return is_wanted and table.version.table_property(VECTORS_PROPERTY) == "true" and not is_small(table)


def scan_session(change: TargetChange, reads_only_keys: bool) -> SparkSession:
    """Return a session for a scan of the whole table, so that the small queries around it need no code generation."""
    if change.target.size_bytes <= _INTERPRETED_SCAN_BYTES:
        return change.spark
    size = QuerySize.small_if(has_one_partition(change.spark))
    return session_for(change.spark, size, _KEY_SCAN if reads_only_keys else COMPILED)


def count_keys(changes: DataFrame, name: str) -> tuple[int, Column | None]:
    """Count changes, and return a condition that stored rows with their values of the key column `name` satisfy.

    Parquet's own statistics let a scan skip most of a sorted file with it. There is none if a value may be NULL.
    """
    column, kind = quoted_name(name), changes.schema[name].dataType
    if not isinstance(kind, t.IntegralType | t.StringType):
        return changes.count(), None
    # Spark's strings can hold bytes that are not UTF-8, which Python would not give back.
    is_exact = f"bool_and(is_valid_utf8({column}))" if isinstance(kind, t.StringType) else "true"
    aggregates = ("count(*)", f"count({column})", is_exact, f"min({column})", f"max({column})")
    count, known, exact, least, greatest = changes.selectExpr(*aggregates).collect()[0]
    if not count or known < count or not exact:
        return count, None
    if count > _MAX_LISTED_KEYS:
        bounds = (least, greatest) if isinstance(kind, t.StringType) else _coarse_bounds(least, greatest)
        return count, F.col(column).between(*bounds)
    values = {row[0] for row in changes.select(column).collect()}
    literals = (text_literal(each) if isinstance(each, str) else str(each) for each in values)
    return count, F.expr(f"{column} IN ({', '.join(literals)})")


def _coarse_bounds(least: int, greatest: int) -> tuple[int, int]:
    """Widen a range by at most a quarter. Spark compiles the bounds into its scan, so similar rounds then share that code.

    >>> _coarse_bounds(412, 999_310), _coarse_bounds(87, 999_871), _coarse_bounds(-3, 2**63 - 1)[1] < 2**63
    ((0, 1048575), (0, 1048575), True)
    """
    mask = (1 << max(0, (greatest - least).bit_length() - 4)) - 1
    return least & ~mask, greatest | mask


def with_locations(table: Target, rows: DataFrame) -> DataFrame:
    """Add FILE and ROW to rows that were read from a table. ROW is NULL unless `marks_rows`."""
    if not marks_rows(table):
        return with_file_names(rows.withColumn(ROW, F.lit(None).cast("long")))
    metadata = rows.metadataColumn("_metadata")
    return rows.withColumns({ROW: metadata["row_index"], FILE: metadata["file_name"]})


def row_positions(files: Sequence[AddAction], located: DataFrame) -> dict[AddAction, list[int]] | None:
    """Collect the positions of rows from `with_locations`, by file. None if there are too many."""
    bounded = located.select(FILE, ROW).where(F.col(FILE).isNotNull()).limit(MAX_BROADCAST_KEYS + 1)
    by_name = {row[0]: row[1] for row in bounded.groupBy(FILE).agg(F.collect_list(ROW)).collect()}
    if sum(map(len, by_name.values())) > MAX_BROADCAST_KEYS:
        return None
    return {file: by_name[name] for file in files if (name := file_name(file)) in by_name}


@dataclass(frozen=True)
class OutdatedRows:
    """The stored rows that a change replaces: the files to rewrite without them, and their positions in the others."""

    rewritten: Sequence[AddAction] = ()
    marked: Mapping[AddAction, Sequence[int]] = field(default_factory=dict)

    @classmethod
    def of(cls, table: Target, files: Sequence[AddAction], located: DataFrame) -> OutdatedRows:
        """Find the rows of `located`, which has the columns of `with_locations`, among some of a table's files."""
        found = row_positions(files, located) if marks_rows(table) else None
        return cls(files_named(files, located)) if found is None else cls.at(found)

    @classmethod
    def at(cls, found: Mapping[AddAction, Sequence[int]]) -> OutdatedRows:
        """Decide for each file whether to mark the rows at these positions, or to rewrite it."""
        marked = {file: rows for file, rows in found.items() if is_worth_marking(file, len(rows))}
        return cls([file for file in found if file not in marked], marked)

    @property
    def files(self) -> list[AddAction]:
        return [*self.rewritten, *self.marked]


class RowWriter:
    """Collects the rows that a change writes to a keyed table, and writes them with one query."""

    def __init__(self, change: TargetChange, definition: Definition) -> None:
        self._change = change
        self._layout = Layout(definition, change.files())
        self._new: list[DataFrame] = []
        self._unsorted: list[DataFrame] = []
        self._sorted: list[DataFrame] = []
        self._new_rows = self._unsorted_bytes = 0

    def add_new(self, rows: DataFrame, count: int) -> None:
        """Add about `count` inserted or updated rows."""
        self._new.append(rows)
        self._new_rows += count

    def add_stored(self, rows: DataFrame, size_bytes: int) -> None:
        """Add rows in any order that have about this size in files."""
        self._unsorted.append(rows)
        self._unsorted_bytes += size_bytes

    def replace(
        self, outdated: OutdatedRows, others: Callable[[DataFrame], DataFrame], keeps_order: bool
    ) -> None:
        """Remove rows from the table.

        Args:
            others: Drops them from the rows of their files, and converts the rest to the new schema.
            keeps_order: Whether it needs no shuffle, so that a sorted file becomes another one.
        """
        change, files = self._change, outdated.rewritten
        change.remove(files)
        change.mark_rows(outdated.marked)
        if live_bytes(files) <= SMALL_TABLE_BYTES:
            unsorted = {*files}
        else:
            unsorted = {file for file in files if not keeps_order or self._layout.needs_sorting(file)}
        if mixed := [file for file in files if file in unsorted]:
            self.add_stored(others(change.read(mixed)), live_bytes(mixed))
        if intact := [file for file in files if file not in unsorted]:
            self._sorted.append(others(change.read_each(intact)))

    def write(self) -> list[AddAction]:
        """Write the data files, and return them."""
        layout, new, stored = self._layout, _union(self._new), _union(self._unsorted)
        # A small file takes the new rows too. Otherwise they stay apart, unless they are a large part of the whole.
        is_joint = self._unsorted_bytes <= max(SMALL_TABLE_BYTES, 2 * layout.estimated_bytes(self._new_rows))
        parts = list(self._sorted)
        if new is not None and stored is not None and is_joint:
            parts.append(layout.arranged(new.unionByName(stored), self._unsorted_bytes, self._new_rows))
        else:
            parts += [] if stored is None else [layout.arranged(stored, self._unsorted_bytes)]
            parts += [] if new is None else [layout.arranged(new, 0, self._new_rows)]
        rows = _union(parts)
        return [] if rows is None else self._change.add(rows, SORTED)


def _union(parts: Sequence[DataFrame]) -> DataFrame | None:
    return reduce(DataFrame.unionByName, parts) if parts else None
