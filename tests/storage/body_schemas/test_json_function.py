"""The Java decoder reads the common bodies, as the SQL decoder does, and leaves all others to it."""

import base64
import json
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime import java_functions
from commitlake.pipelines.engine.spark_internals.sessions import cloned, moved
from commitlake.pipelines.storage.body_schemas.decoding import decode_sql, typed_rows, with_body_error
from commitlake.pipelines.storage.body_schemas.json_text import MARK
from tests.prerequisites import needs_jdk
from tests.storage.body_schemas.decoders import compare_decoders, history_of, messages_of
from tests.storage.body_schemas.test_json_differential import number_texts, random_document, random_text

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]

SCALARS = [
    *("STRING", "BOOLEAN", "TINYINT", "SMALLINT", "INT", "BIGINT", "FLOAT", "DOUBLE", "BINARY"),
    *("DECIMAL(10, 2)", "DECIMAL(2, 2)", "DECIMAL(38, 18)", "DATE", "TIMESTAMP", "TIMESTAMP_NTZ"),
]
EVERY_SCALAR = ", ".join(f"f{n} {kind}" for n, kind in enumerate(SCALARS))
ORDER = (
    "id BIGINT NOT NULL, `名 x` STRING COMMENT 'buyer', paid BOOLEAN, at TIMESTAMP, stock MAP<STRING, INT>, extra STRING, "
    "lines ARRAY<STRUCT<n: INT NOT NULL COMMENT 'count', price: DECIMAL(6, 2), due: TIMESTAMP NOT NULL, w: ARRAY<DOUBLE>>>"
)
OPTIONS = {
    "defaults": {},
    "utc": {"time_zone": "UTC"},
    "fastjson": {
        "charset": "gbk",
        "unquoted_keys": True,
        "time_zone": "Europe/Berlin",
        "epoch_unit": "milliseconds",
        "allow_rounding": True,
        "quoted_numbers": True,
    },
}


def damaged(rng, text, characters):
    position = rng.randrange(len(text) + 1)
    return text[:position] + rng.choice([text[:0], *characters]) + text[position + rng.randrange(2) :]


def time_texts(rng):
    days = ["0000-01-01", "0001-01-01", "0001-01-03", "1582-10-10", "1893-04-01", "2025-02-29", "9999-12-31"]
    days += ["1969-12-31", "2025-03-30", "2025-10-26", "2100-03-28", "2026-1-2"]
    clocks = ["00:00", "00:00:00", "00:03:00", "02:30", "02:30:00", "23:59:59", "23:59:60", "24:00:00"]
    fractions = ["", "", "", ".", ".0", ".5", ".123456", ".0000009", ".999999000", ".0000000001"]
    zones = ["", "", "", "Z", "+08:00", "-0330", "-00:00", "+18:00", "+18:01", "+08", " UTC", "z"]
    for _ in range(900):
        clock = rng.choice("T ") + "".join(map(rng.choice, (clocks, fractions, zones)))
        text = rng.choice(days) + (clock if rng.random() < 0.95 else "")
        yield damaged(rng, text, "09-:+TZ. \n٣") if rng.random() < 0.2 else text


def scalar_bodies(rng):
    numbers = [*number_texts(rng), "-0", "0e50", "0e0001", "1e0001", "0.0e-999", "0.994", "-0.005", "1e-7"]
    numbers += ["-62135596800", "-62135596800000", "253402300799.9999995", "0." + "4" + "9" * 50]
    strings = [
        *numbers[::3],
        "",
        ".",
        "1.",
        ".5",
        "-",
        "+1",
        "1,5",
        " 1",
        "1.2.3",
        "true",
        "QR==",
        "QQ",
        "====",
    ]
    strings += [base64.b64encode(rng.randbytes(size)).decode() for size in range(8)]
    strings += [damaged(rng, "YWJjZA==", "=-_ \nA") for _ in range(30)]
    others = [random_document(rng, numbers) for _ in range(30)]
    for text in (*numbers, *map(json.dumps, strings), *others, "true", "false", "null"):
        yield from (f'{{"f{n}":{text}}}' for n in range(len(SCALARS)))
    for text in time_texts(rng):
        yield from (json.dumps({f"f{n}": text}) for n in range(len(SCALARS))[-3:])


def order_body(rng, options):
    """Return a body as a service writes it, which fits ORDER."""
    at = datetime(2026, 1, 1) + timedelta(milliseconds=rng.randrange(10**9))
    times = [str(at), f"{at.isoformat()}Z", f"{at:%Y-%m-%dT%H:%M}+08:00", 1769860800]
    times = times if "time_zone" in options else times[1:]
    line = {"n": rng.randrange(9), "price": rng.choice([1, 19.9, "0.25", None]), "w": [0.1, None, -2e30]}
    order = {
        "id": rng.randrange(-(2**63), 2**63),
        "名 x": random_text(rng),
        "paid": rng.choice([True, False, None]),
        "at": rng.choice([*times, "0001-01-01T00:00:00"]),
        "stock": {str(key): key for key in rng.sample(range(-5, 20), rng.randrange(4))},
        "lines": [rng.choice([None, {**line, "due": rng.choice(times)}]) for _ in range(rng.randrange(3))],
        rng.choice(["extra", "unknown"]): "DOCUMENT",
    }
    fields = dict(rng.sample(list(order.items()), len(order)))
    text = json.dumps(fields, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 1]))
    if options.get("unquoted_keys"):
        for key in order["stock"]:
            text = text.replace(f'"{key}":', f"{key}:")
    document = random_document(rng, ["1", "-0", "1.50", "-2.5E+3", "9" * 30])
    text = text.replace('"DOCUMENT"', document)
    # The replacement character is an error in GBK.
    return text.replace("\ufffd", "?").encode("gb18030") if "charset" in options else text.encode()


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@needs_jdk
def test_every_scalar_type_agrees(spark, options):
    history = history_of(spark, "json", EVERY_SCALAR, **options)
    rows = compare_decoders(messages_of(spark, scalar_bodies(random.Random(1))), history)
    decoded = {name for row in rows if row.java for name in json.loads(row.java)["fields"]}
    assert decoded == set(history[-1].fields.names)


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@needs_jdk
def test_common_bodies_need_no_sql_and_damaged_ones_agree(spark, options):
    rng = random.Random(2)
    good = [order_body(rng, options) for _ in range(500)]
    good += [b'\xef\xbb\xbf{"id":1}', b' {"id":1}\r\n\0\0', b'{"id":1,"paid":true,"paid":null,"id":2}']
    pieces = [bytes([each]) for each in b'"\\{}[],:1-.e xn\0\n\x80\xff']
    pieces += [
        b"\\ud83d",
        b"\\ude00",
        b"\\u00",
        b"\xed\xa0\x80",
        b'"id":null,',
        b"1:1,",
        b"a:1,",
        MARK.encode(),
    ]
    odd = [damaged(rng, rng.choice(good), pieces) for _ in range(5000)]
    odd += [
        b'{"id":1,"extra":"\\u007e#n#~1"}',
        b'{"id":1,"extra":["\\u007e#n#~1"]}',
        b'{"id":1,"unknown":{a:1}}',
        b'{"id":1,"extra":{01:1}}',
        b'{"id":1,"stock":{"a":null,"a":null}}',
        b'{"id":1,"lines":[{"n":1,"due":"0001-01-01T00:00:00Z"}]}',
        *(b'{"id":1,"extra":%s}' % (b"[" * depth + b"]" * depth) for depth in (150, 998, 999)),
        None,
    ]
    history = history_of(spark, "json", ORDER, **options)
    rows = compare_decoders(messages_of(spark, good + odd), history)
    assert [row for row in rows[: len(good)] if row.java is None][:3] == []


@needs_jdk
def test_quoted_numbers_are_read_only_unchanged(spark):
    codes = ["007", "-0", "+1", "12e3", " 1", "1\n", "1.", "", "true"]
    expected = {
        ("n", "-12"): -12,
        ("n", str(2**53 + 1)): 2**53 + 1,
        ("x", "12.50"): 12.5,
        ("x", str(2**60)): float(2**60),
        **dict.fromkeys([("n", "12.5"), ("n", str(2**63)), ("x", str(2**53 + 1))]),
        **dict.fromkeys((name, code) for name in "nx" for code in codes),
    }
    history = history_of(spark, "json", "n BIGINT, x DOUBLE", quoted_numbers=True)
    rows = compare_decoders(messages_of(spark, [json.dumps(dict([each])) for each in expected]), history)
    values = [json.loads(row.sql)["fields"] or None for row in rows]
    assert values == [value and {name: value} for (name, _), value in expected.items()]
    assert [row.java is None for row in rows] == [value is None for value in values]


@needs_jdk
def test_emoji_in_objects_stay_as_they_are(spark):
    texts = [
        "张三😀",
        "\\😀\\",
        r"😀 \uD83D\uDE00",
        r"\\uD83D\\uDE00😀",
        r'{"a":"\uD83D\uDE00"}',
        "😀\n\u0001",
    ]
    orders = [
        {"buyer": {text: [text, 1.5]}, "note": text, "by": {text: [text], "none": None}} for text in texts
    ]
    bodies = [json.dumps(order, ensure_ascii=escapes) for escapes in (False, True) for order in orders]
    bodies += [body.replace("\\\\", "\\u005c").replace("uD", "\\u0075D") for body in bodies]
    history = history_of(spark, "json", "buyer STRING, note STRING, by MAP<STRING, STRING>")
    rows = compare_decoders(messages_of(spark, bodies), history)

    def as_text(value):
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))

    expected = [
        {"buyer": as_text({text: [text, 1.5]}), "note": text, "by": {text: as_text([text]), "none": None}}
        for text in texts
    ]
    assert [json.loads(row.java)["fields"] for row in rows] == expected * 4


@needs_jdk
def test_header_must_name_a_recorded_schema(spark):
    history = history_of(spark, "json", "id INT", framing="confluent", registry_id=7)
    bodies = [header + b'{"id":1}' for header in (b"\0\0\0\0\7", b"\0\0\0\0\6", b"\1\0\0\0\7", b"")]
    rows = compare_decoders(messages_of(spark, bodies), history)
    assert [row.java for row in rows] == ['{"fields":{"id":1}}', None, None, None]


def calls_java(rows):
    return "commitlake_decodejson" in rows._jdf.queryExecution().analyzed().toString()


@needs_jdk
def test_view_is_the_same_in_any_session_and_thread(spark):
    rng = random.Random(3)
    bodies = [*(order_body(rng, {}) for _ in range(20)), b'{"id":"1"}', b'{"id":1,"at":"2026-1-2"}', None]
    history = history_of(spark, "json", ORDER)
    in_sql = typed_rows(messages_of(spark, bodies), history, decoded=F.expr(decode_sql(history, "payload")))
    expected, unrelated, isolated = in_sql.collect(), spark.newSession(), cloned(spark)
    isolated.conf.set(java_functions.ARTIFACT_ISOLATION, "true")

    def check(session):
        view = typed_rows(messages_of(session, bodies), history)
        assert view.schema == in_sql.schema
        assert moved(view, unrelated).collect() == expected
        return calls_java(view)

    with ThreadPoolExecutor(1) as thread:
        assert [check(cloned(spark)), thread.submit(check, spark).result(), check(isolated)] == [
            True,
            True,
            False,
        ]
    checked = with_body_error(messages_of(spark, bodies), {"T": history}, 0)
    assert calls_java(checked)
    assert [row.body_error for row in checked.collect()] == [row.body_error for row in expected]


@pytest.mark.parametrize("jar", [None, "missing.jar"])
def test_sql_decodes_without_the_jar(spark, monkeypatch, caplog, jar):
    monkeypatch.setattr(java_functions, "log_store_jar", lambda: jar)
    monkeypatch.setattr(java_functions, "_add_jar", java_functions._add_jar.__wrapped__)
    view = typed_rows(messages_of(spark, ['{"id":1}']), history_of(spark, "json", "id INT"))
    assert (calls_java(view), view.first().id) == (False, 1)
    assert "slower SQL" in caplog.text
