"""Parse SQL text, check that it is read-only, and list or supply the relations that it reads.

The check uses the parsed plan, because analysis already evaluates the functions in VALUES and LIMIT. Relies on Catalyst's
private `parsePlan`, `parseExpression` and node classes, and on `Dataset.ofRows`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.column_uses import ColumnUse, column_uses
from commitlake.pipelines.engine.spark_internals.jvm import is_java, java_causes, java_session, jvm
from commitlake.pipelines.engine.spark_internals.plan_trees import Node, elements, rewritten, walk
from commitlake.pipelines.engine.spark_internals.read_only import (
    NotReadOnlyError,
    expect_constant_text,
    expect_read_only,
)

# The parts of a relation's name, as they were written.
RelationName = tuple[str, ...]
# Returns a table's rows, given its name and its read options. AS OF is the option `versionAsOf` or `timestampAsOf`.
TableReader = Callable[[RelationName, Sequence[tuple[str, str]]], DataFrame]

_SESSION_CATALOG = "spark_catalog"
_TIME_TRAVEL = "RelationTimeTravel"


@dataclass(frozen=True)
class ReadOnlySql:
    """A parsed statement or expression that has no side effects."""

    _spark: SparkSession
    _nodes: Sequence[Node]
    _relations: Mapping[Node, RelationName]

    @property
    def names(self) -> set[RelationName]:
        """The names of the relations that it reads, excluding its own common table expressions."""
        return set(self._relations.values())

    @property
    def relations(self) -> set[str]:
        """The same names, with dots between their parts."""
        return {".".join(name) for name in self.names}

    @property
    def kinds(self) -> set[str]:
        """The class names of its plans and expressions, such as `Join`."""
        return {node.kind for node in self._nodes if node.is_tree_node}

    @property
    def column_uses(self) -> list[ColumnUse]:
        """Its references to columns. In an expression on its own, each `decides_rows`."""
        return list(dict.fromkeys(column_uses(self._nodes)))

    def rows(self, read_table: TableReader) -> DataFrame:
        """Plan a statement, using `read_table` instead of the catalog for each name that has a database.

        Such a name becomes the same node that a catalog's table does: its rows, under an alias with the catalog and the
        database. Spark's analyzer then resolves columns, hints and correlated subqueries as it does for any table.
        """
        spark, java = self._spark, jvm(self._spark)
        tables = {_with_time_travel(node): node for node, name in self._relations.items() if len(name) > 1}

        def replace(node: Node, value: Any) -> Any:
            if node not in tables:
                return None
            name, given = self._relations[tables[node]], tables[node].value.options().asCaseSensitiveMap()
            options = [*given.items(), *([_as_of(spark, value)] if node.kind == _TIME_TRAVEL else [])]
            plan = read_table(name, options)._jdf.logicalPlan()
            catalyst = java.org.apache.spark.sql.catalyst
            alias = catalyst.AliasIdentifier(name[-1], java.PythonUtils.toSeq([_SESSION_CATALOG, name[-2]]))
            return catalyst.plans.logical.SubqueryAlias(alias, plan)

        plan = rewritten(spark, self._nodes, replace)
        return DataFrame(java.org.apache.spark.sql.classic.Dataset.ofRows(java_session(spark), plan), spark)


def reads_of_query(spark: SparkSession, statement: str) -> ReadOnlySql:
    """Parse a query, or a statement that describes a query or a function.

    Raises:
        NotReadOnlyError: If it is another statement, or uses a node or function outside the allowlist.
        ParseException: If the syntax is invalid.
    """
    with _parser(spark) as parser:
        return _checked(spark, parser.parsePlan(statement))


def reads_of_expression(spark: SparkSession, expression: str) -> ReadOnlySql:
    """Parse an expression, whose subqueries may read relations. Raises the same errors as `reads_of_query`."""
    with _parser(spark) as parser:
        return _checked(spark, parser.parseExpression(expression))


def is_too_deep(failure: BaseException) -> bool:
    """Return whether a failure is a JVM stack overflow, which deeply nested SQL causes."""
    return any(is_java(cause, "java.lang.StackOverflowError") for cause in java_causes(failure))


@contextmanager
def _parser(spark: SparkSession) -> Iterator[Any]:
    """Yield a session's parser. It takes its settings from the thread's active session, so that is switched meanwhile."""
    sessions = jvm(spark).org.apache.spark.sql.classic.SparkSession
    before = sessions.getActiveSession()
    sessions.setActiveSession(java_session(spark))
    try:
        yield java_session(spark).sessionState().sqlParser()
    finally:
        if before.isDefined():
            sessions.setActiveSession(before.get())
        else:
            sessions.clearActiveSession()


def _checked(spark: SparkSession, root: Any) -> ReadOnlySql:
    nodes, relations = [], {}
    for node in walk(root, lambda node: _without_identifier_clause(spark, node)):
        nodes.append(node)
        if node.is_tree_node:
            expect_read_only(spark, node)
        if node.kind == "UnresolvedRelation":
            name = tuple(elements(node.value.multipartIdentifier()))
            if len(name) > 1 or not _is_cte(spark, node, name[0]):
                relations[node] = name
    return ReadOnlySql(spark, nodes, relations)


def _without_identifier_clause(spark: SparkSession, node: Node) -> Any:
    """Return the plan or expression that an IDENTIFIER clause stands for. None for any other node."""
    if node.kind == "PlanWithUnresolvedIdentifier":
        build, others = node.value.planBuilder(), node.value.children()
    elif node.kind == "ExpressionWithUnresolvedIdentifier":
        build, others = node.value.exprBuilder(), node.value.otherExprs()
    else:
        return None
    for each in walk(node.value.identifierExpr()):
        if each.is_tree_node:
            expect_constant_text(spark, each)
    name = _value(spark, _column(spark, node.value.identifierExpr()))
    if not isinstance(name, str):
        raise NotReadOnlyError("an IDENTIFIER that is not text")
    return build.apply(java_session(spark).sessionState().sqlParser().parseMultipartIdentifier(name), others)


def _is_cte(spark: SparkSession, relation: Node, name: str) -> bool:
    """Return whether a name is that of a common table expression in scope: an earlier one, or a recursive one itself."""
    is_same, path = java_session(spark).sessionState().conf().resolver().apply, [relation]
    for node in relation.ancestors():
        if node.kind == _TIME_TRAVEL:  # its time is evaluated on its own
            return False
        if node.kind == "UnresolvedWith":
            defined = elements(node.value.cteRelations())
            if not path[-1].is_plan:  # inside a definition, rather than the main query
                defined = defined[: path[-2].index + node.value.allowRecursion()]
            if any(is_same(each.productElement(0), name) for each in defined):
                return True
        path.append(node)
    return False


def _with_time_travel(relation: Node) -> Node:
    return relation.parent if relation.parent and relation.parent.kind == _TIME_TRAVEL else relation


def _as_of(spark: SparkSession, time_travel: Any) -> tuple[str, str]:
    if time_travel.version().isDefined():
        return "versionAsOf", str(time_travel.version().get())
    time = _column(spark, time_travel.timestamp().get()).cast("timestamp")
    return "timestampAsOf", _value(spark, F.date_format(time, "yyyy-MM-dd HH:mm:ss.SSSSSSXXXXX")) or "NULL"


def _column(spark: SparkSession, expression: Any) -> Column:
    return Column(jvm(spark).org.apache.spark.sql.classic.ExpressionUtils.column(expression))


def _value(spark: SparkSession, constant: Column) -> Any:
    # Spark evaluates a projection of VALUES without a job.
    return spark.sql("VALUES (0)").select().select(constant).collect()[0][0]
