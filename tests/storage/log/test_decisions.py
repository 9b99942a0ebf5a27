"""Per-row decisions give the same result by lookup and by join."""

from typing import Any

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.storage.log.decisions import MAX_INLINED_STRINGS, joined, with_decisions

OFFSETS = [900, 100, 500]
FIXED = {"source_offset": pa.array(OFFSETS, pa.int64())}


@pytest.mark.parametrize(
    ("columns", "is_joined"),
    [
        ({"order": pa.array([3, 1, 2], pa.int64()), "is_settled": pa.array([True, False, True])}, False),
        ({"order": pa.array([-(2**63), 0, 2**63 - 1], pa.int64())}, False),
        ({"times": pa.array([-1, 0, 2**31 - 1], pa.int32())}, False),
        ({"order": pa.array([7, 7, 7], pa.int64()), "is_settled": pa.array([False] * 3)}, False),
        ({"claim": pa.array(["it's", 'a "é\\', None])}, False),
        ({"claim": pa.array(["", "", ""])}, False),
        ({"claim": pa.array([None] * 3, pa.string())}, False),
        ({"order": pa.array([None, 1, 2], pa.int64())}, True),
        ({"delay": pa.array([0.5, 1.0, 2.0])}, True),
    ],
)  # fmt: skip
def test_lookup_and_join_give_the_same_decisions(
    spark: SparkSession, columns: dict[str, pa.Array], is_joined: bool
) -> None:
    log = spark.range(0, 1_001, 100).withColumnRenamed("id", "physical_offset")
    decided = pa.table(FIXED | columns)
    found = with_decisions(log, decided)
    expected = joined(log, spark.createDataFrame(decided))
    assert ("Join" in plan_of(found)) == is_joined
    assert found.dtypes == expected.dtypes
    assert sorted(found.collect(), key=str) == sorted(expected.collect(), key=str)
    assert found.count() == len(OFFSETS)


def test_several_decisions_of_a_source_come_by_rank(spark: SparkSession) -> None:
    log = spark.range(0, 1_001, 100).withColumnRenamed("id", "physical_offset")
    twice = pa.table({"source_offset": [900, 100, 500, 100, 900], "rank": [0, 1, 0, 0, 1]})
    found = with_decisions(log, twice)
    assert "Join" not in plan_of(found)
    assert list(map(tuple, found.collect())) == [(100, 0), (100, 1), (500, 0), (900, 0), (900, 1)]


def test_decision_without_an_offset_matches_no_row(spark: SparkSession) -> None:
    log = spark.range(0, 1_001, 100).withColumnRenamed("id", "physical_offset")
    decided = pa.table({"source_offset": pa.array([None, 100, None], pa.int64()), "order": [1, 2, 3]})
    assert [tuple(row) for row in with_decisions(log, decided).collect()] == [(100, 2)]
    nothing = decided.slice(0, 1)
    assert with_decisions(log, nothing).collect() == []


def test_many_distinct_texts_use_a_join(spark: SparkSession) -> None:
    count = MAX_INLINED_STRINGS + 1
    log = spark.range(count).withColumnRenamed("id", "physical_offset")
    decided = pa.table({"source_offset": pa.array(range(count)), "claim": [f"g{n}" for n in range(count)]})
    found = with_decisions(log, decided)
    assert "Join" in plan_of(found)
    assert found.count() == count


def plan_of(rows: Any) -> str:
    return str(rows._jdf.queryExecution().analyzed())
