"""The allowlist of parsed SQL nodes and functions. Syntax from a later Spark is rejected until it is reviewed.

Relies on Catalyst's private node classes, function registries and ExpressionInfo groups.
"""

from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm
from commitlake.pipelines.engine.spark_internals.plan_trees import Node, elements

_CATALYST = "org.apache.spark.sql.catalyst."
_EXPRESSIONS = f"{_CATALYST}expressions."

# Read-only plan nodes. A command among them is read-only if the nodes inside it are.
_PLANS = frozenset(
    (
        *(
            f"{_CATALYST}plans.logical.{name}"
            for name in (
                "Aggregate", "DescribeFunction", "Distinct", "Except", "Filter", "Generate", "GlobalLimit", "Intersect",
                "Join", "LateralJoin", "LimitAll", "LocalLimit", "LocalRelation", "NearestByJoin", "Offset",
                "OneRowRelation", "Pivot", "Project", "RepartitionByExpression", "Sample", "ShowFunctions", "Sort",
                "SubqueryAlias", "Union", "UnresolvedHint", "UnresolvedWith", "Unpivot", "WithWindowDefinition",
            )
        ),
        *(
            f"{_CATALYST}analysis.{name}"
            for name in (
                "CurrentNamespace$", "RelationTimeTravel", "ResolvedInlineTable", "UnresolvedEventTimeWatermark",
                "UnresolvedFunctionName", "UnresolvedHaving", "UnresolvedInlineTable", "UnresolvedQualify",
                "UnresolvedRelation", "UnresolvedSubqueryColumnAliases", "UnresolvedTVFAliases",
                "UnresolvedTableValuedFunction",
            )
        ),
        f"{_EXPRESSIONS}PipeOperator",
        "org.apache.spark.sql.execution.command.ExplainCommand",
        "org.apache.spark.sql.execution.command.ShowCollationsCommand",
    )
)  # fmt: skip
# Read-only placeholders that analysis resolves to expressions.
_UNRESOLVED = frozenset(
    f"{_CATALYST}analysis.{name}"
    for name in (
        "GetColumnByOrdinal", "MultiAlias", "NamedParameter", "PosParameter", "UnresolvedAlias", "UnresolvedAttribute",
        "UnresolvedExtractValue", "UnresolvedFunction", "UnresolvedGenerator", "UnresolvedOrdinal",
        "UnresolvedPipeAggregateOrdinal", "UnresolvedRegex", "UnresolvedStar", "UnresolvedStarExceptOrReplace",
        "UnresolvedStarWithColumns", "UnresolvedStarWithColumnsRenames",
    )
)  # fmt: skip

# Allowed function groups. The functions of the others are listed one by one, because some call Java or read files.
_GROUPS = frozenset(
    f"{name}_funcs"
    for name in (
        "agg", "array", "bitwise", "collection", "conditional", "conversion", "csv", "datetime", "generator", "hash", "json",
        "lambda", "map", "math", "predicate", "sketch", "st", "string", "struct", "url", "variant", "vector", "window",
    )
)  # fmt: skip
_FUNCTIONS = frozenset(
    (
        "aes_decrypt", "aes_encrypt", "assert_true", "current_catalog", "current_database", "current_path",
        "current_schema", "current_user", "hmac", "input_file_block_length", "input_file_block_start",
        "input_file_name", "monotonically_increasing_id", "raise_error", "session_user", "spark_partition_id", "to_avro",
        "try_aes_decrypt", "typeof", "user", "uuid", "version",
    )
)  # fmt: skip
_FAMILIES = ("approx_top_k_", "bitmap_", "hll_", "kll_sketch_", "theta_")
# Functions that are allowed unless their options name a file or URL, with the number of arguments before the options.
_OPTIONS_AT = {"from_avro": 2, "from_xml": 2, "schema_of_avro": 1, "schema_of_xml": 1, "to_xml": 1}
_FILE_OPTIONS = ("avroschemaurl", "rowvalidationxsdpath")
_TABLE_FUNCTIONS = frozenset(
    (
        "collations", "explode", "explode_outer", "inline", "inline_outer", "json_tuple", "posexplode", "posexplode_outer",
        "range", "sql_keywords", "stack", "variant_explode", "variant_explode_outer",
    )
)  # fmt: skip


class NotReadOnlyError(Exception):
    """The SQL text contains a statement or function that is not known to be read-only."""


def expect_read_only(spark: SparkSession, node: Node) -> None:
    """Raise NotReadOnlyError unless a plan or expression is on the allowlist. The nodes inside it need their own check."""
    # An expression has no side effects itself, because function calls are still unresolved names.
    is_expression = node.class_name.startswith(_EXPRESSIONS) and not node.is_plan
    if not (is_expression or node.class_name in _PLANS or node.class_name in _UNRESOLVED):
        raise NotReadOnlyError(node.kind)
    value = node.value
    if node.kind == "UnresolvedFunction":
        _expect_function(spark, elements(value.nameParts()), value.arguments())
    elif node.kind == "UnresolvedGenerator":
        _expect_function(spark, [str(value.name().unquotedString())], value.children())
    elif node.kind == "UnresolvedTableValuedFunction":
        name, _ = _built_in(spark, elements(value.name()), is_table_function=True)
        if name not in _TABLE_FUNCTIONS:
            raise NotReadOnlyError(f"a call of {name}")
    elif node.kind == "UnresolvedRelation" and value.isStreaming():
        raise NotReadOnlyError("a stream")


def expect_constant_text(spark: SparkSession, node: Node) -> None:
    """Raise NotReadOnlyError unless a node can be part of the name in IDENTIFIER.

    Spark evaluates the name again after it was checked, so it must not depend on anything else, not even on the time.
    """
    expect_read_only(spark, node)
    if node.kind == "UnresolvedFunction":
        is_constant = _built_in(spark, elements(node.value.nameParts()))[1] == "string_funcs"
    else:
        is_constant = node.kind == "Concat" or (
            node.kind == "Literal" and node.value.dataType().simpleString() in ("string", "int")
        )
    if not is_constant:
        raise NotReadOnlyError("an IDENTIFIER with more than literals and string functions")


def _expect_function(spark: SparkSession, parts: list[str], arguments: Any) -> None:
    name, group = _built_in(spark, parts)
    if name in _OPTIONS_AT:
        if not _has_harmless_options([*map(Node, elements(arguments))], _OPTIONS_AT[name]):
            raise NotReadOnlyError(f"a call of {name} whose options may name a file")
    elif name.startswith("xpath"):
        # Its parser loads a document's external DTD, and a path can read the JVM's properties.
        texts = [_literal_text(Node(each)) for each in elements(arguments)]
        if any(text is None or "<!DOCTYPE" in text or "system-property" in text for text in texts):
            raise NotReadOnlyError(
                f"a call of {name}, which reads any file or URL that a document names; use from_xml"
            )
    elif group not in _GROUPS and name not in _FUNCTIONS and not name.startswith(_FAMILIES):
        raise NotReadOnlyError(f"a call of {name}")


def _has_harmless_options(arguments: list[Node], index: int) -> bool:
    """Return whether the argument at `index` is absent, or a map whose keys are literals and take no file."""
    if any("Star" in each.kind or each.kind == "NamedArgumentExpression" for each in arguments):
        return False  # the options could be anywhere
    if len(arguments) <= index:
        return True
    options = arguments[index]
    if options.kind != "UnresolvedFunction" or elements(options.value.nameParts())[-1].lower() != "map":
        return False
    entries = [*map(Node, elements(options.value.arguments()))]
    keys = map(_literal_text, entries[::2])
    return not any("Star" in each.kind for each in entries) and all(
        key is not None and key.isascii() and key.lower() not in _FILE_OPTIONS for key in keys
    )


def _literal_text(node: Node) -> str | None:
    is_text = node.kind == "Literal" and node.value.dataType().simpleString() == "string"
    return str(node.value.toString()) if is_text else None


def _built_in(spark: SparkSession, parts: list[str], is_table_function: bool = False) -> tuple[str, str]:
    """Return the name and group of a built-in function. Raises NotReadOnlyError for any other, even of the same name."""
    java, state = jvm(spark), java_session(spark).sessionState()
    registry = state.tableFunctionRegistry() if is_table_function else state.functionRegistry()
    identifier, some = java.org.apache.spark.sql.catalyst.FunctionIdentifier, java.scala.Some
    *qualifier, name = (part.lower() for part in parts)
    # Built-in and temporary functions have separate namespaces, and a setting decides which one wins.
    is_built_in = qualifier in (["builtin"], ["system", "builtin"])
    namespaces = ["builtin"] if is_built_in else [] if qualifier else ["session", "builtin"]
    candidates = [identifier(name, some(each), some("system")) for each in namespaces]
    info = next(
        (found.get() for found in map(registry.lookupFunction, candidates) if found.isDefined()), None
    )
    if info is None or info.getSource() != "built-in":
        raise NotReadOnlyError(f"a call of {'.'.join(parts)}, which is not a built-in Spark function")
    return name, str(info.getGroup())
