"""A new schema keeps the physical names of a table, and brings the features that it needs."""

import pytest
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.delta_schemas import (
    feature_properties,
    physical_schema,
    stored_fields,
    with_mapping_of,
)

pytestmark = pytest.mark.quick


def field(name, kind, physical=None):
    return t.StructField(name, kind, True, physical and {"delta.columnMapping.physicalName": physical})


def nested(*fields):
    return t.MapType(t.StringType(), t.ArrayType(t.StructType(list(fields))))


def test_local_times_need_a_feature_at_any_depth():
    local, instant = (
        t.StructType([field("a", nested(field("at", kind)))])
        for kind in (t.TimestampNTZType(), t.TimestampType())
    )
    assert feature_properties(local) == {"delta.feature.timestampNtz": "supported"}
    assert feature_properties(instant) == {}


def test_existing_fields_keep_their_physical_names():
    number = t.LongType()
    stored = t.StructType([field("a", nested(field("b", number, "p2")), "p1"), field("gone", number, "p3")])
    wanted = t.StructType([field("new", number), field("a", nested(field("b", number), field("c", number)))])
    mapped = with_mapping_of(stored, wanted)
    assert mapped.simpleString() == wanted.simpleString()
    assert physical_schema(mapped).simpleString() == (
        "struct<new:bigint,p1:map<string,array<struct<p2:bigint,c:bigint>>>>"
    )
    assert (("a", "p1", "[value]", "[]", "b", "p2"), number) in {*stored_fields(mapped)} & {
        *stored_fields(stored)
    }
