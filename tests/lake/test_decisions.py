"""Names, definitions and truncation decisions, without Spark."""

import pytest
from pyspark.sql import types as t

from commitlake import BadInput
from commitlake.pipelines.lake.targets.columns import RESERVED, only_adds_fields, portable_schema
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.position import Position, truncated_to

pytestmark = pytest.mark.quick


def struct(*names, **typed):
    fields = {**dict.fromkeys(names, t.LongType()), **typed}
    return t.StructType([t.StructField(name, data_type) for name, data_type in fields.items()])


def test_unsafe_names_are_replaced_at_any_depth():
    schema = portable_schema(
        struct("a b", "", "Message_Offset", items=t.ArrayType(struct("x=1"))), None, RESERVED
    )
    assert schema.names == ["a_b", "_", "Message_Offset_2", "items"]
    assert schema["items"].dataType.elementType.names == ["x_1"]


def test_added_field_does_not_take_an_existing_column():
    existing = portable_schema(struct("a-b", nested=struct("c d")))
    grown = portable_schema(struct("a_b", "a-b", nested=struct("c_d", "c d")), existing)
    assert grown.names == ["a_b_2", "a_b", "nested"]
    assert grown["nested"].dataType.names == ["c_d_2", "c_d"]
    assert portable_schema(struct("a_b", "a-b", nested=struct("c_d", "c d")), grown) == grown


@pytest.mark.parametrize("data_type", [t.NullType(), t.DayTimeIntervalType(), t.VariantType(), struct()])
def test_unportable_type_is_rejected(data_type):
    with pytest.raises(BadInput) as failed:
        portable_schema(struct(value=t.ArrayType(data_type)))
    assert failed.value.code == "INVALID_TARGET_COLUMN"


def test_widening_needs_new_files():
    old = struct(items=t.ArrayType(struct(n=t.IntegerType())))
    assert only_adds_fields(old, struct("id", items=t.ArrayType(struct("m", n=t.IntegerType()))))
    assert not only_adds_fields(old, struct(items=t.ArrayType(struct("n"))))


def test_omitted_options_keep_their_values():
    stored = Definition("T").with_options(select=" id ", upsert_key="ID, region", partition_by="none")
    assert stored == Definition("T", "id", ("id", "region"), "", ())
    assert Definition.from_json(stored.to_json()).with_options() == stored
    assert stored.with_options(select="", upsert_key=["id"]).changed_options(stored) == [
        "--select",
        "--upsert-key",
    ]


def test_default_partitioning():
    assert Definition("T").partition_columns == ("message_date",)
    assert Definition("T", upsert_key=("id",)).partition_columns == ()
    assert Definition("T").with_options(partition_by="message_date").changed_options(Definition("T")) == []


@pytest.mark.parametrize(
    ("options", "code"),
    [({"delete_where": "gone"}, "CONFLICTING_OPTIONS"), ({"upsert_key": "id,ID"}, "INVALID_OPTION")],
)
def test_invalid_options(options, code):
    with pytest.raises(BadInput) as failed:
        Definition("T").with_options(**options)
    assert failed.value.code == code


@pytest.mark.parametrize(
    ("truncations", "expected"),
    [([(5, 10)], None), ([(6, 100)], None), ([(9, 10)], None), ([(6, 70), (8, 40)], 40)],
    ids=["already applied", "at the position", "pending", "lowest of two"],
)
def test_truncated_to(truncations, expected):
    assert truncated_to(Position(offset=100, append_seq=5), truncations, append_seq=8) == expected
