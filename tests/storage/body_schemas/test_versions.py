"""Schema conversion, compatibility and naming, without Spark."""

from dataclasses import replace

import pytest
from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.compatibility import incompatibilities
from commitlake.pipelines.storage.body_schemas.json_schema import from_json_schema
from commitlake.pipelines.storage.body_schemas.names import unique_view_name
from commitlake.pipelines.storage.body_schemas.operation import next_version
from commitlake.pipelines.storage.body_schemas.protobuf_bodies import normalize_descriptors
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError, SchemaVersion
from tests.storage.body_schemas.samples import descriptor_set

INT, LONG, TEXT = t.IntegerType(), t.LongType(), t.StringType()


def struct(**fields):
    return t.StructType([t.StructField(name, kind) for name, kind in fields.items()])


def version(fields):
    return SchemaVersion("T", 1, "json", "", 0, None, fields.json(), "topic_t")


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        (struct(a=INT), struct(b=TEXT, a=LONG), True),
        (struct(a=t.ArrayType(struct(x=INT))), struct(a=t.ArrayType(struct(x=INT, y=INT))), True),
        (struct(a=INT), struct(a=t.DecimalType(12, 2)), True),
        (struct(a=t.DecimalType(12, 2)), struct(a=t.DecimalType(12, 3)), False),
        (struct(a=LONG), struct(a=INT), False),
        (struct(a=INT), struct(a=TEXT), False),
        (struct(a=struct(x=INT, y=INT)), struct(a=struct(x=INT)), False),
        (struct(a=INT), struct(a=INT).add("b", INT, nullable=False), False),
    ],
)
def test_compatibility(old, new, is_compatible):
    assert (incompatibilities(version(old), version(new)) == []) is is_compatible


@pytest.mark.parametrize(
    ("fields", "changes"),
    [
        ({"a": "int64", "b": "int32"}, 0),
        ({"b": "int32", "a": "int32"}, 2),
        ({"a": "sint32", "b": "int32"}, 1),
    ],
)
def test_protobuf_fields_keep_their_number_and_encoding(fields, changes):
    def of(**fields):
        schema, name = normalize_descriptors(descriptor_set(**fields), "Order")
        return replace(version(struct(a=INT, b=INT)), format="protobuf", schema=schema, message_name=name)

    assert len(incompatibilities(of(a="int32", b="int32"), of(**fields))) == changes


def test_only_a_changed_schema_gets_a_version():
    first = version(struct(a=INT))
    assert next_version({"T": [first]}, replace(first, schema="reformatted", from_timestamp=5)) == first
    assert next_version({"T": [first]}, version(struct(a=INT, b=INT))).version == 2


def test_view_names_never_collide():
    names = []
    for topic in ("a-b", "a_b", "A%B", "status", "x" * 127, "x" * 126):
        names.append(unique_view_name(topic, names))
    assert names[0] == "topic_a_b"
    assert len({*names, "topic_status"}) == 7
    assert max(map(len, names)) == 128


def test_json_schema_types():
    document = {
        "$defs": {"Line": {"properties": {"sku": {"type": "string"}}}},
        "required": ["id", "at"],
        "properties": {
            "id": {"type": "integer"},
            "at": {"type": ["string", "null"], "format": "date-time"},
            "lines": {"type": "array", "items": {"$ref": "#/$defs/Line"}},
            "price": {"anyOf": [{"type": "number"}, {"type": "null"}]},
            "labels": {"type": "object"},
        },
    }
    fields = from_json_schema(document)
    assert fields.simpleString() == (
        "struct<id:bigint,at:timestamp,lines:array<struct<sku:string>>,price:double,labels:map<string,string>>"
    )
    assert [field.name for field in fields if not field.nullable] == ["id"]


@pytest.mark.parametrize("child", [{"$ref": "#/properties/a"}, {"$ref": "other.json"}, {"type": "text"}])
def test_unsupported_json_schema_is_rejected(child):
    with pytest.raises(InvalidSchemaError):
        from_json_schema({"properties": {"a": child}})
