"""Check that SQL text is read-only, and list the relations it reads, without running it.

The check uses the parsed plan, because analysis already evaluates the functions in VALUES and LIMIT. Nodes must be on an
allowlist, so syntax from a later Spark is rejected until it is reviewed. Relies on Catalyst's private `parsePlan`,
`parseExpression`, node classes, their `origin` and ExpressionInfo groups.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from py4j.java_gateway import JavaObject
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import is_java, java_causes, java_session, jvm

_CATALYST = "org.apache.spark.sql.catalyst."
_EXPRESSIONS = f"{_CATALYST}expressions."
_TREE_NODE = f"{_CATALYST}trees.TreeNode"
_LOGICAL_PLAN = f"{_CATALYST}plans.logical.LogicalPlan"
_COLLECTIONS = ("scala.collection.Iterable", "scala.Option")

# Read-only plan nodes.
_PLANS = frozenset(
    _CATALYST + name
    for name in (
        *(
            f"plans.logical.{name}"
            for name in (
                "Aggregate", "Distinct", "Except", "Filter", "Generate", "GlobalLimit", "Intersect", "Join", "LateralJoin",
                "LocalLimit", "LocalRelation", "Offset", "OneRowRelation", "Pivot", "Project", "RepartitionByExpression",
                "Sample", "Sort", "SubqueryAlias", "Union", "UnresolvedHint", "UnresolvedWith", "Unpivot",
                "WithWindowDefinition",
            )
        ),
        *(
            f"analysis.{name}"
            for name in (
                "UnresolvedHaving", "UnresolvedInlineTable", "UnresolvedQualify", "UnresolvedRelation",
                "UnresolvedSubqueryColumnAliases", "UnresolvedTableValuedFunction",
            )
        ),
        "expressions.PipeOperator",
    )
)  # fmt: skip
# Read-only placeholders that analysis resolves to expressions.
_UNRESOLVED = frozenset(
    f"{_CATALYST}analysis.{name}"
    for name in (
        "GetColumnByOrdinal", "UnresolvedAlias", "UnresolvedAttribute", "UnresolvedExtractValue", "UnresolvedFunction",
        "UnresolvedGenerator", "UnresolvedOrdinal", "UnresolvedRegex", "UnresolvedStar", "UnresolvedStarExceptOrReplace",
        "UnresolvedStarWithColumns", "UnresolvedStarWithColumnsRenames",
    )
)  # fmt: skip

# Allowed function groups. misc_funcs and xml_funcs are excluded, because some of their functions call Java methods or read
# files and URLs (from_avro, from_protobuf, from_xml).
_GROUPS = frozenset(
    f"{name}_funcs"
    for name in (
        "agg", "array", "bitwise", "collection", "conditional", "conversion", "csv", "datetime", "generator", "hash", "json",
        "lambda", "map", "math", "predicate", "sketch", "st", "string", "struct", "url", "variant", "vector", "window",
    )
)  # fmt: skip
_FUNCTIONS = frozenset(
    (
        "aes_decrypt", "aes_encrypt", "assert_true", "input_file_block_length", "input_file_block_start", "input_file_name",
        "monotonically_increasing_id", "raise_error", "spark_partition_id", "try_aes_decrypt", "typeof", "uuid", "version",
    )
)  # fmt: skip
_FAMILIES = ("approx_top_k_", "bitmap_", "hll_", "kll_sketch_", "theta_")
_TABLE_FUNCTIONS = frozenset(
    (
        "collations", "explode", "explode_outer", "inline", "inline_outer", "json_tuple", "posexplode", "posexplode_outer",
        "range", "sql_keywords", "stack", "variant_explode", "variant_explode_outer",
    )
)  # fmt: skip


class NotReadOnlyError(Exception):
    """The SQL text contains a statement or function that is not known to be read-only."""


@dataclass(frozen=True)
class ReferencedRelations:
    """The dotted names of the relations that SQL text reads, excluding its own common table expressions.

    `kinds` are the class names of its parsed nodes, such as `Join`.
    """

    relations: frozenset[str]
    kinds: frozenset[str] = field(default=frozenset(), compare=False)


@dataclass(frozen=True)
class QueryNames:
    """The names in a query's text.

    Attributes:
        qualified: The parts of each dotted name of a relation, column or `*`, by the index of its first character.
        cte_names: The lowercase names of its common table expressions, in any scope.
    """

    qualified: Mapping[int, list[str]]
    cte_names: frozenset[str]


def reads_of_query(spark: SparkSession, statement: str) -> ReferencedRelations:
    """Return the relations that a query reads.

    Raises:
        NotReadOnlyError: If the statement is not a query, or uses a node or function outside the allowlist.
        ParseException: If the syntax is invalid.
    """
    return _reads_of(spark, java_session(spark).sessionState().sqlParser().parsePlan(statement))


def reads_of_expression(spark: SparkSession, expression: str) -> ReferencedRelations:
    """Return the relations that an expression's subqueries read. Raises the same errors as `reads_of_query`."""
    return _reads_of(spark, java_session(spark).sessionState().sqlParser().parseExpression(expression))


def names_in_query(spark: SparkSession, statement: str) -> QueryNames:
    """Find the names in a query that `reads_of_query` has accepted. Text in literals and comments is not among them."""
    qualified: dict[int, list[str]] = {}
    cte_names: set[str] = set()
    for node, kind, _ in _nodes(java_session(spark).sessionState().sqlParser().parsePlan(statement)):
        if kind == "UnresolvedWith":
            cte_names |= {str(each.productElement(0)).lower() for each in _elements(node.cteRelations())}
        elif len(parts := _name_parts(node, kind)) > 1 and (start := node.origin().startIndex()).isDefined():
            qualified[int(start.get())] = parts
    return QueryNames(qualified, frozenset(cte_names))


def _name_parts(node: Any, kind: str) -> list[str]:
    if kind == "UnresolvedRelation":
        return _texts(node.multipartIdentifier())
    if kind == "UnresolvedAttribute":
        return _texts(node.nameParts())
    if kind in ("UnresolvedStar", "UnresolvedStarExceptOrReplace"):
        return [part for target in _elements(node.target()) for part in _texts(target)]
    return []


def is_too_deep(failure: BaseException) -> bool:
    """Return whether a failure is a JVM stack overflow, which deeply nested SQL causes."""
    return any(is_java(cause, "java.lang.StackOverflowError") for cause in java_causes(failure))


def _reads_of(spark: SparkSession, root: Any) -> ReferencedRelations:
    relations: set[str] = set()
    kinds: set[str] = set()
    for node, kind, cte_names in _nodes(root):
        kinds.add(kind)
        if kind == "UnresolvedRelation":
            name = ".".join(_texts(node.multipartIdentifier()))
            if name.lower() not in cte_names:
                relations.add(name)
        elif kind == "UnresolvedFunction":
            _expect_function(spark, _texts(node.nameParts()))
        elif kind == "UnresolvedGenerator":
            _expect_function(spark, [str(node.name().unquotedString())])
        elif kind == "UnresolvedTableValuedFunction":
            _expect_table_function(_texts(node.name()))
    return ReferencedRelations(frozenset(relations), frozenset(kinds))


def _nodes(root: Any) -> Iterator[tuple[Any, str, frozenset[str]]]:
    """Yield each parsed node with its class name and the CTE names in scope. Raises the error of `_expect_known`."""
    # Iterative, because the JVM's parser accepts nesting beyond Python's recursion limit.
    pending: list[tuple[Any, frozenset[str]]] = [(root, frozenset())]
    while pending:
        node, cte_names = pending.pop()
        if not isinstance(node, JavaObject):
            continue
        if not is_java(node, _TREE_NODE):
            pending += [(inner, cte_names) for inner in _elements(node)]
            continue
        kind = _expect_known(node)
        yield node, kind, cte_names
        if kind == "UnresolvedWith":
            pending += _queries_of_with(node, cte_names)
        else:
            pending += [(inner, cte_names) for inner in _fields(node)]


def _expect_known(node: Any) -> str:
    """Return a parsed SQL node's class name. Raises NotReadOnlyError if it is not on the read-only allowlist."""
    name = str(node.getClass().getName())
    kind = name.rpartition(".")[2].rstrip("$")
    if name not in _PLANS and name not in _UNRESOLVED and not _is_expression(node, name):
        raise NotReadOnlyError(kind)
    return kind


def _is_expression(node: Any, name: str) -> bool:
    """Return whether a parsed SQL node is a Catalyst expression rather than a query plan.

    Such a node has no side effects itself: function calls are still unresolved names, which are checked separately.
    """
    return name.startswith(_EXPRESSIONS) and not is_java(node, _LOGICAL_PLAN)


def _queries_of_with(node: Any, cte_names: frozenset[str]) -> Iterator[tuple[Any, frozenset[str]]]:
    """Yield each query of a WITH clause with the CTE names in scope: earlier ones, and its own if it is recursive."""
    for relation in _elements(node.cteRelations()):
        name = str(relation.productElement(0)).lower()
        yield relation.productElement(1), cte_names | {name} if node.allowRecursion() else cte_names
        cte_names |= {name}
    yield node.child(), cte_names


def _expect_function(spark: SparkSession, parts: list[str]) -> None:
    name = parts[-1].lower()
    info = _built_in_function(spark, name) if len(parts) == 1 else None
    if info is None:
        raise NotReadOnlyError(f"a call of {'.'.join(parts)}, which is not a built-in Spark function")
    if info.getGroup() not in _GROUPS and name not in _FUNCTIONS and not name.startswith(_FAMILIES):
        raise NotReadOnlyError(f"a call of {name}")


def _built_in_function(spark: SparkSession, name: str) -> Any:
    """Return the ExpressionInfo of a built-in function. None if there is none, or a temporary function has its name."""
    java, registry = jvm(spark), java_session(spark).sessionState().functionRegistry()
    identifier, some = java.org.apache.spark.sql.catalyst.FunctionIdentifier, java.scala.Some
    if spark.version.startswith(("4.0.", "4.1.")):
        found = registry.lookupFunction(identifier(name))
    else:
        # Since Spark 4.2, the two kinds have separate namespaces, and a setting decides which one wins.
        found = registry.lookupFunction(identifier(name, some("session"), some("system")))
        if not found.isDefined():
            found = registry.lookupFunction(identifier(name, some("builtin"), some("system")))
    return found.get() if found.isDefined() and found.get().getSource() == "built-in" else None


def _expect_table_function(parts: list[str]) -> None:
    if len(parts) != 1 or parts[0].lower() not in _TABLE_FUNCTIONS:
        raise NotReadOnlyError(f"a call of {'.'.join(parts)}")


def _texts(names: Any) -> list[str]:
    return [str(name) for name in _elements(names)]


def _fields(node: Any) -> Iterator[Any]:
    return _each(node.productIterator())


def _elements(value: Any) -> Iterable[Any]:
    """Return the elements of a Scala collection, option or tuple. Other values have none."""
    if any(is_java(value, kind) for kind in _COLLECTIONS):
        return _each(value.iterator())
    return _fields(value) if is_java(value, "scala.Product") else ()


def _each(iterator: Any) -> Iterator[Any]:
    while iterator.hasNext():
        yield iterator.next()
