"""fastjson's references are resolved or reported, and never read as NULL."""

import json

import pytest
from pyspark.sql.types import StructType

from commitlake.pipelines.storage.body_schemas.json_references import PRODUCER_SETTING
from commitlake.pipelines.storage.body_schemas.widening import widen
from tests.storage.body_schemas.decoders import assert_decodes, history_of
from tests.storage.body_schemas.test_widening import shape

PLACE = "STRUCT<city: STRING, n: DECIMAL(38, 0)>"
SCHEMA = (
    f"a {PLACE}, b {PLACE}, places ARRAY<{PLACE}>, more ARRAY<{PLACE}>, map MAP<STRING, STRING>, text STRING"
)
CITY = {"city": "杭州 😀", "n": 10**30 + 1}


def ref(path):
    return {"$ref": path}


def body(**fields):
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False)


def test_references_have_the_value_at_their_path(spark):
    expected = {
        body(a=CITY, b=ref("$.a")): {"a": CITY, "b": CITY},
        json.dumps({"a": CITY, "b": ref("$.a")}): {"a": CITY, "b": CITY},
        body(places=[CITY, ref("$.places[0]")]): {"places": [CITY, CITY]},
        body(a=CITY, places=[ref("$.a")], more=ref("$.places"), b=ref("$.a")): {
            "a": CITY,
            "b": CITY,
            "places": [CITY],
            "more": [CITY],
        },
        body(未读={"k": "v"}, map=ref("$.未读")): {"map": {"k": "v"}},
        body(x=[1.50], text=ref("$.x")): {"text": "[1.5]"},
        body(a=CITY | {"parent": ref("$")}): {"a": CITY},
        body(text=ref("$")): {"text": '{"$ref":"$"}'},
        body(text=body(a=ref("$.b")), b=CITY): {"text": '{"a":{"$ref":"$.b"}}', "b": CITY},
        body(map=ref("#/definitions/a"), a=ref("users")): {"map": ref("#/definitions/a"), "a": {}},
    }
    unresolved = [
        *(body(b=ref(path)) for path in ("$", "..", "@", "$.none", "$.b", "$.m.a\\.b")),
        *(body(**{name: ref("$")}) for name in ("places", "map")),
        body(places=[CITY, ref("..")]),
        body(text='{"city":"no"}', b=ref("$.text")),
        body(m={"1": CITY}, b=ref("$.m[1]")),
    ]
    assert_decodes(
        spark, history_of(spark, "json", SCHEMA), expected | dict.fromkeys(unresolved, PRODUCER_SETTING)
    )


def test_references_cannot_multiply_a_body_without_bound(spark):
    levels = {"l0": [1] * 100} | {f"l{n}": [ref(f"$.l{n - 1}")] * 100 for n in range(1, 8)}
    assert (
        widen(StructType(), shape([body(**levels)])).fields["l1"].dataType.simpleString()
        == "array<array<bigint>>"
    )
    history = history_of(spark, "json", f"l7 {'ARRAY<' * 8}INT{'>' * 8}")
    assert_decodes(spark, history, {body(**levels): PRODUCER_SETTING})


def test_only_a_recorded_schema_reads_references_as_data(spark):
    (recorded,) = history_of(spark, "json", "a STRUCT<city: STRING>, b STRUCT<city: STRING, `$ref`: STRING>")
    copied, cyclic = body(a={"city": "Ulm"}, b=ref("$.a")), body(b=ref("$"))
    as_data = {copied: {"a": {"city": "Ulm"}, "b": ref("$.a")}, cyclic: {"b": ref("$")}}
    assert_decodes(spark, [recorded], as_data | {body(b={}, a=ref("$.b")): '"$.b"'})
    # Release 0.4 inferred such schemas.
    resolved = {
        copied: {"a": {"city": "Ulm"}, "b": {"city": "Ulm"}},
        cyclic: "the field b is a fastjson $ref",
    }
    assert_decodes(spark, [recorded.as_inferred(0)], resolved)


@pytest.mark.quick
def test_references_are_not_inferred_as_fields():
    bodies = [
        body(a={"n": 1, "owner": ref("$")}, b=ref("$.a"), tags=["x"], copy=ref("$.tags"), doc=ref("#/a")),
        body(tags=ref("$.unknown")),
    ]
    widened = widen(StructType(), shape(bodies))
    assert widened.fields.simpleString() == (
        "struct<a:struct<n:bigint>,b:struct<n:bigint>,tags:array<string>,copy:array<string>,doc:struct<$ref:string>>"
    )
    assert [each.partition(",")[0] for each in widened.left_out if "$ref" in each] == ["a.owner", "b.owner"]
