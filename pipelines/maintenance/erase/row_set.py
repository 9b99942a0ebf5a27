"""Sets of log rows to redact, given by listing them or by a condition."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from pyspark.sql import Column, DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.records import IS_HIT
from commitlake.pipelines.storage.log.claims import Span, in_spans, spans_of_offsets
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.sql_text import text_literal

# Up to this many rows are broadcast, and the driver receives their offsets to prune scans precisely.
MAX_BROADCAST_ROWS = 500_000
# Up to this many rows, the driver receives their keys. A condition then replaces each join, and the job that it takes.
MAX_LISTED_ROWS = 200
_KEY_COLUMNS = (*IDENTITY, "batch_id", "arrival")


@dataclass(frozen=True)
class RowSet:
    """Locally checkpointed rows, their number, and a few ranges that cover their `physical_offset`.

    Attributes:
        listed: The rows' key columns, or None if there are over MAX_LISTED_ROWS.
    """

    rows: DataFrame
    count: int
    spans: Sequence[Span]
    listed: Sequence[Row] | None = None

    @classmethod
    def of(cls, rows: DataFrame) -> RowSet:
        """Evaluate `rows`, which have a column `physical_offset`."""
        rows = rows.localCheckpoint()
        in_one_task = rows.coalesce(1)
        keys = [name for name in rows.columns if name in _KEY_COLUMNS]
        listed = in_one_task.select(*keys).limit(MAX_LISTED_ROWS + 1).collect()
        if len(listed) <= MAX_LISTED_ROWS:
            offsets = [row.physical_offset for row in listed if row.physical_offset is not None]
            return cls(in_one_task, len(listed), spans_of_offsets(np.array(offsets, np.int64)), listed)
        first = rows.select("physical_offset").limit(MAX_BROADCAST_ROWS + 1).toArrow().column(0)
        if len(first) <= MAX_BROADCAST_ROWS:
            return cls(rows, len(first), spans_of_offsets(first.drop_null().to_numpy()))
        offset = F.col("physical_offset")
        ((count, least, greatest),) = rows.agg(F.count("*"), F.min(offset), F.max(offset)).collect()
        return cls(rows, count, [] if least is None else [(least, greatest)])

    def near(self, column: str = "physical_offset") -> Column:
        """Return a condition that every offset of the set satisfies, and that Delta and Parquet can push down."""
        return in_spans(column, self.spans)

    def joinable(self, rows: DataFrame) -> DataFrame:
        """Hint that `rows`, which derive from this set, should be broadcast if the set is small."""
        return F.broadcast(rows) if self.count <= MAX_BROADCAST_ROWS else rows

    def among(self, rows: DataFrame, keys: Sequence[str] = ("physical_offset",)) -> DataFrame:
        """Keep the `rows` that are in the set."""
        if self.listed is not None:
            return rows.where(self.near() & _is_one_of(self.listed, keys, keys))
        return rows.where(self.near()).join(self.joinable(self.rows.select(*keys)), list(keys), "left_semi")

    def without(self, rows: DataFrame) -> DataFrame:
        """Keep the log rows that are not in the set."""
        if self.listed is not None:
            return rows.where(~_is_one_of(self.listed, IDENTITY, IDENTITY))
        return rows.join(self.joinable(self.rows.select(*IDENTITY)), list(IDENTITY), "left_anti")

    def with_hits(
        self, rows: DataFrame, keys: Sequence[str] = ("physical_offset",), named: str | None = None
    ) -> DataFrame:
        """Add IS_HIT: whether a row is in the set. `named` is the rows' own name for a single key column."""
        names = list(keys) if named is None else [named]
        if self.listed is not None:
            return rows.withColumn(IS_HIT, _is_one_of(self.listed, keys, names))
        members = self.rows.select(*keys).toDF(*names).distinct().withColumn(IS_HIT, F.lit(True))
        joined = rows.join(self.joinable(members), names, "left")
        return joined.select(*rows.columns, F.col(IS_HIT).isNotNull().alias(IS_HIT))


def _is_one_of(listed: Sequence[Row], keys: Sequence[str], columns: Sequence[str]) -> Column:
    """Match the rows whose `columns` equal the `keys` of a listed row. As in a join, a null equals nothing. Never null."""
    values = {tuple(row[key] for key in keys) for row in listed}
    literals = [
        ", ".join(text_literal(value) if isinstance(value, str) else f"{value}L" for value in each)
        for each in sorted(each for each in values if None not in each)
    ]
    if not literals:
        return F.lit(False)
    # As SQL text, because each literal Column would take a JVM call.
    return F.expr(f"coalesce(({', '.join(columns)}) IN (({'), ('.join(literals)})), false)")


@dataclass(frozen=True)
class RowsWhere:
    """The rows that satisfy a condition on `topic` and `physical_offset`. It needs no join, however many they are."""

    condition: Column

    def near(self) -> Column:
        """Return the condition."""
        return self.condition

    def with_hits(self, rows: DataFrame, keys: Sequence[str] = ()) -> DataFrame:
        """Add IS_HIT: whether a row satisfies the condition."""
        return rows.withColumn(IS_HIT, F.coalesce(self.condition, F.lit(False)))
