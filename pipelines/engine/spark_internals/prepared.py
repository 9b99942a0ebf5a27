"""Run a long query over changing local rows, without analyzing it each time.

Relies on the private `LocalRelation`, on `LogicalPlan.transformUpWithSubqueries` and on `Dataset.ofRows`.
"""

import threading
from collections.abc import Mapping

from pyspark.sql import DataFrame, Row

from commitlake.pipelines.engine.spark_internals.jvm import is_java, java_session, jvm
from commitlake.pipelines.engine.spark_internals.plan_trees import elements

_LOCAL_RELATION = "org.apache.spark.sql.catalyst.plans.logical.LocalRelation"


class PreparedQuery:
    """A query whose inputs are local DataFrames, each with its own list of column names."""

    def __init__(self, query: DataFrame, inputs: Mapping[str, DataFrame]) -> None:
        self._spark, self._plan = query.sparkSession, query._jdf.queryExecution().analyzed()
        names = {tuple(rows.columns): name for name, rows in inputs.items()}
        assert len(names) == len(inputs), "the inputs have different columns"
        plans = [self._plan, *elements(self._plan.subqueriesAll())]
        leaves = [leaf for plan in plans for leaf in elements(plan.collectLeaves())]
        self._leaves = [
            (names[tuple(leaf.schema().fieldNames())], leaf)
            for leaf in leaves
            if is_java(leaf, _LOCAL_RELATION)
        ]
        # The optimizer evaluates projections of local rows itself, and the variables of their lambdas are shared.
        self._lock = threading.Lock()

    def collect(self, inputs: Mapping[str, DataFrame]) -> list[Row]:
        """Run the query with other rows, which have the same schemas, in place of these inputs."""
        java = jvm(self._spark)
        relation = java.org.apache.spark.sql.catalyst.plans.logical.LocalRelation
        rows = {name: java.PythonUtils.toSeq(each._jdf.collectAsList()) for name, each in inputs.items()}
        replacements = java.java.util.HashMap()
        for name, leaf in self._leaves:
            if name in rows:
                replacements.put(leaf, relation.fromExternalRows(leaf.output(), rows[name]))
        # A Scala map is a partial function.
        plan = self._plan.transformUpWithSubqueries(java.PythonUtils.toScalaMap(replacements))
        with self._lock:
            query = java.org.apache.spark.sql.classic.Dataset.ofRows(java_session(self._spark), plan)
            return DataFrame(query, self._spark).collect()
