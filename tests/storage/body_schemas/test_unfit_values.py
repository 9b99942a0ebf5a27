"""A value that does not fit is NULL and is named, and every other value of its body is kept."""

import json
import re
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.parser import reads_of_query
from commitlake.pipelines.storage.body_schemas.decoding import typed_view_sql
from commitlake.pipelines.storage.body_schemas.unfit_fields import FieldRead, fields_behind, has_unfit
from tests.storage.body_schemas.decoders import differences, history_of, messages_of, typed
from tests.storage.body_schemas.samples import (
    avro_body,
    avro_schema,
    descriptor_set,
    protobuf_body,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]

SCHEMA = (
    "id INT NOT NULL, note STRING, price DECIMAL(6, 2), a DOUBLE, b DOUBLE, c DOUBLE, d DOUBLE, at TIMESTAMP, "
    "days ARRAY<DATE>, buyer STRUCT<name: STRING, zip: INT, tags: ARRAY<STRING>>, "
    "lines ARRAY<STRUCT<n: INT NOT NULL, price: DECIMAL(6, 2), grid: ARRAY<ARRAY<INT>>>>, "
    "fees MAP<STRING, DECIMAL(6, 2)>, places MAP<STRING, STRUCT<zip: INT>>"
)
TEXT = '["😀", "\\"{"]'
# The parts of a body, the values that are kept, and the fields that its error names.
CASES = [
    ({"id": "x", "a": 1}, {"id": None, "a": 1.0}, ["id"]),
    ({"id": None, "a": 1}, {"id": None, "a": 1.0}, ["id"]),
    ({"price": 1.005, "a": 1, "c": 2**53 + 1, "d": "x"}, {"a": 1.0}, ["c", "d", "price"]),
    ({"at": "0001-01-01T00:00:01Z", "price": "x", "b": 2}, {"b": 2.0}, ["at", "price"]),
    ({"days": ["2026-01-31", "+58948-01-01", "x"]}, {"days": [date(2026, 1, 31), None, None]}, ["days"]),
    ({"buyer": {"name": "ann", "zip": "SW1A 1AA"}}, {"buyer": {"name": "ann"}}, ["buyer.zip"]),
    (
        {"lines": [{"n": 1, "price": 0.001}, None, {"price": 2}]},
        {"lines": [{"n": 1}, None, {"price": Decimal(2)}]},
        ["lines.n", "lines.price"],
    ),
    ({"fees": {"a": 1, "b": 0.001}}, {"fees": {"a": Decimal(1)}}, ["fees"]),
    # An object or array is something else.
    ({"buyer": [], "note": TEXT, "days": "[]", "a": 0.1}, {"note": TEXT, "a": 0.1}, ["buyer", "days"]),
    ({"buyer": "", "note": {"z": 1.5, "a": ["{😀"]}}, {"note": '{"z":1.5,"a":["{😀"]}'}, ["buyer"]),
    ({"buyer": {"tags": {}, "name": None, "zip": 7}}, {"buyer": {"zip": 7}}, ["buyer.tags"]),
    (
        {"lines": [7, {"grid": [[1, "x"], 2, None, [3]], "n": 1}], "b": 2},
        {"lines": [None, {"n": 1, "grid": [[1, None], None, None, [3]]}], "b": 2.0},
        ["lines", "lines.grid"],
    ),
    ({"places": {"[a": 1, "b": {"zip": 2}}}, {"places": {"b": {"zip": 2}}}, ["places"]),
    ({"buyer": {"$ref": "$"}, "a": 1}, {"a": 1.0}, ["buyer"]),
    # A producer has truncated an emoji.
    ({"note": "cut \ud83d", "buyer": {"name": "😀?"}}, {"buyer": {"name": "😀?"}}, ["note"]),
    ({"fees": {"\ude00": 1}, "unknown": "\ud83d", "note": "\\ud83d"}, {"note": "\\ud83d"}, ["fees"]),
]


def outcomes(view):
    """Return the values of each row, and the sorted fields that its error names."""
    rows = view.toArrow().to_pylist(maps_as_pydicts="strict")
    return rows, [sorted(re.findall(r"(?:^|; )the field (\S+)", row.pop("body_error") or "")) for row in rows]


def test_json(spark):
    history = history_of(spark, "json", SCHEMA)
    bodies = [json.dumps({"id": 1} | parts) for parts, _, _ in CASES]
    messages_of(spark, bodies).selectExpr("*", "payload AS body", "0 AS sys_flag").createTempView("unfit")
    try:
        registered = spark.sql(typed_view_sql(history, "unfit", ["topic"])).drop("message")
    finally:
        spark.catalog.dropTempView("unfit")
    for view in (typed(spark, history, bodies), registered):
        rows, named = outcomes(view)
        assert differences(bodies, rows, [{"id": 1} | kept for _, kept, _ in CASES]) == []
        assert named == [fields for _, _, fields in CASES]


def test_invalid_json_has_no_values(spark):
    bodies = ['{"id": 1, "days": 7', '{"id": 1, "days": 7} x', '{"id": 1, "days": 7, "a": tru}', '"{}"', "[]"]
    rows = typed(spark, history_of(spark, "json", "id INT, days ARRAY<DATE>"), bodies).collect()
    assert [(row.id, "not a JSON object" in row.body_error) for row in rows] == [(None, True)] * len(bodies)


def test_repeated_key_and_interval(spark):
    history = history_of(spark, "json", "id INT, fees MAP<STRING, DOUBLE>, wait INTERVAL DAY")
    view = typed(spark, history, ['{"fees": {"a": 1, "a": 2}, "wait": "soon", "id": 1}'])
    assert outcomes(view) == ([{"id": 1, "fees": None, "wait": None}], [["fees", "wait"]])


def test_avro(spark):
    times = {"type": "array", "items": {"type": "long", "logicalType": "timestamp-millis"}}
    history = history_of(spark, "avro", avro_schema(id="int", city="string", times=times))
    body = avro_body(7, 1) + b"\xff" + avro_body(2, 0, 10**18 // 1000, 0)
    kept = {"id": 7, "city": None, "times": [datetime(1970, 1, 1, tzinfo=UTC), None]}
    assert outcomes(typed(spark, history, [body])) == ([kept], [["city", "times"]])


def test_protobuf(spark):
    descriptors = descriptor_set(id="int32", n="fixed32")
    (version,) = history_of(spark, "protobuf", descriptors)
    # Release 0.2 recorded this type.
    signed = replace(version, spark_schema=t.StructType.fromDDL("id INT, n INT").json())
    view = typed(spark, [signed], [protobuf_body(descriptors, id=7, n=2**32 - 1)])
    assert outcomes(view) == ([{"id": 7, "n": None}], [["n"]])


def test_fields_behind_a_column(spark):
    fields = t.StructType.fromDDL(
        "id INT, zip INT, message STRING, buyer STRUCT<id: INT, Zip: INT>, m MAP<STRING, STRUCT<n: INT>>, "
        "lines ARRAY<STRUCT<sku: INT, n: INT>>"
    )
    expected = {
        "id AS k, zip FROM t": "id",
        "buyer.zip AS k, buyer FROM t": "buyer.Zip",
        "coalesce(t.id, 0) AS k, zip + 1 AS z FROM t WHERE body_message = 'a'": "id message",
        "o.buyer.id AS k FROM t AS o": "buyer.id",
        "m.key.n AS k FROM t": "m",
        "message.keys AS k, * FROM t": "",
        "x AS k FROM (SELECT message, zip, buyer.id + id AS x FROM t)": "buyer.id id",
        "id AS k FROM (SELECT message, buyer.* FROM t)": "buyer.id id",
        "item.sku AS k FROM t LATERAL VIEW explode(lines) AS item": "lines.sku lines[]",
        "sku AS k FROM t LATERAL VIEW OUTER inline(lines) l": "lines.sku lines[]",
        "inline(lines) AS (k, n) FROM t": "lines",
        "transform(lines, x -> x.n + zip)[0] AS k FROM t": "lines zip",
        "id AS k FROM t WHERE exists(lines, x -> x.n > 0)": "id lines.n lines[]",
        "hash(*) AS k FROM t": "buyer id lines m message zip",
        "k FROM (SELECT id, message FROM t) AS s (k, message)": "buyer id lines m message zip",
    }

    def behind(query):
        reads = fields_behind(
            reads_of_query(spark, f"SELECT {query}").column_uses, [FieldRead(("k",))], fields
        )
        return {".".join(each.path) + ("" if each.reads_inside else "[]") for each in reads}

    assert {query: " ".join(sorted(behind(query))) for query in expected} == expected


def test_error_concerns_a_field_or_its_container(spark):
    errors = [
        None,
        "the body is empty",
        "the field a is",
        "the field ab is; the field a.b is",
        "the field a.c is",
    ]
    rows = spark.createDataFrame([(each,) for each in errors], "body_error string")
    reads = [[], [FieldRead(("a",))], [FieldRead(("a",), reads_inside=False)], [FieldRead(("a", "b"))]]
    found = rows.select(*(has_unfit(each).cast("int") for each in reads)).collect()
    assert found == [(0, 0, 0, 0), (0, 1, 1, 1), (0, 1, 1, 1), (0, 1, 0, 1), (0, 1, 0, 0)]
