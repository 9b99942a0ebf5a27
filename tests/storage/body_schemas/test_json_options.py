"""JSON as Java services write it: each option reads it, and without the option the error names the cause."""

import itertools
import json
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.body_schemas.decoding import typed_view_sql
from commitlake.pipelines.storage.body_schemas.json_text import MARK
from commitlake.pipelines.storage.body_schemas.shapes import MAX_DEPTH
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError
from tests.storage.body_schemas.decoders import assert_decodes, decode, decode_to_dicts, history_of, typed
from tests.storage.views.test_session_settings import UNUSUAL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
CHINESE = '{"name":"测试"}'


def test_errors_name_the_cause_and_the_value(spark):
    history = history_of(
        spark,
        "json",
        "id INT, name STRING, price DECIMAL(6, 2), lines ARRAY<STRUCT<tags: ARRAY<INT>>>, stock MAP<STRING, INT>",
    )
    expected = {
        '{"id": "12"}': 'the field id is not of type int: "12"',
        '{"id": 1.50}': "the field id is not of type int: 1.50",
        '{"id": ""}': 'the field id is not of type int: ""',
        '{"id": {"n": 1.0}}': 'the field id is not of type int: {"n":1.0}',
        json.dumps({"id": "x" * 500}): "xxx...",
        '{"price": 19.999}': "more decimal places than decimal(6,2)",
        '{"price": 1e-99999999}': "price is not of type",
        '{"lines": [{"tags": [1, true]}]}': "the field lines.tags is not of type int: true",
        '{"lines": [{"tags": 7}]}': "the field lines.tags is not of type array: 7",
        '{"stock": "{}"}': 'the field stock is not of type object: "{}"',
        '{"stock": {"a": 1, "a": 2}}': "the field stock has the same key twice",
        '{"stock": {1001: 2}}': "unquoted key 1001, as fastjson writes it, which needs --unquoted-keys",
        '{"name": "cut \\ud83d"}': 'the field name has half of a surrogate pair: "cut \\ud83d"',
        '{"id": 1}\n{"id": 2}': "not a JSON object",
        '{"id": 1}]}': "not a JSON object",
        json.dumps({"id": f"{MARK}1"}): "reserves",
        "paid": "not a JSON object: paid",
        CHINESE.encode("gbk"): "(bytes B2E2CAD4); it may be GBK, which needs --charset gbk",
        CHINESE.encode("utf-16"): "UTF-16 byte order mark",
        b'\0\0\0\0\x07{"id": 1}': "--framing confluent --registry-id 7",
        (2**57 + 1).to_bytes(8) + b'{"id": 1}': f"--framing rocketmq --registry-id {2**57 + 1}",
        CHINESE.encode("utf-8-sig"): {"name": "测试"},
        '{"id": 1}\n\0': {"id": 1},
        '{"name": "\\\\ud83d?", "price": "1.5"}': {"name": "\\ud83d?", "price": Decimal("1.5")},
    }
    assert_decodes(spark, history, expected)


def test_incomplete_times_are_not_guessed(spark):
    history = history_of(spark, "json", "at TIMESTAMP, local TIMESTAMP_NTZ, day DATE", time_zone="UTC")
    unclear = [
        "2026",
        "2026-01",
        "10:30",
        "T10:30:00",
        "2026-01-31 10",
        "2026-02-30",
        "now",
        "2026-01-31 10:30:00 CST",
    ]
    expected = {
        json.dumps({name: text}): f"{name} is not of type"
        for name in ("at", "local", "day")
        for text in unclear
    }
    expected |= {
        '{"day": "2026-01-31T23:00:00-08:00"}': "day is not of type",
        '{"day": "20260131"}': "day is not of type",
        '{"local": "2026-01-31T12:00:00Z"}': "local is not of type",
        '{"at": "2026-01-31T12:00:00.0000001Z"}': "more precise than microseconds",
        '{"local": "2026-01-31T12:00:00.0000001"}': "more precise than microseconds",
        '{"at": 1.0000001}': "more precise than microseconds",
        '{"at": 18446744073710}': "--epoch-unit",  # wraps to 1970 in microseconds
        '{"at": "0001-01-01T00:00:01Z"}': "outside the years",
        '{"at": "0001-01-01T00:00:00Z", "day": "2026-01-31 00:00:00"}': {"day": date(2026, 1, 31)},
        '{"at": "2026-01-31T20:00:00.000000000+0800"}': {"at": NOON},
        '{"at": "2026-01-31"}': {"at": NOON.replace(hour=0)},
    }
    assert_decodes(spark, history, expected)


def test_time_without_an_offset_needs_a_zone(spark):
    local, schema = '{"paid_at": "2026-01-31 20:00:00"}', "id INT, paid_at TIMESTAMP"
    expected = {
        local: "paid_at has no UTC offset; record the schema with --time-zone",
        '{"paid_at": "2026-01-31"}': "--time-zone",
        '{"paid_at": "2026-01-31T12:00:00Z"}': {"paid_at": NOON},
        '{"paid_at": 1769860800}': {"paid_at": NOON},
        '{"id": 1, "paid_at": "0001-01-01T00:00:00"}': {"id": 1},
    }
    # The second version adds the column, and a third can still name the zone.
    history = history_of(spark, "json", "id INT", schema, (schema, {"time_zone": "+08:00"}))
    assert [each.options.time_zone for each in history] == ["UTC", None, "+08:00"]
    assert_decodes(spark, history[:2], expected)
    assert_decodes(spark, history, {local: {"paid_at": NOON}})
    # A schema of release 0.9.0 has no zone either, and keeps UTC.
    recorded = history_of(spark, "json", (schema, {"time_zone": "UTC"}), f"{schema}, at TIMESTAMP")
    assert [each.options.to_stored() for each in recorded] == [{}, {}]
    assert recorded[-1].options.time_zone == "UTC"


def test_java_options_in_any_session(spark, request):
    session = cloned(spark)
    # The clone stays the active session, which parses the next test's DDL.
    request.addfinalizer(lambda: session.conf.unset("spark.sql.timestampType"))
    for name, value in {**UNUSUAL, "spark.sql.timestampType": "TIMESTAMP_NTZ"}.items():
        session.conf.set(name, value)
    options = {
        "time_zone": "Asia/Shanghai",
        "epoch_unit": "milliseconds",
        "charset": "GBK",
        "unquoted_keys": True,
    }
    history = history_of(
        session, "json", "at TIMESTAMP, name STRING, stock MAP<STRING, INT>", framing="rocketmq", **options
    )
    expected = {
        '{"at": 1769860800123}': {"at": NOON.replace(microsecond=123000)},
        '{"at": "2026-01-31 20:00:00"}': {"at": NOON},
        '{"at": "2026-01-31T12:00:00Z"}': {"at": NOON},
        '{"at": "0001-01-01T00:00:00"}': {},
        '{"at": "1769860800123"}': "at is not of type",
        # The second byte of this character is a backslash in GBK.
        '{"name": "乗{1:2}", "stock": {1:2, -3.5 :4,"a":5,true:6}}': {
            "name": "乗{1:2}",
            "stock": {"1": 2, "-3.5": 4, "a": 5, "true": 6},
        },
        "{name: 1}": "not a JSON object",
    }
    header = (2**57 + 1).to_bytes(8)
    framed = {header + body.encode("gbk"): result for body, result in expected.items()}
    others = {
        header + CHINESE.encode(): "it is UTF-8",
        header + b'{"name":"\xff"}': "bytes FF",
        b"{}": "RocketMQ",
    }
    assert_decodes(session, history, framed | others)


def test_every_gb18030_sequence_decodes_or_is_an_error(spark):
    leads, digits = range(0x81, 0xFF), range(0x30, 0x3A)
    pairs = [
        b"".join(bytes([lead, trail]) for trail in (*range(0x40, 0x7F), *range(0x80, 0xFF))) for lead in leads
    ]
    fours = [
        b"".join(bytes([first, second, third, last]) for last in digits)
        for first, second, third in itertools.product([0x81, 0x82, 0x83, 0x84, 0x90, 0xE3], digits, leads)
        if first < 0x84 or second < 0x33
    ]
    edges = [
        bytes.fromhex(each)
        for each in ("8431A436", "8431A437", "E3329A35", "E3329A36", "80", "FF", "817F", "8130")
    ]
    texts = [*pairs, *fours, *edges]
    history = history_of(spark, "json", "name STRING", charset="gb18030")
    decoded = decode(spark, history, [b'{"name":"%s"}' % text for text in texts])
    read = [(text, row[0]) for text, row in zip(texts, decoded, strict=True) if not isinstance(row, str)]
    assert set(pairs) <= {text for text, _ in read}
    changed = sum(a != b for text, name in read for a, b in zip(name, text.decode("gb18030"), strict=True))
    # The 2005 and 2022 editions of the standard swapped 1 and 18 pairs of characters, and runtimes follow different ones.
    assert changed <= 2 * 19


@pytest.mark.parametrize("charset", ["iso-8859-1", "windows-1252"])
def test_single_byte_charsets(spark, charset):
    bodies = [b'{"name":"%c"}' % byte for byte in range(0x80, 0x100)]
    expected = {
        body: "bytes" if "\ufffd" in (text := body.decode(charset, "replace")) else json.loads(text)
        for body in bodies
    }
    history = history_of(spark, "json", "name STRING", charset=charset)
    assert_decodes(spark, history, {**expected, '{"name":"é"}': "it is UTF-8"})


def test_schema_without_recorded_options_keeps_rounding(spark):
    (version,) = history_of(spark, "json", "price DECIMAL(6, 2), at TIMESTAMP, n DOUBLE")
    released = replace(version, spark_schema=version.fields.json())
    body = f'{{"price": 19.995, "at": "2026-01-31T12:00:00.0000009Z", "n": {2**53 + 1}}}'
    assert decode_to_dicts(spark, [released], [body]) == [{"price": Decimal(20), "at": NOON, "n": 2.0**53}]


def test_variant_and_interval_fields(spark):
    history = history_of(spark, "json", "any VARIANT, wait INTERVAL DAY")
    body = """{"any": {"n": 12345678901234567.89, "s": "1", "t": true}, "wait": "INTERVAL '2' DAY"}"""
    found = typed(spark, history, [body]).selectExpr("to_json(any)", "int(wait)", "body_error").first()
    assert found == ('{"n":12345678901234567.89,"s":"1","t":true}', 2, None)


def test_wide_schema(spark):
    kinds = {"STRING": "a", "BIGINT": 1, "DOUBLE": 0.5, "DECIMAL(9, 2)": 2, "TIMESTAMP": NOON}
    wide = {f"field_{n:03}": kind for n, kind in enumerate(list(kinds) * 16)}
    schema, values = (
        ", ".join(f"{name} {kind}" for name, kind in wide.items()),
        {n: kinds[k] for n, k in wide.items()},
    )
    history = history_of(spark, "json", schema, time_zone="Asia/Shanghai")
    expected = {
        json.dumps(values, default=str): values,
        '{"field_041": "x"}': "field_041 is not of type bigint",
    }
    assert_decodes(spark, history, expected)
    assert (
        len(typed_view_sql(history, "messages", ["topic", "body"])) < 32_700
    )  # the limit of a Derby metastore


def nested_schema(levels):
    schema, body = "at TIMESTAMP", {"at": NOON}
    for _ in range(levels):
        schema, body = f"a INT, b INT, c INT, d INT, more ARRAY<STRUCT<{schema}>>", {"c": 3, "more": [body]}
    return schema, body


def test_deep_schema_works_or_is_rejected(spark):
    schema, body = nested_schema(MAX_DEPTH // 2)
    history = history_of(spark, "json", schema, time_zone="Europe/Berlin", framing="confluent")
    assert_decodes(spark, history, {"\0" * 5 + json.dumps(body, default=str): body})
    with pytest.raises(InvalidSchemaError, match="nested too deeply"):
        history_of(spark, "json", "a " + "ARRAY<" * 60 + "INT" + ">" * 60)
