"""Sets of log rows to redact, given by listing them or by a condition."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.records import IS_HIT
from commitlake.pipelines.storage.log.claims import Span, in_spans, spans_of_offsets
from commitlake.pipelines.storage.log.redactions import IDENTITY

# Up to this many rows are broadcast, and the driver receives their offsets to prune scans precisely.
MAX_BROADCAST_ROWS = 500_000


@dataclass(frozen=True)
class RowSet:
    """Locally checkpointed rows, their number, and a few ranges that cover their `physical_offset`."""

    rows: DataFrame
    count: int
    spans: Sequence[Span]

    @classmethod
    def of(cls, rows: DataFrame) -> "RowSet":
        """Evaluate `rows`, which have a column `physical_offset`."""
        rows = rows.localCheckpoint()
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
        return rows.where(self.near()).join(self.joinable(self.rows.select(*keys)), list(keys), "left_semi")

    def without(self, rows: DataFrame) -> DataFrame:
        """Keep the log rows that are not in the set."""
        return rows.join(self.joinable(self.rows.select(*IDENTITY)), list(IDENTITY), "left_anti")

    def with_hits(
        self, rows: DataFrame, keys: Sequence[str] = ("physical_offset",), named: str | None = None
    ) -> DataFrame:
        """Add IS_HIT: whether a row is in the set. `named` is the rows' own name for a single key column."""
        names = list(keys) if named is None else [named]
        members = self.rows.select(*keys).toDF(*names).distinct().withColumn(IS_HIT, F.lit(True))
        joined = rows.join(self.joinable(members), names, "left")
        return joined.select(*rows.columns, F.col(IS_HIT).isNotNull().alias(IS_HIT))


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
