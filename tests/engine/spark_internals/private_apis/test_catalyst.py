"""Private APIs of Catalyst's expressions and parser, and of PySpark's Arrow support."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyspark.errors import PySparkTypeError, PySparkValueError
from pyspark.sql import functions as F
from pyspark.sql.types import IntegerType, StructType

from commitlake.pipelines.engine.spark_internals import (
    arrow,
    catalyst,
    jvm,
    parser,
    plan_trees,
    prepared,
    projections,
    pushed_filters,
    read_only,
    sessions,
)
from commitlake.pipelines.engine.spark_internals.column_uses import ColumnUse
from commitlake.pipelines.errors import BadInput

pytestmark = pytest.mark.quick

NO_END = np.full(1, 2**62, np.int64)


def evaluate(spark, column):
    return spark.range(1).select(column.alias("value")).collect()[0]["value"]


def test_arrow_row_limited_batches(spark):
    """Uses the settings maxRecordsPerBatch and maxBytesPerBatch of Arrow."""

    def sizes(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield pa.RecordBatch.from_pydict({"rows": [batch.num_rows]})

    spark.conf.set(arrow.MAX_RECORDS_PER_BATCH, 1)
    with arrow.row_limited_batches(spark, 1):
        rows = spark.range(0, 150, 1, 1).mapInArrow(sizes, "rows long").collect()
    assert [row.rows for row in rows] == [100, 50]


def test_arrow_over_columns(spark):
    """Uses annotations, from which `arrow_udf` infers the kind of a function."""

    def doubled(numbers: Any) -> Any:
        return pa.array([2 * number.as_py() for number in numbers])

    assert evaluate(spark, arrow.over_columns(doubled, "long", F.lit(21).cast("long"))) == 42


def test_arrow_arrow_schema():
    """Uses to_arrow_schema of pyspark.sql."""
    assert arrow.arrow_schema(StructType().add("number", IntegerType())) == pa.schema({"number": pa.int32()})


def test_arrow_table_of():
    """Uses to_arrow_schema and _make_type_verifier of pyspark.sql."""
    schema = StructType().add("number", IntegerType())
    assert arrow.table_of([(1,), {}], schema).to_pylist() == [{"number": 1}, {"number": None}]
    with pytest.raises(TypeError):
        arrow.table_of([(1.5,)], schema)


def test_arrow_frame_of(spark):
    """Uses to_arrow_schema and _make_type_verifier of pyspark.sql."""
    columns = "number int, map map<string,string>, names array<string>, bytes binary, real double"
    rows = [(1, {"a": "b"}, ["c", None], b"\x00", 0.5), {"number": 2}]
    found = arrow.frame_of(spark, rows, columns)
    assert (
        found.schema.simpleString()
        == "struct<number:int,map:map<string,string>,names:array<string>,bytes:binary,real:double>"
    )
    assert [tuple(row) for row in found.collect()] == [rows[0], (2, None, None, None, None)]
    assert "PythonRDD" not in found._jdf.queryExecution().toRdd().toDebugString()
    for value in (1.5, 1.0, True, "7", 2**31):
        with pytest.raises((PySparkTypeError, PySparkValueError)):
            arrow.frame_of(spark, [(value,)], "number int")
    with pytest.raises(BadInput, match="UTF-8"):
        arrow.frame_of(spark, [("\udcff",)], "name string")


def test_catalyst_hive_hash(spark):
    """Uses Catalyst's HiveHash."""
    assert evaluate(spark, catalyst.hive_hash(F.lit("ab"))) == 31 * 97 + 98


def test_catalyst_string_hash(spark):
    """Uses Catalyst's Invoke on java.lang.String."""
    assert evaluate(spark, catalyst.string_hash(F.lit("ü"))) == 252


def test_catalyst_is_ascii(spark):
    """Uses UTF8String.isFullAscii."""
    assert evaluate(spark, F.array(catalyst.is_ascii(F.lit("u")), catalyst.is_ascii(F.lit("ü")))) == [
        True,
        False,
    ]


def test_catalyst_runtime_literal(spark):
    """Uses Decimal.toLong, called by Invoke while a task runs."""
    assert evaluate(spark, catalyst.runtime_literal(2**63 - 1)) == 2**63 - 1


def test_catalyst_number_of(spark):
    """Uses UTF8String.split, GenericArrayData and ArrayBasedMapData.toJavaMap."""
    assert evaluate(spark, catalyst.number_of(["a", "ü"], F.lit("ü"))) == 1


def test_catalyst_search(spark):
    """Uses Catalyst's StaticInvoke and a long[] as Literal, filled by Platform.copyMemory."""
    assert evaluate(spark, catalyst.search(np.array([3, 5], np.int64), F.lit(5).cast("long"))) == 1


def test_catalyst_number_at(spark):
    """Uses UnsafeArrayData.fromPrimitiveArray as Literal."""
    assert evaluate(spark, catalyst.number_at(np.array([3, 5], np.int64), F.lit(1))) == 5


def test_catalyst_running_counter(spark):
    """Uses an object in a Literal, of which every task gets a copy of its own."""
    counter = catalyst.running_counter(np.array([10], np.int64), NO_END, F.lit(0), F.col("id"))
    rows = spark.range(0, 4, 1, 2).select(counter.alias("value")).collect()
    assert [row.value for row in rows] == [10, 10, 10, 12]


def test_catalyst_counter_overflow(spark):
    """Uses the JVM's message for an index outside an array."""
    beyond = catalyst.running_counter(np.array([10], np.int64), NO_END, F.lit(1), F.lit(1).cast("long"))
    with pytest.raises(Exception, match="out of bounds") as failed:
        evaluate(spark, beyond)
    assert catalyst.counter_overflow(failed.value) is not None


def test_catalyst_after_last(spark):
    """Uses commons-lang's StringUtils, Guava's Strings and UTF8String.fromString."""
    assert evaluate(spark, catalyst.after_last(F.lit(";k=a;k=b;"), "k=", ";")) == "b"


def test_parser_reads_of_query(spark):
    """Uses Catalyst's parsePlan, the classes it makes, and the groups of ExpressionInfo."""
    query = (
        "WITH w AS (SELECT * FROM a.b) SELECT upper(x), count(*) FROM w JOIN c USING (x) GROUP BY ALL LIMIT 1"
    )
    assert parser.reads_of_query(spark, query).relations == {"a.b", "c"}
    with pytest.raises(read_only.NotReadOnlyError, match="reflect"):
        parser.reads_of_query(spark, "SELECT reflect('java.lang.System', 'exit', 1)")


def parsed(spark, expression):
    return jvm.java_session(spark).sessionState().sqlParser().parseExpression(expression)


def test_column_uses_column_uses(spark):
    """Uses the unresolved attributes, aliases, functions and filters of Catalyst's parser."""
    query = "SELECT A.b AS c, explode(items) AS item, upper(d) FROM t WHERE e > 0"
    assert set(parser.reads_of_query(spark, query).column_uses) == {
        ColumnUse(("a", "b"), ("c",), is_plain=True),
        ColumnUse(("items",), ("item",), is_plain=True, decides_rows=True),
        ColumnUse(("d",)),
        ColumnUse(("e",), decides_rows=True),
        ColumnUse((), ("t",), is_plain=True),
    }


def test_plan_trees_walk(spark):
    """Uses the fields of TreeNode, which include the subqueries that are not children."""
    nodes = plan_trees.walk(parsed(spark, "EXISTS (WITH w AS (TABLE a) SELECT 1)"))
    assert {node.kind for node in nodes if node.is_plan} >= {"OneRowRelation", "UnresolvedRelation"}


def test_plan_trees_walk_skips_only_literals(spark):
    """Uses In.inSetConvertible, and that the tested value is the first field."""

    def kinds(expression):
        return [node.kind for node in plan_trees.walk(parsed(spark, expression))]

    assert kinds("a IN (1, -2, 'x', NULL, DATE '2026-01-01')") == kinds("a IN (1)")
    assert kinds("1") == ["Literal"]
    for expression in ("f(a) IN (1, 2)", "a IN (1, f(2))", "a IN (1, (SELECT f(2)))"):
        assert "UnresolvedFunction" in kinds(expression)
    nodes, new = list(plan_trees.walk(parsed(spark, "old IN (1, 2)"))), parsed(spark, "new")
    result = plan_trees.rewritten(spark, nodes, lambda node, _: new if node.parent is nodes[0] else None)
    assert result.equals(parsed(spark, "new IN (1, 2)"))


def test_plan_trees_elements(spark):
    assert plan_trees.elements(parsed(spark, "a.`b.c`").nameParts()) == ["a", "b.c"]


def test_plan_trees_rewritten(spark):
    """Uses makeCopy, and Scala's sequences, maps, options and tuples."""
    template = (
        "(WITH w AS (SELECT CASE WHEN true THEN 1 ELSE {0} END FROM t TABLESAMPLE (1 PERCENT) REPEATABLE (7)) "
        "SELECT 2, {0} FROM w WINDOW x AS (ORDER BY {0}))"
    )
    nodes = list(plan_trees.walk(parsed(spark, template.format("old"))))
    new = parsed(spark, "new")
    result = plan_trees.rewritten(
        spark, nodes, lambda node, _: new if node.kind == "UnresolvedAttribute" else None
    )
    names = [node.value.name() for node in plan_trees.walk(result) if node.kind == "UnresolvedAttribute"]
    assert names == ["new"] * 3


def test_read_only_expect_read_only(spark):
    read_only.expect_read_only(spark, plan_trees.Node(parsed(spark, "upper(a)")))
    with pytest.raises(read_only.NotReadOnlyError, match="java_method"):
        read_only.expect_read_only(spark, plan_trees.Node(parsed(spark, "java_method(a)")))


def test_read_only_expect_constant_text(spark):
    read_only.expect_constant_text(spark, plan_trees.Node(parsed(spark, "'a' || 'b'")))
    with pytest.raises(read_only.NotReadOnlyError, match="IDENTIFIER"):
        read_only.expect_constant_text(spark, plan_trees.Node(parsed(spark, "now()")))


def test_parser_supplies_tables(spark):
    """Uses SubqueryAlias, Dataset.ofRows and the builders of IDENTIFIER."""
    query = parser.reads_of_query(spark, "SELECT IDENTIFIER('a.b' || '.id') FROM IDENTIFIER('a' || '.b')")
    assert query.rows(lambda *_: spark.sql("VALUES (7) AS t(id)")).first().id == 7


def test_parser_rejects_temporary_function_with_built_in_name(spark):
    session = sessions.cloned(spark)
    session.udf.register("soundex", lambda text: text)
    with pytest.raises(read_only.NotReadOnlyError, match="not a built-in"):
        parser.reads_of_query(session, "SELECT soundex('a')")
    assert parser.reads_of_query(spark, "SELECT soundex('a')").relations == set()


def test_parser_accepts_sketches_and_qualify(spark):
    queries = [
        "SELECT hll_sketch_estimate(hll_sketch_agg(x)) FROM t",
        "SELECT x FROM t QUALIFY row_number() OVER (ORDER BY x) = 1",
    ]
    assert all(parser.reads_of_query(spark, query).relations == {"t"} for query in queries)


def test_parser_reads_of_expression(spark):
    """Uses Catalyst's parseExpression."""
    assert parser.reads_of_expression(spark, "x IN (SELECT y FROM t)").relations == {"t"}


def test_parser_is_too_deep(spark):
    """Uses the stack overflow of Catalyst's parser."""
    overflow = jvm.jvm(spark).java.lang.StackOverflowError()
    failure = ValueError()
    failure._origin = overflow  # type: ignore[attr-defined]
    assert parser.is_too_deep(failure)


@pytest.mark.parametrize(
    ("query", "ids"),
    [
        ("SELECT * FROM input WHERE ID BETWEEN 2 AND 3 AND other = 0", [2, 3]),
        ("SELECT id, count(*) FROM input GROUP BY id HAVING id = 1 OR id = 4", [1, 4]),
        ("SELECT (SELECT max(other) FROM input WHERE id = 0) FROM input WHERE id > 3", [0, 4]),
        ("WITH a AS (TABLE input) SELECT * FROM a x JOIN a y USING (id) WHERE x.id < 2", [0, 1]),
        ("SELECT * FROM input WHERE id > 2 AND id < 4 AND other < unix_millis(now())", [3, 4]),
        ("SELECT * FROM input WHERE unix_millis(now()) - id > 1000", None),
        ("SELECT * FROM input WHERE id > (SELECT max(id) FROM range(3)) AND id < 4", [0, 1, 2, 3]),
        ("SELECT * FROM input WHERE id = 1 OR other = 0", None),
        ("SELECT * FROM input WHERE id > rand()", None),
        ("SELECT * FROM (SELECT * FROM input LIMIT 3) WHERE id = 1", None),
        ("SELECT (SELECT count(*) FROM input) FROM input WHERE id = 1", None),
        ("SELECT 1", None),
    ],
)
def test_stand_in_finds_the_rows_that_a_query_needs(spark, query, ids):
    """Uses LogicalRDD, Filter, TreePattern, UnresolvedAttribute.quoted and ExpressionUtils.column."""
    session = sessions.cloned(spark)
    stand_in = pushed_filters.StandIn(session, "id long, other long")
    stand_in.rows.createOrReplaceTempView("input")
    condition = stand_in.condition_in(session.sql(query), ["id"])
    found = None if condition is None else [row.id for row in session.range(5).where(condition).collect()]
    assert found == ids


def test_pushed_filters_is_deterministic(spark):
    """Uses QueryPlan.deterministic."""
    conditions = ("id > 1", "id < unix_millis(now())", "rand() < 0.5")
    assert [pushed_filters.is_deterministic(spark.range(3).where(each)) for each in conditions] == [
        True,
        True,
        False,
    ]


def test_projections_placeholder(spark):
    """Uses internalCreateDataFrame, UnsafeProjection, FilterEvaluatorFactory and ArrowConverters."""
    rows = pa.table({"id": [1, 2, 3]})
    query = projections.placeholder(spark, rows.schema).where("id > 1").selectExpr("id * 2 AS doubled")
    sessions.make_active(spark)
    assert projections.Projections.of(query).apply(rows).to_pydict() == {"doubled": [4, 6]}


def test_prepared_query_reads_other_rows(spark):
    """Uses LocalRelation.fromExternalRows, transformUpWithSubqueries and Dataset.ofRows."""

    def orders(*rows):
        return arrow.frame_of(spark, rows, "id long, items array<string>")

    inputs = {"orders": orders(), "limits": arrow.frame_of(spark, [(1,)], "lowest long")}
    text = """WITH kept AS (SELECT * FROM {orders} WHERE id >= (SELECT max(lowest) FROM {limits}))
        SELECT id, size(filter(items, it -> it <> '')), (SELECT count(*) FROM {orders})
        FROM kept JOIN (SELECT id FROM {orders}) USING (id) ORDER BY id"""
    query = prepared.PreparedQuery(spark.sql(text, **inputs), inputs)
    two = orders((0, []), (1, ["a", ""]))
    assert query.collect({"orders": two}) == [(1, 1, 2)]
    assert query.collect({"orders": two, "limits": arrow.frame_of(spark, [(0,)], "lowest long")}) == [
        (0, 0, 2),
        (1, 1, 2),
    ]
    assert query.collect({}) == []
