"""Schema conversion, compatibility and naming, without Spark."""

from dataclasses import replace

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet
from pyspark.sql import types as t

from commitlake import BadInput
from commitlake.pipelines.storage.body_schemas.compatibility import ambiguities, incompatibilities
from commitlake.pipelines.storage.body_schemas.json_schema import from_json_schema
from commitlake.pipelines.storage.body_schemas.names import unique_view_name
from commitlake.pipelines.storage.body_schemas.operation import next_version
from commitlake.pipelines.storage.body_schemas.options import BodyOptions
from commitlake.pipelines.storage.body_schemas.protobuf_schemas import normalize_descriptors
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError, SchemaVersion
from tests.storage.body_schemas.samples import avro_record, avro_schema, descriptor_set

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


def avro_version(registry_id=None, **fields):
    options = BodyOptions(framing="confluent", registry_id=registry_id)
    return replace(version(struct(a=INT)), format="avro", schema=avro_schema(**fields)).with_options(options)


def enum(*symbols):
    return {"type": "enum", "name": "Status", "symbols": list(symbols)}


def logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


@pytest.mark.parametrize(
    ("old", "new", "is_accepted"),
    [
        (enum("A", "B"), enum("A", "B", "C"), True),
        (enum("A", "B"), enum("A", "C", "B"), False),
        (enum("A", "B"), enum("A"), False),
        (enum("A"), "string", True),
        (["null", enum("A", "B")], ["null", enum("B", "A")], False),
        ({"type": "map", "values": enum("A", "B")}, {"type": "map", "values": enum("B", "A")}, False),
        (
            logical("bytes", "decimal", precision=9, scale=2),
            logical("bytes", "decimal", precision=20, scale=2),
            True,
        ),
        (
            logical("bytes", "decimal", precision=9, scale=2),
            logical("bytes", "decimal", precision=20, scale=4),
            False,
        ),
        (logical("long", "timestamp-millis"), logical("long", "timestamp-micros"), False),
        (logical("int", "time-millis"), logical("long", "time-micros"), False),
        ("int", "long", True),
        ("string", logical("string", "uuid"), True),
        (["null", "int"], ["int", "null"], False),
        ("int", ["null", "int"], False),
        (["int"], ["null", "int"], False),
        (["int"], ["int", "null"], True),
        (avro_record("R", x="int", y="int"), avro_record("R", y="int", x="int"), False),
        (avro_record("R", x="int", y="int"), avro_record("R", x="int", z="int", y="int"), True),
    ],
)
def test_avro_change_must_not_reinterpret_bytes(old, new, is_accepted):
    assert (ambiguities([avro_version(a=old)], avro_version(a=new)) == []) is is_accepted
    assert ambiguities([avro_version(1, a=old)], avro_version(2, a=new)) == []
    assert ambiguities([avro_version(1, a=old)], avro_version(1, a=new)) != []


def test_avro_references_are_resolved_in_their_namespace():
    def of(*symbols):
        inner = {**avro_record("Inner", first=enum(*symbols), again="Status"), "namespace": "shop"}
        return avro_version(inner=inner, outer="shop.Status")

    changes = ambiguities([of("A", "B")], of("B", "A"))
    assert [change.split()[2] for change in changes] == ["inner.first", "inner.again", "outer"]


@pytest.mark.parametrize("change", [{"default_value": "1"}, {"oneof_index": 0}])
def test_absent_protobuf_field_keeps_its_value(change):
    descriptors = FileDescriptorSet.FromString(descriptor_set(a="int32"))
    descriptors.file[0].message_type[0].field[0].MergeFrom(FieldDescriptorProto(**change))
    old, new = (
        replace(version(struct(a=INT)), format="protobuf", schema=schema, message_name=name)
        for schema, name in (
            normalize_descriptors(each, None)
            for each in (descriptor_set(a="int32"), descriptors.SerializeToString())
        )
    )
    assert incompatibilities(old, new) == ["Order.a changed the value that it has when it is absent"]


def test_missing_protobuf_import_is_named():
    descriptors = FileDescriptorSet.FromString(descriptor_set(a="int32"))
    descriptors.file[0].dependency.append("money.proto")
    with pytest.raises(InvalidSchemaError, match=r"money\.proto"):
        normalize_descriptors(descriptors.SerializeToString(), None)


@pytest.mark.parametrize(
    ("kind", "options", "is_compatible"),
    [
        (t.TimestampType(), {"unquoted_keys": True, "allow_rounding": True}, True),
        (t.ArrayType(t.TimestampType()), {"time_zone": "Asia/Shanghai"}, False),
        (t.TimestampType(), {"epoch_unit": "milliseconds"}, False),
        (INT, {"time_zone": "Asia/Shanghai", "epoch_unit": "milliseconds"}, True),
        (INT, {"charset": "gbk"}, False),
        (INT, {"framing": "confluent"}, False),
    ],
)
def test_options_must_not_change_existing_values(kind, options, is_compatible):
    old = version(struct(a=kind))
    assert (incompatibilities(old, old.with_options(BodyOptions(**options))) == []) is is_compatible


@pytest.mark.parametrize(
    ("format", "options", "code"),
    [
        *(("json", {"time_zone": zone}, "INVALID_OPTION") for zone in ("CST", "", "Asia", "../x", "+8'", 8)),
        ("json", {"charset": "big5"}, "INVALID_OPTION"),
        ("json", {"epoch_unit": "ms"}, "INVALID_OPTION"),
        ("json", {"unquoted_keys": "no"}, "INVALID_OPTION"),
        ("json", {"encoding": "gbk"}, "INVALID_OPTION"),
        ("avro", {"framing": "confluent", "registry_id": 2**31}, "INVALID_OPTION"),
        ("avro", {"registry_id": 1}, "CONFLICTING_OPTIONS"),
        ("avro", {"charset": "gbk"}, "CONFLICTING_OPTIONS"),
        ("protobuf", {"framing": "rocketmq"}, "CONFLICTING_OPTIONS"),
    ],
)
def test_invalid_option_is_rejected(format, options, code):
    with pytest.raises(BadInput) as rejected:
        BodyOptions().updated(options, format)
    assert rejected.value.code == code
