"""The views join by keys, so their cost does not grow with the product of two row counts, and broadcast no messages."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.plan_trees import Node, elements
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.views.read import VIEWS, ViewReader
from commitlake.schemas import FAILURES, Table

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


def broadcast_columns(plan, is_broadcast: bool = False) -> Iterator[list[str]]:
    """Yield the columns of each broadcast input, unless it is reduced to a row per queue first."""
    node, children = Node(plan), elements(plan.children())
    if is_broadcast and not children:
        yield list(plan.schema().fieldNames())
    if "Aggregate" in node.kind and "queue_id" in [
        each.name() for each in elements(plan.groupingExpressions())
    ]:
        is_broadcast = False
    built = str(plan.buildSide().toString()) if node.kind == "BroadcastHashJoinExec" else None
    for index, child in enumerate(children):
        yield from broadcast_columns(child, is_broadcast or built == ("BuildRight" if index else "BuildLeft"))


@pytest.mark.parametrize("view", VIEWS)
def test_messages_are_not_broadcast_whatever_their_estimated_size(spark: SparkSession, view: str) -> None:
    session = cloned(spark)
    session.conf.set("spark.sql.defaultSizeInBytes", "1")
    plan = ViewReader(UnknownTables(session)).frame(view)._jdf.queryExecution().sparkPlan()
    per_message = [each for each in broadcast_columns(plan) if {"physical_offset", "source_offset"} & {*each}]
    # The failures of oversized dead letters.
    assert per_message == ([FAILURES.columns.names] if view == "dead_letters" else [])


def test_scheduled_messages_are_not_joined_by_due_time_alone(spark: SparkSession) -> None:
    joins = ANTI_JOIN.findall(plan_of(spark, "scheduled_messages"))
    assert sorted(sorted(re.findall(r"(\w+)#", keys)) for keys in joins) == [
        ["back_key", "back_topic"],
        ["cancels", "slot"],
        ["cancels", "slot"],
        ["origin"],
        ["rolled_born", "rolled_key", "rolled_topic", "slot"],
    ]
