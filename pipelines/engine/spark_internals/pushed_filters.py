"""Find the conditions by which a query filters one of its inputs, without running it.

Relies on the private `LogicalRDD` and `Filter` of the optimized plan, and on Catalyst's expression classes.
"""

from collections.abc import Collection, Iterator
from functools import reduce
from operator import and_, or_
from typing import Any

from pyspark.sql import Column, DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import jvm
from commitlake.pipelines.engine.spark_internals.plan_trees import Node, elements


class StandIn:
    """An input without rows. The optimizer does not know that, so it pushes filters down to it as it would to a scan."""

    def __init__(self, spark: SparkSession, schema: str) -> None:
        self.rows = spark.createDataFrame(spark.sparkContext.emptyRDD(), schema)

    def condition_in(self, query: DataFrame, columns: Collection[str]) -> Column | None:
        """Return a condition on `columns` that holds for every input row that the query needs. None if there is none.

        The query reads the clock again when it runs, so if it uses the current time, only its lower bounds count.
        """
        java, execution = jvm(query.sparkSession), query._jdf.queryExecution()
        patterns = java.org.apache.spark.sql.catalyst.trees.TreePattern
        reads_clock = execution.analyzed().containsPattern(patterns.CURRENT_LIKE())

        def is_usable(term: Any) -> bool:
            # Spark infers this from any join or comparison, and it selects nearly every row.
            if Node(term).kind == "IsNotNull":
                return False
            names = {each.name().lower() for each in elements(term.references())}
            is_repeatable = term.deterministic() and not term.containsPattern(patterns.PLAN_EXPRESSION())
            return names <= set(columns) and is_repeatable and (not reads_clock or _is_lower_bound(term))

        plan, alternatives = execution.optimizedPlan(), []
        for root in (plan, *elements(plan.subqueriesAll())):
            for terms in self._filters(Node(root)):
                if not (usable := [_by_name(java, term) for term in terms if is_usable(term)]):
                    return None
                alternatives.append(reduce(and_, usable))
        return reduce(or_, alternatives) if alternatives else None

    def _filters(self, plan: Node) -> Iterator[list[Any]]:
        """Yield the terms of the filter directly above each use of the input."""
        if plan.kind == "LogicalRDD" and plan.value.rdd().id() == self.rows._jdf.logicalPlan().rdd().id():
            is_filtered = plan.parent is not None and plan.parent.kind == "Filter"
            yield _terms(plan.parent.value.condition()) if plan.parent and is_filtered else []
        for child in elements(plan.value.children()):
            yield from self._filters(Node(child, plan))


def is_deterministic(query: DataFrame) -> bool:
    """Return False if a query has an expression such as `rand()`. The current time counts as a constant."""
    return bool(query._jdf.queryExecution().analyzed().deterministic())


def _terms(condition: Any) -> list[Any]:
    """Split a conjunction."""
    if Node(condition).kind != "And":
        return [condition]
    return [*_terms(condition.left()), *_terms(condition.right())]


def _is_lower_bound(term: Any) -> bool:
    """Only a bare column counts, because `now() - time > age` is an upper bound."""
    if Node(term).kind not in ("GreaterThan", "GreaterThanOrEqual"):
        return False
    return Node(term.left()).kind == "AttributeReference" and Node(term.right()).kind == "Literal"


def _by_name(java: Any, term: Any) -> Column:
    """Make an expression refer to its columns by name, so that it applies to another DataFrame."""
    sql, replacements = java.org.apache.spark.sql, java.java.util.HashMap()
    for leaf in elements(term.collectLeaves()):
        if Node(leaf).kind == "AttributeReference":
            replacements.put(leaf, sql.catalyst.analysis.UnresolvedAttribute.quoted(leaf.name().lower()))
    # A Scala map is a partial function.
    return Column(
        sql.classic.ExpressionUtils.column(term.transformUp(java.PythonUtils.toScalaMap(replacements)))
    )
