"""A Protobuf column has the value that the protobuf library wrote, or the body has an error."""

import random
import struct
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf import duration_pb2, message_factory, timestamp_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from pyspark.sql.types import StructType

from commitlake.pipelines.storage.body_schemas.operation import next_version
from tests.storage.body_schemas.decoders import assert_decodes, decode, history_of
from tests.storage.body_schemas.samples import descriptor_set, protobuf_body

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
RANGES = {
    **{
        f"{kind}{bits}": (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)
        for kind in ("int", "sint", "sfixed")
        for bits in (32, 64)
    },
    **{f"{kind}{bits}": (0, 2**bits - 1) for kind in ("uint", "fixed") for bits in (32, 64)},
}


def random_value(rng, kind):
    if kind in RANGES:
        return rng.choice([0, *RANGES[kind], rng.randint(*RANGES[kind])])
    if kind in ("float", "double"):
        (number,) = struct.unpack(kind[0], rng.randbytes(struct.calcsize(kind[0])))
        return rng.choice([0.0, float("-inf"), float("nan"), number, number])
    choices = {"bool": [False, True], "string": ["", "é\0测😀"], "bytes": [b"", rng.randbytes(3)]}
    return rng.choice(choices[kind])


def with_times(symbols=("NEW", "PAID")):
    """Describe shop.Order with a Timestamp `at`, a repeated Duration `waits` and an enum `status`."""
    descriptors = FileDescriptorSet()
    for module in (timestamp_pb2, duration_pb2):
        module.DESCRIPTOR.CopyToProto(descriptors.file.add())
    imports = [file.name for file in descriptors.file]
    file = descriptors.file.add(name="order.proto", package="shop", syntax="proto3", dependency=imports)
    status = file.enum_type.add(name="Status")
    for number, name in enumerate(symbols):
        status.value.add(name=name, number=number)
    fields = file.message_type.add(name="Order").field
    fields.add(
        name="at",
        number=1,
        type="TYPE_MESSAGE",
        type_name=".google.protobuf.Timestamp",
        label="LABEL_OPTIONAL",
    )
    fields.add(
        name="waits",
        number=2,
        type="TYPE_MESSAGE",
        type_name=".google.protobuf.Duration",
        label="LABEL_REPEATED",
    )
    fields.add(name="status", number=3, type="TYPE_ENUM", type_name=".shop.Status", label="LABEL_OPTIONAL")
    return descriptors.SerializeToString()


def test_every_scalar_at_its_extremes(spark):
    rng, kinds = random.Random(1), [*RANGES, "float", "double", "bool", "string", "bytes"]
    descriptors = FileDescriptorSet.FromString(descriptor_set(**{f"one_{kind}": kind for kind in kinds}))
    for number, kind in enumerate(kinds, start=100):
        fields = descriptors.file[0].message_type[0].field
        fields.add(name=f"many_{kind}", number=number, type=f"TYPE_{kind.upper()}", label="LABEL_REPEATED")
    order = message_factory.GetMessages(descriptors.file)["shop.Order"]
    records = [
        {f"one_{kind}": random_value(rng, kind) for kind in kinds}
        | {f"many_{kind}": [random_value(rng, kind) for _ in range(rng.randrange(3))] for kind in kinds}
        for _ in range(200)
    ]
    history = history_of(spark, "protobuf", descriptors.SerializeToString())
    assert_decodes(spark, history, {order(**each).SerializeToString(): each for each in records})


def test_fixed_integers_are_unsigned(spark):
    descriptors = FileDescriptorSet.FromString(descriptor_set(n="fixed32"))
    order = descriptors.file[0].message_type[0]
    entry = order.nested_type.add(name="SizesEntry", options={"map_entry": True})
    entry.field.add(name="key", number=1, type="TYPE_FIXED32", label="LABEL_OPTIONAL")
    entry.field.add(name="value", number=2, type="TYPE_FIXED64", label="LABEL_OPTIONAL")
    order.field.add(
        name="sizes",
        number=2,
        type="TYPE_MESSAGE",
        type_name=".shop.Order.SizesEntry",
        label="LABEL_REPEATED",
    )
    schema = descriptors.SerializeToString()
    records = [
        {"n": 1, "sizes": {2: 3}},
        {"n": 2**32 - 1, "sizes": {}},
        {"n": 0, "sizes": {2**31: 2**64 - 1}},
    ]
    bodies = [protobuf_body(schema, **each) for each in records]
    (version,) = history_of(spark, "protobuf", schema)
    assert_decodes(
        spark, [version], {**dict(zip(bodies, records, strict=True)), bodies[0] * 2: "same key twice"}
    )
    # As release 0.2 recorded it.
    signed = replace(version, spark_schema=StructType.fromDDL("n INT, sizes MAP<INT, BIGINT>").json())
    results = [records[0], "record the schema again to widen it: 4294967295", "2147483648"]
    assert_decodes(spark, [signed], dict(zip(bodies, results, strict=True)))
    assert next_version({"T": [signed]}, version).version == 2


def test_times_are_exact_or_an_error(spark):
    rng, schema = random.Random(2), with_times()
    expected = {}
    for _ in range(100):
        at = EPOCH + timedelta(microseconds=rng.randrange(-62_000_000_000 * 10**6, 253_000_000_000 * 10**6))
        wait = timedelta(microseconds=rng.randint(-1, 1) * rng.randrange(315_576_000_000 * 10**6))
        expected[protobuf_body(schema, at=at, waits=[wait])] = {"at": at, "waits": [wait], "status": "NEW"}
    nanos = protobuf_body(schema, at={"seconds": 1, "nanos": 1001})
    expected |= {
        protobuf_body(schema, at={}, status=1): {"at": EPOCH, "waits": [], "status": "PAID"},
        protobuf_body(schema, at={"seconds": -62135596800}): {"waits": [], "status": "NEW"},
        nanos: "at is more precise than microseconds, which needs --allow-rounding: 1 s, 1001 ns",
        protobuf_body(schema, waits=[{"nanos": -1}]): "waits is more precise",
        protobuf_body(schema, at={"seconds": 1798077600123}): "9999",
        # Multiplied by 1,000, these seconds wrap around to zero.
        protobuf_body(schema, at={"seconds": 2**61}): "9999",
        protobuf_body(schema, waits=[{"seconds": 2**61}]): "too long",
    }
    history = history_of(spark, "protobuf", schema, (schema, {"allow_rounding": True}))
    assert_decodes(spark, history[:1], expected)
    rounded = {"at": EPOCH + timedelta(seconds=1, microseconds=1), "waits": [], "status": "NEW"}
    assert_decodes(spark, history, {nanos: rounded})


def test_unrecorded_enum_value_keeps_its_number(spark):
    old, new = with_times(), with_times(symbols=["NEW", "PAID", "SENT"])
    history, body = history_of(spark, "protobuf", old, new), protobuf_body(new, status=2)
    assert [decode(spark, each, [body])[0][-1] for each in (history[:1], history)] == [
        "UNKNOWN_ENUM_VALUE_Status_2",
        "SENT",
    ]


@pytest.mark.parametrize("stored_ms", [150, 250])
def test_widening_keeps_values(spark, stored_ms):
    rng, kinds, expected = random.Random(3), ("int", "uint", "sint"), {}
    schemas = {bits: descriptor_set(**{f"a_{kind}": f"{kind}{bits}" for kind in kinds}) for bits in (32, 64)}
    for bits, schema in schemas.items():
        records = [{f"a_{kind}": random_value(rng, f"{kind}{bits}") for kind in kinds} for _ in range(40)]
        expected |= {protobuf_body(schema, **each): each for each in records}
    assert_decodes(spark, history_of(spark, "protobuf", *schemas.values()), expected, stored_ms)


def test_confluent_header_names_the_version_and_type(spark):
    old, new = descriptor_set(id="int32"), descriptor_set(id="int32", paid="bool")
    history = history_of(
        spark, "protobuf", (old, {"framing": "confluent", "registry_id": 7}), (new, {"registry_id": 8})
    )
    body = protobuf_body(old, id=5)
    expected = {
        b"\0\0\0\0\x07\0" + body: {"id": 5},
        b"\0\0\0\0\x08\0" + body: {"id": 5, "paid": False},
        b"\0\0\0\0\x08\x02\0": {"id": 0, "paid": False},
        b"\0\0\0\0\x08\x02\x02" + body: "another Protobuf message type",
        b"\0\0\0\0\x09\0" + body: "--registry-id 9",
        body: "does not start with a Confluent",
    }
    assert_decodes(spark, history, expected)
    assert_decodes(
        spark,
        history_of(spark, "protobuf", old),
        {b"\0\0\0\0\x07\0" + body: "--framing confluent --registry-id 7"},
    )


def test_proto2_string_that_is_not_utf8_is_an_error(spark):
    descriptors = FileDescriptorSet.FromString(descriptor_set(name="string"))
    descriptors.file[0].ClearField("syntax")
    history = history_of(spark, "protobuf", descriptors.SerializeToString())
    assert_decodes(spark, history, {b"\x0a\x02ok": {"name": "ok"}, b"\x0a\x02\xb2\xe2": "0A02B2E2"})
