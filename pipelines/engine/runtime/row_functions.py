"""Run a DataFrame transformation on a few rows that the driver holds, without planning it each time.

A small query's time goes to its analysis, its optimization and its job. A service repeats the same few transformations every
second, so it plans each of them once and afterwards only evaluates Spark's expressions.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.runtime.query_size import QuerySize, session_for
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.engine.spark_internals.projections import Projections, placeholder
from commitlake.pipelines.engine.spark_internals.sessions import make_active

# The most rows and bytes to evaluate on the driver. A job is faster for more.
LOCAL_ROWS, LOCAL_BYTES = 5_000, 2 * 1024**2


def are_few(rows: pa.Table) -> bool:
    """Return whether rows are few and small enough for `RowFunction.evaluate`."""
    return bool(rows.num_rows <= LOCAL_ROWS and rows.nbytes <= LOCAL_BYTES)


def with_values(rows: pa.Table, **values: Any) -> pa.Table:
    """Add or replace columns. Each value is an array, or a constant."""
    columns = dict(zip(rows.column_names, rows.columns, strict=True))
    for name, value in values.items():
        columns[name] = pa.repeat(value, rows.num_rows) if np.isscalar(value) else value
    return pa.table(columns)


@dataclass(frozen=True)
class RowFunction:
    """A transformation that only selects, computes and filters. It reads values that change, such as the time, from columns.

    Attributes:
        key: Equal for two functions only if they build the same plan.
    """

    transform: Callable[[DataFrame], DataFrame]
    key: Hashable

    @classmethod
    def of(cls, function: Callable[..., DataFrame], *arguments: object) -> RowFunction:
        """Bind the arguments that follow the rows of a module's function. Their `repr` must identify them."""
        return cls(lambda rows: function(rows, *arguments), (function, repr(arguments)))

    def __call__(self, rows: DataFrame) -> DataFrame:
        return self.transform(rows)

    def evaluate(self, spark: SparkSession, rows: pa.Table) -> pa.Table:
        """Transform the rows in their order. If the plan has another operator, such as a Python UDF, run a query."""
        if (projections := _planned(spark, self, rows.schema)) is not None:
            return projections.apply(rows)
        return self.transform(spark.createDataFrame(rows.combine_chunks())).toArrow()


@per_application_by(
    lambda _, function, schema: (function.key, tuple(zip(schema.names, schema.types, strict=True)))
)
def _planned(spark: SparkSession, function: RowFunction, schema: pa.Schema) -> Projections | None:
    small = session_for(spark, QuerySize.SMALL)  # compiling the expressions would take seconds
    make_active(small)
    try:
        return Projections.of(function.transform(placeholder(small, schema)))
    finally:
        make_active(spark)
