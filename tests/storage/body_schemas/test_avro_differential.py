"""An Avro column has the value that fastavro wrote, through every accepted schema change, or the body has an error."""

import io
import json
import random
import struct
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import fastavro
import pytest

from commitlake import BadInput
from commitlake.pipelines.storage.body_schemas.options import BodyOptions
from tests.storage.body_schemas.decoders import assert_decodes, decode_to_dicts, differences, history_of
from tests.storage.body_schemas.samples import avro_record, avro_schema

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]


def encode(schema, record):
    out = io.BytesIO()
    fastavro.schemaless_writer(out, json.loads(schema), record)
    return out.getvalue()


def logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


def decimal(precision, scale, size=None):
    fixed = {"type": "fixed", "name": f"Fixed{precision}", "size": size} if size else {}
    return {**logical("bytes", "decimal", precision=precision, scale=scale), **fixed}


def enum(*symbols):
    return {"type": "enum", "name": "Status", "symbols": list(symbols)}


def integers(bits):
    edges = [0, -1, 2 ** (bits - 1) - 1, -(2 ** (bits - 1))]
    return lambda rng: rng.choice([*edges, *(rng.getrandbits(rng.randrange(1, bits)) for _ in range(4))])


def floats(code):
    edges = [-0.0, float("inf"), float("nan")]
    return lambda rng: rng.choice(
        [*edges, *struct.unpack(f"3{code}", rng.randbytes(3 * struct.calcsize(code)))]
    )


def decimals(precision, scale):
    largest = 10**precision - 1
    return lambda rng: Decimal(
        f"{rng.choice([0, largest, -largest, rng.randint(-largest, largest)])}e-{scale}"
    )


def times(unit_us, zone):
    first, last = datetime(1, 1, 3, tzinfo=zone), datetime.max.replace(tzinfo=zone)
    steps = (last - first) // timedelta(microseconds=unit_us)
    return lambda rng: first + timedelta(microseconds=unit_us * rng.choice([0, steps, rng.randrange(steps)]))


def texts(rng):
    return "".join(rng.choices("a\0é测😀", k=rng.randrange(5)))


TYPES = [
    ("boolean", lambda rng: rng.random() < 0.5),
    ("int", integers(32)),
    ("long", integers(64)),
    ("float", floats("f")),
    ("double", floats("d")),
    ("string", texts),
    ("bytes", lambda rng: rng.randbytes(rng.randrange(5))),
    ({"type": "fixed", "name": "Hash", "size": 3}, lambda rng: rng.randbytes(3)),
    (enum("NEW", "PAID"), lambda rng: rng.choice(["NEW", "PAID"])),
    (decimal(18, 2), decimals(18, 2)),
    (decimal(38, 10), decimals(38, 10)),
    (decimal(9, 9, size=4), decimals(9, 9)),
    (logical("string", "uuid"), lambda rng: str(uuid.UUID(int=rng.getrandbits(128)))),
    (
        logical("int", "date"),
        lambda rng: rng.choice([date.min, date.max, date(1582, 10, 10), date(2026, 1, 31)]),
    ),
    (logical("long", "timestamp-millis"), times(1000, UTC)),
    (logical("long", "timestamp-micros"), times(1, UTC)),
    (logical("long", "local-timestamp-millis"), times(1000, None)),
    (logical("long", "local-timestamp-micros"), times(1, None)),
    # Spark has no type for these, so the column is the number that was written.
    (logical("long", "timestamp-nanos"), integers(64)),
    (logical("long", "local-timestamp-nanos"), integers(64)),
    (logical("int", "time-millis"), lambda rng: rng.randrange(86_400_000)),
    (logical("long", "time-micros"), lambda rng: rng.randrange(86_400_000_000)),
    (["null", "string"], lambda rng: rng.choice([None, texts(rng)])),
    (["int", "long"], integers(64)),
    (
        {"type": "map", "values": {"type": "array", "items": "long"}},
        lambda rng: {texts(rng): [integers(64)(rng)]},
    ),
]


def test_every_type_at_its_extremes(spark):
    rng = random.Random(1)
    schema = avro_schema(**{f"f{n}": kind for n, (kind, _) in enumerate(TYPES)})
    records = [{f"f{n}": values(rng) for n, (_, values) in enumerate(TYPES)} for _ in range(200)]
    assert_decodes(spark, history_of(spark, "avro", schema), {encode(schema, each): each for each in records})


def lines(**fields):
    return {"type": "array", "items": avro_record("Line", **fields)}


def small_lines(rng, **more):
    return [{"sku": texts(rng), **more} for _ in range(rng.randrange(3))]


def longs_beyond_int(rng):
    return rng.choice([2**31, 2**33 + 5, integers(64)(rng)])


# For each change: the old and new type, and their values.
SAME_ENCODING = [
    ("int", "long", integers(32), longs_beyond_int),
    (enum("NEW"), enum("NEW", "PAID"), lambda rng: "NEW", lambda rng: rng.choice(["NEW", "PAID"])),
    (decimal(9, 2), decimal(30, 2), decimals(9, 2), decimals(30, 2)),
]
OTHER_ENCODING = [
    ("float", "double", floats("f"), floats("d")),
    ("int", "double", integers(32), floats("d")),
    ("long", decimal(21, 2), integers(64), decimals(21, 2)),
    (
        lines(sku="string"),
        lines(sku="string", n="int"),
        small_lines,
        lambda rng: small_lines(rng, n=rng.randrange(3)),
    ),
]


@pytest.mark.parametrize("stored_ms", [150, 250, 350])
def test_versions_that_only_append_are_never_ambiguous(spark, stored_ms):
    rng, expected = random.Random(2), {}
    schemas = [
        avro_schema(**{f"f{n}": change[side] for n, change in enumerate(SAME_ENCODING)}, **more)
        for side, more in [(0, {}), (1, {}), (1, {"note": ["null", "string"]})]
    ]
    for version, schema in enumerate(schemas):
        for _ in range(50):
            record = {f"f{n}": change[2 + min(version, 1)](rng) for n, change in enumerate(SAME_ENCODING)}
            record |= {"note": rng.choice([None, texts(rng)])} if version == 2 else {}
            expected[encode(schema, record)] = record
    assert_decodes(spark, history_of(spark, "avro", *schemas), expected, stored_ms)


@pytest.mark.parametrize(("old", "new", "old_values", "new_values"), OTHER_ENCODING)
def test_other_changes_are_exact_or_ambiguous(spark, old, new, old_values, new_values):
    rng = random.Random(3)
    schemas = [avro_schema(value=kind, rest="string") for kind in (old, new)]
    bodies, expected = [], []
    for schema, values in zip(schemas, (old_values, new_values), strict=True):
        for _ in range(150):
            record = {"value": values(rng), "rest": texts(rng)}
            bodies.append(encode(schema, record))
            expected.append({**record, "value": float(record["value"])} if new == "double" else record)
    decoded = decode_to_dicts(spark, history_of(spark, "avro", *schemas), bodies)
    unread = differences(bodies, decoded, expected)
    assert [each for each in unread if "several versions" not in each[1]] == []
    assert len(unread) < len(bodies) / 10


def test_long_that_a_double_would_round_is_an_error(spark):
    old, new = avro_schema(n="long"), avro_schema(n="double")
    expected = {
        encode(old, {"n": n}): result for n, result in [(2**60, {"n": 2.0**60}), (2**60 + 1, "round")]
    }
    assert_decodes(
        spark, history_of(spark, "avro", old, new), {**expected, encode(old, {"n": 2**63 - 1}): "round"}
    )


def test_inserted_symbol_and_changed_scale_never_misread(spark):
    old = avro_schema(status=enum("NEW", "PAID"), amount=decimal(10, 2))
    new = avro_schema(status=enum("NEW", "CANCELLED", "PAID"), amount=decimal(12, 4))
    paid = {"status": "PAID", "amount": Decimal("19.99")}
    with pytest.raises(BadInput, match=r"enum status.*amount changed") as rejected:
        history_of(spark, "avro", old, new)
    assert rejected.value.code == "BODY_SCHEMA_INCOMPATIBLE"
    # Release 0.2 accepted this history.
    recorded = [history_of(spark, "avro", each)[0].with_options(BodyOptions()) for each in (old, new)]
    assert_decodes(spark, recorded, {encode(old, paid): "several versions", encode(new, paid): paid})


@pytest.mark.parametrize(
    ("framing", "ids", "header"),
    [
        ("confluent", (7, 100_001), lambda number: b"\0" + number.to_bytes(4)),
        ("rocketmq", (2**57 + 1, 2**57 + 2), lambda number: encode('"bytes"', number.to_bytes(8))),
    ],
)
def test_header_id_chooses_the_version(spark, framing, ids, header):
    old = avro_schema(status=enum("NEW", "PAID"), amount=decimal(10, 2))
    new = avro_schema(amount=decimal(12, 4), status=enum("NEW", "CANCELLED", "PAID"))
    paid = {"status": "PAID", "amount": Decimal("19.99")}
    history = history_of(
        spark, "avro", (old, {"framing": framing, "registry_id": ids[0]}), (new, {"registry_id": ids[1]})
    )
    expected = {
        header(ids[0]) + encode(old, paid): paid,
        header(ids[1]) + encode(new, paid): paid,
        header(9) + encode(new, paid): "--registry-id 9",
        header(ids[0]): "empty",
        encode(old, paid): "does not start with",
    }
    assert_decodes(spark, history, expected)
    unframed = {header(ids[0]) + encode(old, paid): f"--framing {framing} --registry-id {ids[0]}"}
    assert_decodes(spark, history_of(spark, "avro", old), unframed)


def test_string_that_is_not_utf8_is_an_error(spark):
    body = encode(avro_schema(buyer="bytes"), {"buyer": "测试".encode("gbk")})
    assert_decodes(
        spark, history_of(spark, "avro", avro_schema(buyer="string")), {body: "buyer is not UTF-8: B2E2CAD4"}
    )
