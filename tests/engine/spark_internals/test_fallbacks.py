"""The Spark 4.0 fallbacks give the same results as the native functions."""

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals import arrow, partitioning


@pytest.mark.parametrize("partitions", [1, 13])
def test_rows_reach_the_requested_partition(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch, partitions: int
) -> None:
    monkeypatch.setattr(partitioning, "HAS_REPARTITION_BY_ID", False)
    rows = partitioning.repartition_by_id(spark.range(-3, 30), partitions, F.expr("int(nullif(id, 5))"))
    expected = {value: value % partitions for value in range(-3, 30)} | {5: 0}
    assert dict(rows.select("id", F.spark_partition_id()).collect()) == expected


def test_per_row_udf_sees_the_same_values(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    def describe(values: pa.Array) -> pa.Array:
        return pa.array([{"text": repr(value)} for value in values.to_pylist()])

    value = F.expr(
        "struct(if(id = 0, null, 9007199254740993), X'ff00', if(id = 0, map(), map('a', 'b')), array('k'))"
    )
    native = arrow.over_columns(describe, "text string", value)
    monkeypatch.setattr(arrow, "_arrow_udf", None)
    rows = (
        spark.range(0, 2, 1, 1).select(native, arrow.over_columns(describe, "text string", value)).collect()
    )
    assert [row[1] for row in rows] == [row[0] for row in rows]
    assert "9007199254740993" in rows[1][1].text
