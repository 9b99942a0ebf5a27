"""The views join by keys, so their cost does not grow with the product of two row counts."""

import re
from dataclasses import dataclass

import pytest
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.storage.views.read import VIEWS, ViewReader
from commitlake.schemas import Table

ANTI_JOIN = re.compile(r"Join \[.*?\], \[(.*?)\], LeftAnti")


@dataclass
class UnknownTables:
    """Tables of which the optimizer knows nothing, so that it keeps every join."""

    spark: SparkSession

    def read(self, table: Table) -> DataFrame:
        return self.spark.createDataFrame(self.spark.sparkContext.emptyRDD(), table.columns)


def plan_of(spark: SparkSession, view: str) -> str:
    rows = ViewReader(UnknownTables(spark)).frame(view)
    return rows._jdf.queryExecution().sparkPlan().toString()


@pytest.mark.parametrize("view", VIEWS)
def test_every_join_has_a_key(spark: SparkSession, view: str) -> None:
    assert re.findall("NestedLoopJoin|CartesianProduct", plan_of(spark, view)) == []


def test_scheduled_messages_are_not_joined_by_due_time_alone(spark: SparkSession) -> None:
    joins = ANTI_JOIN.findall(plan_of(spark, "scheduled_messages"))
    assert sorted(sorted(re.findall(r"(\w+)#", keys)) for keys in joins) == [
        ["back_key", "back_topic"],
        ["cancels", "slot"],
        ["cancels", "slot"],
        ["rolled_born", "rolled_key", "rolled_topic", "slot"],
        ["source_offset"],
    ]
