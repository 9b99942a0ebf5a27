"""Rows about half messages. The driver holds a few as an Arrow table, and the executors hold more as a DataFrame."""

from collections.abc import Collection
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.backlog import FEW_COPIES

type HalfRows = pa.Table | DataFrame


def few_halves() -> int:
    """Return the number of transactions up to which the driver decides about them."""
    return FEW_COPIES


def is_among(rows: HalfRows, name: str, values: Collection[Any]) -> Any:
    """Build a condition for `rows.filter`."""
    return (F.col if isinstance(rows, DataFrame) else pc.field)(name).isin(list(values))


def in_spark(spark: SparkSession, rows: HalfRows) -> DataFrame:
    return rows if isinstance(rows, DataFrame) else spark.createDataFrame(rows.combine_chunks())


def summarize(rows: HalfRows, *names: str, least: str = "append_seq") -> pa.Table:
    """Group the rows by some columns, with their `count` and the minimum of the column `least`."""
    if isinstance(rows, DataFrame):
        groups = rows.groupBy(*names).agg(F.count("*"), F.min(least)).toArrow()
    else:
        groups = rows.group_by(names).aggregate([([], "count_all"), (least, "min")])
    return groups.rename_columns([*names, "count", least])


def total(summary: pa.Table, condition: pc.Expression) -> int:
    """Count the rows that some groups of `summarize` stand for."""
    return sum(summary.filter(condition)["count"].to_pylist())
