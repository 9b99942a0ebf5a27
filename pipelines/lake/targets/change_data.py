"""Derive the change data feed of a commit that replaces files, for a table on which a user has enabled that.

Without it, Delta would report every row of a rewritten file as deleted and inserted again.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name

CHANGE_FEED_PROPERTY = "delta.enableChangeDataFeed"
# Delta writes the rows that have this column to `_change_data`.
_CHANGE_TYPE = "_change_type"
_HASH, _ROW, _GROWTH = "_commitlake_hash", "_commitlake_values", "_commitlake_growth"
_EXACT_TIMES = dict.fromkeys(("timestampFormat", "timestampNTZFormat"), "yyyy-MM-dd HH:mm:ss.SSSSSS")


def row_hash() -> Column:
    """Hash all columns of a row. Unlike a row with a map, the hash can be compared."""
    return F.sha2(F.to_json(F.struct("*"), _EXACT_TIMES), 256)


def has_change_data(version: DeltaSnapshot) -> bool:
    """Return whether a user has enabled the table's change data feed."""
    return (version.table_property(CHANGE_FEED_PROPERTY) or "").lower() == "true"


def changed_rows(before: DataFrame, after: DataFrame, key: Sequence[str]) -> DataFrame:
    """Return the rows that only one side has, with their `_change_type`. Those with a `key` on both sides are updates."""
    old, new = (
        rows.select(row_hash().alias(_HASH), F.struct("*").alias(_ROW), F.lit(growth).alias(_GROWTH))
        for rows, growth in ((before, -1), (after, 1))
    )
    growth = F.col(_GROWTH)
    changed = (
        old.union(new)
        .groupBy(_HASH)
        .agg(F.first(_ROW).alias(_ROW), F.sum(growth).alias(_GROWTH))
        .where(growth != 0)
        # A table without a key can have equal rows.
        .select(f"{_ROW}.*", F.explode(F.array_repeat(growth, F.abs(growth).cast("int"))).alias(_GROWTH))
    )
    kind = F.when(growth > 0, "insert").otherwise("delete")
    if key:
        is_update = F.count("*").over(Window.partitionBy(*map(quoted_name, key))) == 2
        image = F.when(growth > 0, "update_postimage").otherwise("update_preimage")
        kind = F.when(is_update, image).otherwise(kind)
    return changed.withColumn(_CHANGE_TYPE, kind).drop(_GROWTH)
