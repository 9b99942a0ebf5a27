"""Keep the Java methods that Spark generates small enough for the JIT compiler.

Whole-stage code generation puts all consecutive projections into one method. The JVM never compiles a method above 8,000
bytes, and interprets it at a third of the speed. Spark does start a new method at an `explode`, to which it passes the
columns as arguments, so exploding a single element splits the code without copying the rows.

These functions add no such step if the session generates no code, because a small query's time goes to its planning.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

# A check with a formatted error message takes up to about 1,000 bytes.
_VALUES_PER_METHOD = 6
# Bounds the depth of the plan.
_MAX_METHODS = 16


def split_method(rows: DataFrame) -> DataFrame:
    """Start a new method. The columns that later steps need are computed before it, for every row."""
    return _with_exploded(rows, "new_method", 0).drop("new_method") if _is_compiled(rows) else rows


def with_constant(rows: DataFrame, name: str, number: int | Column) -> DataFrame:
    """Start a new method, and add a long column whose value is not inlined, so that later queries reuse the code.

    Unlike `runtime_literal`, this lets Spark push filters below the column.
    """
    if _is_compiled(rows):
        return _with_exploded(rows, name, number)
    return rows.withColumn(name, F.lit(number).cast("long"))


def with_first_of(rows: DataFrame, name: str, values: Sequence[Column]) -> DataFrame:
    """Add a column with the first value that is not null, like `coalesce`, but in several methods."""
    if not _is_compiled(rows):
        return rows.withColumn(name, F.coalesce(*values))
    count = max(_VALUES_PER_METHOD, -(-len(values) // _MAX_METHODS))
    for at in range(0, len(values), count):
        earlier = [F.col(name)] if at else []
        rows = split_method(rows).withColumn(name, F.coalesce(*earlier, *values[at : at + count]))
    return rows


def _with_exploded(rows: DataFrame, name: str, number: int | Column) -> DataFrame:
    return rows.withColumn(name, F.explode(F.array(F.lit(number).cast("long"))))


def _is_compiled(rows: DataFrame) -> bool:
    return rows.sparkSession.conf.get("spark.sql.codegen.wholeStage") != "false"
