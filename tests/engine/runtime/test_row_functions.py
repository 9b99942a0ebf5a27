"""A transformation that is planned once gives the same rows as a query."""

from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import RowFunction, with_values

pytestmark = pytest.mark.slow

ROWS = pa.table(
    {
        "n": [3, None, 1, 2],
        "body": [b"\xff", b"", None, b"c" * 100_000],
        "pairs": pa.array(
            [[("z", "1"), ("a", "é")], None, [], [("b", None)]], pa.map_(pa.string(), pa.string())
        ),
    }
)


def reshaped(rows, least):
    kept = rows.withColumn("double", F.col("n") * 2).where(F.col("double") >= least)
    named = F.transform(F.map_keys("pairs"), lambda key: F.concat(key, "suffix"))
    return kept.withColumn("keys", named).withColumn("both", F.struct("keys", F.crc32("body")))


def divided(rows):
    return rows.select((F.lit(6) / F.col("n")).alias("n"))


@pytest.mark.parametrize("least", [4, 100])
@pytest.mark.parametrize("count", [0, 4])
def test_evaluation_equals_a_query(spark, least, count):
    rows = with_values(ROWS, suffix="!")
    expected = reshaped(spark.createDataFrame(rows).where(F.lit(count > 0)), least).toArrow()
    found = RowFunction.of(reshaped, least).evaluate(spark, rows.slice(0, count))
    assert (found.column_names, found.to_pylist()) == (expected.column_names, expected.to_pylist())


def test_function_is_planned_once_and_runs_no_job(spark):
    plans = []

    def added(rows):
        plans.append(1)
        return rows.select((F.col("n") + F.col("step")).alias("n"))

    spark.sparkContext.setJobGroup(group := "row functions", "")
    try:
        found = [RowFunction.of(added).evaluate(spark, with_values(ROWS, step=step)) for step in (1, 2)]
    finally:
        spark.sparkContext.setLocalProperty("spark.jobGroup.id", None)
    assert [each["n"].to_pylist() for each in found] == [[4, None, 2, 3], [5, None, 3, 4]]
    assert (plans, list(spark.sparkContext.statusTracker().getJobIdsForGroup(group))) == ([1], [])


def test_other_operator_runs_as_a_query(spark):
    function = RowFunction.of(lambda rows: rows.select(F.explode(F.map_keys("pairs")).alias("key")))
    assert function.evaluate(spark, ROWS)["key"].to_pylist() == ["z", "a", "b"]


def test_function_survives_an_error(spark):
    function = RowFunction.of(divided)
    with pytest.raises(PySparkException, match="DIVIDE_BY_ZERO"):
        function.evaluate(spark, pa.table({"n": [1, 0]}))
    assert function.evaluate(spark, pa.table({"n": [2]}))["n"].to_pylist() == [3]


def test_threads_get_their_own_rows(spark):
    def quotients(divisor):
        return set(
            RowFunction.of(divided).evaluate(spark, pa.table({"n": [divisor] * 2_000}))["n"].to_pylist()
        )

    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(quotients, [1, 2, 3] * 3)) == [{6}, {3}, {2}] * 3
