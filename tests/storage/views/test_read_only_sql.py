"""The read-only check accepts Spark's query syntax and functions, and refuses files, Java calls and writes."""

import re

import pytest

from commitlake import BadInput
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.views.read_only_sql import QuerySession, expect_predicate, expect_query

TABLE = "SELECT 1 AS id, 'a' AS name, array(1, 2) AS items, named_struct('x', 1) AS s, '{\"k\": 1}' AS text"

FORMS = [
    "SELECT json_tuple(text, 'k', 'l') AS (k, l) FROM t",
    "SELECT posexplode(items) AS (at, item), id FROM t",
    "SELECT id, item FROM t, LATERAL explode(items) AS e(item)",
    "SELECT * FROM t LEFT JOIN LATERAL stack(1, id, name) AS s(a, b) ON true",
    "SELECT * FROM range(1, 9, 2) r(n) CROSS JOIN explode(collection => array(1)) AS e",
    "SELECT * FROM t LATERAL VIEW OUTER inline(array(s)) i AS x LATERAL VIEW explode(items) AS item",
    "SELECT * FROM VALUES (current_date, 1), (DATE '2020-01-01', 1 + 1) AS v(day, n)",
    "SELECT * FROM t AS u(a, b, c, d, e) NATURAL FULL JOIN (t LEFT ANTI JOIN t v USING (id))",
    "SELECT * EXCEPT (s.x, text), t.s.* FROM (SELECT *, named_struct('x', 1, 'y', 2) AS s FROM (SELECT text FROM t)) t",
    "SELECT id + 1 AS next, next * 2 FROM t ORDER BY ALL DESC NULLS LAST LIMIT ALL OFFSET 0",
    "SELECT id, name, count(*) FROM t GROUP BY GROUPING SETS ((name), ROLLUP (id)) HAVING count(*) > 0",
    "SELECT name, percentile_cont(0.5) WITHIN GROUP (ORDER BY id) FROM t GROUP BY ALL SORT BY 1",
    "SELECT first(id) IGNORE NULLS OVER w FROM t WINDOW w AS (ORDER BY id RANGE BETWEEN 1 PRECEDING AND CURRENT ROW)",
    "SELECT /*+ REPARTITION(2, id), REBALANCE, COALESCE(1) */ * FROM t CLUSTER BY id",
    "SELECT * FROM t TABLESAMPLE (BUCKET 1 OUT OF 2) DISTRIBUTE BY id",
    "SELECT * FROM t TABLESAMPLE (1 ROWS) WHERE (id, name) IN (SELECT 1, 'a') AND id IS DISTINCT FROM 2",
    "SELECT * FROM (SELECT 1 AS a, 2 AS b) UNPIVOT INCLUDE NULLS ((v, w) FOR n IN ((a, b) AS ab))",
    "WITH a(n) AS (WITH b AS (TABLE t) SELECT id FROM b) (TABLE a) MINUS (VALUES (2))",
    "FROM t SELECT name COLLATE UTF8_LCASE ILIKE 'A%' ESCAPE '/', items[0], s['x'], id BETWEEN 1 AND 2",
    "SELECT extract(YEAR FROM now()), timestampadd(DAY, 1, now()), trim(BOTH 'a' FROM 'ab'), position('a' IN 'b')",
    "SELECT current_user, user, current_schema(), current_timestamp, r'\\d', x'00', 1BD, INTERVAL '1 2' DAY TO HOUR",
    "SELECT aggregate(items, 0, (sum, each) -> sum + each), mask(name, lowerChar => '*') FROM t",
    "SELECT IDENTIFIER('i' || 'd'), IDENTIFIER(lower('UPPER'))(name), IDENTIFIER('s.x') FROM IDENTIFIER(trim('t'))",
    "WITH cte AS (TABLE t) SELECT id FROM IDENTIFIER('c' || 'te') AS u",
    "FROM t |> EXTEND 1 AS one |> SET id = id + 1 |> DROP s |> AS u |> SELECT u.name, id |> UNION ALL VALUES ('b', 3)",
    "FROM t |> JOIN t AS u USING (id) |> TABLESAMPLE (100 PERCENT) |> AGGREGATE count(*) GROUP BY 1 |> OFFSET 0",
    "SELECT from_xml('<a><b>1</b></a>', 'b INT', map('mode', 'FAILFAST')), to_xml(s) FROM t",
    "DESCRIBE FUNCTION EXTENDED upper",
    "SHOW SYSTEM FUNCTIONS LIKE 'upp*'",
    "WITH RECURSIVE r(n) MAX RECURSION LEVEL 5 AS (VALUES (1) UNION ALL SELECT n + 1 FROM r WHERE n < 3) TABLE r",
    "SELECT system.builtin.upper(name), builtin.abs(id) FROM t QUALIFY row_number() OVER (ORDER BY id) = 1",
    "SELECT t.id FROM t JOIN t AS u EXACT NEAREST 1 BY DISTANCE abs(t.id - u.id)",
    "SHOW COLLATIONS LIKE 'UTF8*'",
]  # fmt: skip
# The built-in functions that call Java, or read files or the logs of other jobs.
REFUSED_FUNCTIONS = (
    "from_protobuf",
    "java_method",
    "python_worker_logs",
    "reflect",
    "to_protobuf",
    "try_reflect",
)

JAVA = "reflect('java.lang.Math', 'abs', 1)"
REFUSED_EXPRESSIONS = [
    JAVA,
    "try_reflect('java.lang.Math', 'abs', 1)",
    "IDENTIFIER('reflect')('java.lang.Math', 'abs', 1)",
    "IDENTIFIER(reverse('dohtem_avaj'))('java.lang.Math', 'abs', 1)",
    "system.builtin.reflect('java.lang.Math', 'abs', 1)",
    f"IDENTIFIER('up' || 'per')({JAVA})",
    f"IDENTIFIER(upper({JAVA}))",
    "IDENTIFIER(IF(second(now()) < 61, 'upper', 'reflect'))('a')",
    "IDENTIFIER(substr(TIMESTAMP 'now', 1, 0) || 'upper')('a')",
    "default.upper('a')",
    "from_xml('<a/>', 'b INT', map('ROWVALIDATIONXSDPATH', 'a.xsd'))",
    "from_xml('<a/>', 'b INT', map('rowValidation' || 'XSDPath', 'a.xsd'))",
    "from_xml('<a/>', 'b INT', str_to_map('rowValidationXSDPath:a.xsd'))",
    "from_xml(*, map('rowValidationXSDPath', 'a.xsd'))",
    "schema_of_avro('{}', map('avroSchemaUrl', 'a.avsc'))",
    "xpath_string(body_text, 'a')",
    "xpath_string('<!DOCTYPE a SYSTEM \"a.dtd\"><a/>', 'a')",
    "xpath_string('<a/>', 'system-property(\"user.home\")')",
    "(SELECT TRANSFORM(1) USING 'cat')",
]
PLACES = [
    "SELECT {} AS (a, b)",
    "EXPLAIN SELECT {}",
    "EXPLAIN EXTENDED WITH unused AS (SELECT {}) SELECT 1",
    "SELECT * FROM explode(array({})) AS e(x)",
    "SELECT rank() OVER w FROM t WINDOW w AS (ORDER BY {})",
    "SELECT /*+ REPARTITION(1, upper({})) */ 1",
    "FROM t |> SET name = {}",
    "SELECT * FROM lake.t TIMESTAMP AS OF {}",
]


@pytest.fixture
def session(spark):
    return QuerySession(spark, {}, lambda name: spark.sql(TABLE) if name == "t" else None)


def error_code(check, *arguments):
    try:
        check(*arguments)
    except BadInput as refused:
        return refused.code
    return None


@pytest.mark.slow
def test_query_syntax_means_what_it_means_in_spark(spark, session):
    plain = cloned(spark)
    plain.sql(TABLE).createTempView("t")
    assert [(code, each) for each in FORMS if (code := error_code(session.rows, each))] == []
    assert [each for each in FORMS if session.rows(each).schema != plain.sql(each).schema] == []


@pytest.mark.slow
def test_examples_of_built_in_functions_are_accepted(spark):
    examples = set()
    for row in spark.sql("SHOW SYSTEM FUNCTIONS").collect():
        lines = spark.sql(f"DESCRIBE FUNCTION EXTENDED `{row[0]}`").collect()
        text = "\n".join(line[0] for line in lines)
        found = re.findall(r"(?s)\n +> ((?:SELECT|WITH|FROM)\b.*?)(?:;\s*\n|\n(?= *>))", text)
        if not found and row[0].isidentifier() and row[0] != "case":
            found = [f"SELECT `{row[0]}`(a)"]
        examples |= {(row[0], each) for each in found}
    assert len(examples) > 800
    codes = {(name, each): error_code(expect_query, spark, each) for name, each in examples}
    refused = {example for example, code in codes.items() if code == "SQL_NOT_READ_ONLY"}
    assert refused == {(name, each) for name, each in examples if name in REFUSED_FUNCTIONS}
    assert [*codes.values()].count(None) > 800


@pytest.mark.parametrize("expression", REFUSED_EXPRESSIONS)
def test_java_calls_and_files_are_refused(spark, expression):
    assert error_code(expect_query, spark, f"SELECT {expression}") == "SQL_NOT_READ_ONLY"
    assert error_code(expect_predicate, spark, "--where", f"{expression} = 'a'") == "SQL_NOT_READ_ONLY"


@pytest.mark.parametrize("place", PLACES)
def test_every_clause_is_checked(spark, place):
    codes = [error_code(expect_query, spark, place.format(each)) for each in ("upper('a')", JAVA)]
    assert codes == [None, "SQL_NOT_READ_ONLY"]


@pytest.mark.parametrize(
    "statement",
    [
        "EXPLAIN INSERT INTO t VALUES (1)",
        "EXPLAIN COST DROP TABLE t",
        "EXPLAIN EXPLAIN CREATE TABLE u AS SELECT 1",
        "EXPLAIN EXECUTE IMMEDIATE 'DROP TABLE t'",
        "INSERT INTO IDENTIFIER('t' || '') VALUES (1)",
        "DROP TABLE IDENTIFIER('t' || '')",
        "CREATE TEMPORARY VIEW IDENTIFIER('u' || '') AS SELECT 1",
        "CACHE TABLE IDENTIFIER('t' || '')",
        "USE IDENTIFIER('default' || '')",
        "SHOW FUNCTIONS IN default",
        "SELECT TRANSFORM(id) USING 'cat' FROM t |> LIMIT 1",
        f"SELECT '${{a',{JAVA.replace(' ', '')},'}}'",
    ],
)
def test_commands_are_refused(session, statement):
    assert error_code(session.rows, statement) == "SQL_NOT_READ_ONLY"


@pytest.mark.parametrize(
    "statement",
    [
        "EXPLAIN TABLE text.`a.txt`",
        "TABLE IDENTIFIER('text' || '.`a.txt`')",
        "SELECT * FROM delta.`a` VERSION AS OF 0",
        "FROM t |> SET id = (SELECT count(*) FROM default.mine)",
        "WITH `default.mine` AS (SELECT 1) TABLE default.mine",
        "WITH a AS (TABLE b), b AS (SELECT 1) TABLE a",
        "WITH a AS (TABLE a) TABLE a",
    ],
)
def test_other_tables_and_files_are_refused(session, statement):
    assert error_code(session.rows, statement) == "SQL_UNKNOWN_TABLE"


@pytest.mark.parametrize("statement", ["SELECT :unbound", "SELECT IDENTIFIER('a b' || '')"])
def test_mistakes_are_not_called_side_effects(session, statement):
    assert error_code(session.rows, statement) == "INVALID_SQL"


def test_predicates_take_the_same_syntax(spark):
    for predicate in (
        "EXISTS (SELECT 1 FROM explode(keys) AS k(key) WHERE key = 'a')",
        "IDENTIFIER('ta' || 'gs') = current_user()",
        "from_xml(body_text, 'id INT').id = 1",
    ):
        assert error_code(expect_predicate, spark, "--where", predicate) is None
    assert (
        error_code(expect_predicate, spark, "--where", "1 IN (TABLE IDENTIFIER('t' || ''))") == "INVALID_SQL"
    )
