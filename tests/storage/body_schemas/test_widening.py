"""How an inferred schema follows its bodies. No Spark is needed."""

import json

import pytest
from pyspark.sql.types import StructType

from commitlake.pipelines.lake.topics.expired_values import shape_of
from commitlake.pipelines.storage.body_schemas.shapes import summarize
from commitlake.pipelines.storage.body_schemas.widening import unknown_parts, widen


def shape(bodies, known=None):
    reduce = None if known is None else unknown_parts(known)
    return summarize([body.encode() for body in bodies], None, reduce).root


def one_by_one(bodies):
    """Widen after each body as a refresh does, which examines all bodies again before it changes a type."""
    fields = StructType()
    for count, body in enumerate(bodies, 1):
        if widen(fields, shape([body], fields)).fields != fields:
            fields = widen(fields, shape(bodies[:count], fields), shape(bodies[:count])).fields
    return fields


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["1", "2.5"], "double"),
        (["2.5", "1"], "double"),
        (["9007199254740993", "2.5"], "decimal(38,1)"),
        (["1", "18446744073709551615"], "decimal(38,0)"),
        (["1", "18446744073709551615", "0.25"], "decimal(38,2)"),
        (["0.1234567890123456789012", "0.5"], "decimal(38,22)"),
        (["0.30000000000000004", "1e-7", "NaN"], "double"),
        (["1", '"A-2"', "3"], "string"),
        (["2.5", '"12.50"', '"3"'], "double"),
        (["1", '"9007199254740993"'], "bigint"),
        (["1", '"-0.5"'], "double"),
        (["1", '"18446744073709551615"'], "decimal(38,0)"),
        (["[1]", '["2", 3]'], "array<bigint>"),
        (['"10115"', '"80331"'], "string"),
        *(
            (["1", '"2"', f'"{text}"'], "string")
            for text in ("007", "-0", "+1", "12e3", "1.", "1\\n", "", "9" * 39)
        ),
        (["true", "1"], "string"),
        (['{"a": 1}', "[1]"], "string"),
        (["null", "7"], "bigint"),
        (["[]", "[null]", "[1]", "[1.5]"], "array<double>"),
        (["{}", '{"a": null}', '{"a": 1}', '{"b": {"c": true}}'], "struct<a:bigint,b:struct<c:boolean>>"),
        (['[{"a": 1}]', '[{"b": "x"}, {"a": "y"}]'], "array<struct<a:string,b:string>>"),
        (['{"1001": 1}', '{"1002": 2.5}'], "map<string,double>"),
        ([f'{{"sku{n}": {n}}}' for n in range(25)], "map<string,bigint>"),
    ],
)
def test_type_does_not_depend_on_the_rounds(values, expected):
    bodies = [f'{{"v": {value}}}' for value in values]
    at_once = widen(StructType(), shape(bodies)).fields
    assert one_by_one(bodies).simpleString() == at_once.simpleString() == f"struct<v:{expected}>"


@pytest.mark.parametrize("value", ["9007199254740993", '"9007199254740993"', '"0.1234567890123456789"'])
def test_double_becomes_text_rather_than_round(value):
    assert one_by_one(['{"v": 0.5}', f'{{"v": {value}}}']).simpleString() == "struct<v:string>"


def test_fields_without_values_wait_and_new_ones_come_last():
    fields = one_by_one(['{"b": 1, "none": null, "empty": [], "bare": {}}', '{"a": 1, "b": 2}'])
    assert fields.names == ["b", "a"]


def test_wide_struct_stays_a_struct():
    wide = {f"f{n}": "x" for n in range(30)}
    fields = one_by_one([json.dumps({"v": wide}), json.dumps({"v": wide | {"more": "y"}})])
    assert fields["v"].dataType.names == [*wide, "more"]


def test_impossible_columns_are_reported():
    widened = widen(one_by_one(['{"userId": 1}']), shape(['{"userid": 2, "": 3, "${x}": 4, "ok": 5}']))
    assert (widened.fields.names, len(widened.left_out)) == (["userId", "ok"], 3)


def test_top_level_fields_are_limited():
    widened = widen(one_by_one(['{"id": 1}']), shape([json.dumps({f"k{n}": n for n in range(1000)})]))
    assert (len(widened.fields), len(widened.left_out)) == (1000, 1)


def in_rounds(*rounds):
    """Widen as refreshes do, which repeat it until nothing changes. Return the last result."""
    fields = StructType()
    for bodies in ([json.dumps(each) for each in messages] for messages in rounds):
        while (widened := widen(fields, shape(bodies, fields))).fields != fields:
            fields = widened.fields
    return widened


@pytest.mark.parametrize("per_round", [1, 30, 1200])
def test_ids_as_top_level_keys_get_few_columns(per_round):
    bodies = [{"type": 1, f"sku-{n}": n} for n in range(10, 1209)]
    bodies.append({"type": "stock", "sku-5000": 1, "address2": "x"})
    widened = in_rounds(*(bodies[at : at + per_round] for at in range(0, len(bodies), per_round)))
    others = {each.name: each.dataType.typeName() for each in widened.fields if "sku" not in each.name}
    assert (others, len(widened.fields), len(widened.left_out)) == (
        {"type": "string", "address2": "string"},
        102,
        1,
    )


def test_wide_records_and_many_kinds_of_events_get_every_column():
    wide = {f"f{n}": n for n in range(300)}
    assert in_rounds([wide], [wide] * 9 + [wide | {"f300": 1}]).fields.names == [*wide, "f300"]
    events = [{"type": "x", first + second: 1} for first in "abcdefghijklmno" for second in "abcdefghijklmno"]
    assert len(in_rounds(events).fields) == 226


def test_known_values_are_not_summarized():
    body = '{"id": 1, "price": 2.5, "tags": ["a"], "buyer": {"vip": true}}'
    assert shape([body], one_by_one([body])).fields == {}


def type_after(known_values, new_values, is_established):
    """Return the type of the field v after more values. The test of establishment records its questions."""
    known = widen(StructType(), shape(f'{{"v": {each}}}' for each in known_values)).fields
    asked = []

    def answer(path, strays):
        asked.append((path, strays))
        return is_established

    found = shape((f'{{"v": {each}}}' for each in new_values), known)
    return widen(known, found, is_established=answer).fields["v"].dataType.simpleString(), asked


@pytest.mark.parametrize(
    ("known", "new", "kept", "path"),
    [
        ("1", ['"n/a"'], "bigint", ("v",)),
        ("1", ['"n/a"', "2.5"], "double", ("v",)),
        ("1", ['"n/a"', '"2.5"'], "double", ("v",)),
        ("true", ["1"], "boolean", ("v",)),
        ("[1]", ['["n/a"]'], "array<bigint>", ("v", None)),
        ('{"a": 1}', ['"none"'], "struct<a:bigint>", ("v",)),
        ('{"a": 1}', ['{"a": "n/a"}'], "struct<a:bigint>", ("v", "a")),
    ],
)
def test_established_column_keeps_its_type(known, new, kept, path):
    assert type_after([known], new, True) == (kept, [(path, 1)])
    assert "string" in type_after([known], new, False)[0]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["1"] * 200 + ['"n/a"'], "bigint"),
        (["1"] * 99 + ['"n/a"'], "string"),
        (["1"] * 200 + ['"A-1"'] * 100, "string"),
        (['"10115"'] * 200 + ['"007"', "1"], "string"),
    ],
)
def test_new_column_ignores_a_few_strays_among_many_values(values, expected):
    fields = widen(StructType(), shape(f'{{"v": {each}}}' for each in values)).fields
    assert fields["v"].dataType.simpleString() == expected


def test_text_of_expired_rows_is_no_stray():
    found = shape(['{"v": 1}'] * 200)
    found.merge(shape_of(StructType().add("v", "string"), iter(())))
    assert widen(StructType(), found).fields["v"].dataType.simpleString() == "string"
