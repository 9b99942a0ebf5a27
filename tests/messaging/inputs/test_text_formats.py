"""JSON and CSV inputs: exact values, encodings, limits and column options."""

import gzip
import json

import pytest
from pyspark.sql import functions as F
from pyspark.sql.types import StringType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.csv_dialect import detect_dialect
from commitlake.pipelines.messaging.inputs.csv_reader import value_in_header
from commitlake.pipelines.messaging.inputs.json_text import has_decimals
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.values import whole_number

LINE = '{"topic":"T","body":"a"}\n'


def test_csv_drops_spaces_only_around_values_that_cannot_have_any(read):
    text = 'topic,body,tags,born_host,transaction\n T , a , b , 10.0.0.1:1 , false \n"\tT\u00a0",a,b,,\n'
    rows = read({"a.csv": text})
    assert [(row["topic"], row["body"]) for row in rows] == [("T", " a "), ("T", "a")]
    with pytest.raises(BadInput, match='"T U"'):
        read({"a.csv": "topic,body\n T U ,a\n"})


def test_exponent_is_accepted_only_if_it_shows_every_digit(spark):
    numbers = {
        "5.000E+03": 5_000, " -5.004e3 ": -5_004, "5.000000000000000000e+03": 5_000, "0.00E+00": 0, "7E0": 7,
        "12.345E+03": 12_345, "1.790000000123E+12": 1_790_000_000_123, "9.99999999999999E+14": 10**15 - 1,
        "1.79E+12": None, "5.00E+03": None, "5E+03": None, "5.0005E+03": None, "5.000E-03": None,
        "1.234567890123450E+15": None, "5.000": None, "5.00": 5,
    }  # fmt: skip
    rows = spark.createDataFrame([(text,) for text in numbers], "text string")
    converted = whole_number("n", F.col("text"), StringType(), "long")
    found = rows.select("text", *converted).collect()
    assert {text: value for text, value, _ in found} == numbers
    assert all((value is None) == (problem is not None) for _, value, problem in found)


def test_csv_time_with_a_rounded_exponent_is_rejected(read):
    text = "topic,body,flag,born_timestamp\nT,a,5.000E+03,1.790000000123E+12\nT,a,,1.79E+12\nT,a,3.000000000E+09,\n"
    exact, rounded, too_large = read({"a.csv": text}, keep_invalid=True)
    assert (exact["reason"], exact["flag"], exact["born_timestamp"]) == (None, 5_000, 1_790_000_000_123)
    assert ("exponent" in rounded["reason"], "exponent" in too_large["reason"]) == (True, False)


def test_json_numbers_keep_their_digits(read):
    first, second = read({"a.jsonl": (
        '{"topic":"T","body":12345678.90,"tags":1.10,"keys":[2.50,20260921001.0],"properties":{"p":1e-7,"q":{"r":-0}},'
        '"flag":3.0,"sharding_key":30.0}\n'
        '{"topic":"T","body":{"it\'s":"1.50 \\"2.0\\\\","n":[1E400,-0.10,7]},"tags":"[\\"a\\"]","sharding_key":30}\n'
    )})  # fmt: skip
    assert [first[name] for name in ("body", "tags", "keys", "flag")] == [
        "12345678.90",
        "1.10",
        "2.50 20260921001",
        3,
    ]
    assert first["properties"] == {"p": "1e-7", "q": '{"r":-0}'}
    assert (second["body"], second["tags"]) == ('{"it\'s":"1.50 \\"2.0\\\\","n":[1E400,-0.10,7]}', '["a"]')
    assert first["shard"] == second["shard"] == 30


def test_decimals_are_detected_only_outside_strings(spark):
    decimal = [
        "1.0",
        "\n -1e5",
        "-0",
        '["a",1.5]',
        '["a:]",[2E3]]',
        r'["\":",1.5]',
        r'{"b\\":1.5}',
        "['a',1.5]",
    ]
    plain = ["15", '"x:1.5"', r'"{\"b\":1.5}"', '["a","1.5"]', "[1,2]", '{"b":true}']
    lines = spark.createDataFrame([(f'{{"a":{value}}}',) for value in decimal + plain], "line string")
    found = [row[0] for row in lines.select(has_decimals(F.col("line"))).collect()]
    assert found == [True] * len(decimal) + [False] * len(plain)


def test_nested_body_keeps_its_characters_and_string_body_its_escapes(read):
    text = r'{"a":"🚀\\🚀\\uD83D\"\n\u0001"}'
    escaped = r'["\uD83D\uDE80"]'
    rows = read({"a.jsonl": f'{{"body":{text}}}\n{json.dumps({"body": escaped})}'}, topic="T")
    assert [row["body"] for row in rows] == [text, escaped]


def test_long_escaped_string_next_to_a_decimal(read):
    body = '"1.5",\n' * 100_000
    [row] = read({"a.jsonl": json.dumps({"topic": "T", "body": body, "tags": 1.5})})
    assert (row["body"], row["tags"]) == (body, "1.5")


def test_ambiguous_json_rows_are_invalid(read):
    fields = {
        '"Tags":"a"': None,
        '"tags":"a","Tags":"b"': "twice",
        '"body":"again"': "twice",
        '"tags":["a","b"]': "several",
        '"delay_ms":NaN': "NaN",
        '"flag":"1.000"': "whole number",
        '"born_timestamp":1790000000': "seconds",
        '"born_timestamp":"2026-09-21 14:13:20"': "--time-zone",
        '"born_timestamp":"2026-02-30T00:00:00Z"': "ISO time",
    }
    rows = read(
        {"a.jsonl": "".join(f'{{"topic":"T","body":"b",{field}}}\n' for field in fields)}, keep_invalid=True
    )
    for row, word in zip(rows, fields.values(), strict=True):
        assert word in row["reason"] if word else (row["reason"], row["tags"]) == (None, "a")


def test_iso_times_use_their_offset_or_the_time_zone(read):
    times = [
        "2026-09-21T14:13:00.000999Z",
        "2026-09-21 16:13:00+02",
        "2026-09-21T09:13:00-0500",
        "2026-09-21 22:13",
        "1789999980000.0",
    ]
    rows = read(
        {"a.csv": "body,Born Timestamp\n" + "".join(f"b,{time}\n" for time in times)},
        topic="T",
        time_zone="Asia/Shanghai",
    )
    assert [row["born_timestamp"] for row in rows] == [1_789_999_980_000] * len(times)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "topic,body\nT,订单\n"), ("a.jsonl", '{"topic":"T","body":"订单"}\n')]
)
def test_legacy_encoding_needs_the_option(read, name, text):
    with pytest.raises(BadInput, match="--encoding"):
        read({name: text.encode("gbk")})
    assert [row["body"] for row in read({}, encoding="gbk")] == ["订单"]


@pytest.mark.slow
def test_csv_written_by_spark(spark, read, tmp_path):
    bodies = ['{"a":"b\\"c"}', "C:\\dir", "C:\\dir,x", "ends,\\", 'two\nlines"', ""]
    table = spark.createDataFrame([("T", body) for body in bodies], "topic string, body string")
    table.coalesce(1).write.csv(str(tmp_path / "out"), header=True, compression="gzip")
    assert [row["body"] for row in read({})] == bodies


def test_csv_cells_that_look_like_lists(read):
    text = "body;tags;keys\nb;[urgent];[7]\nb;['a'];[]\nb;;['k1' 'k2']\nb;;[k1, k2]\nb;;['a'] ['b']\n"
    plain, listed, *invalid = read({"a.csv": text}, topic="T", keep_invalid=True)
    assert [(row["tags"], row["keys"], row["reason"]) for row in (plain, listed)] == [
        ("[urgent]", "7", None),
        ("a", "", None),
    ]
    assert ["list" in row["reason"] for row in invalid] == [True] * 3


@pytest.mark.parametrize(
    ("name", "text", "body"),
    [
        ("a.jsonl", '{"id":7,"tags":1.50}\r\n', '{"id":7,"tags":1.50,"day":"007"}'),
        ("a.csv", "id;tags\n7;1,50\n", '{"id":"7","tags":"1,50","day":"007"}'),
    ],
)
def test_whole_row_as_body(read, name, text, body):
    [row] = read(
        {f"day=007/{name}": text}, topic="T", row_as_body=True, columns={"keys": "ID", "unique_key": "id"}
    )
    assert (row["topic"], row["body"], row["keys"], row["unique_key"], row.get("tags")) == (
        "T",
        body,
        "7",
        "7",
        None,
    )


def test_extra_columns_and_directories_can_be_ignored(read):
    files = {
        "dt=1/a.jsonl": '{"topic":"old","the.text":"a","body":"unused","x":1}',
        "b.jsonl": '{"the.text":"b"}',
    }
    rows = read(files, topic="T", columns={"body": "the.text"}, ignore_extra_columns=True)
    assert [(row["topic"], row["body"]) for row in rows] == [("T", "b"), ("T", "a")]


def test_kcat_headers_become_properties(read):
    [row] = read(
        {"a.json": '{"topic":"T","partition":1,"offset":5,"headers":["h","v","i","w,\\""],"payload":"a"}'}
    )
    assert row["properties"] == {"h": "v", "i": 'w,"'}


@pytest.mark.parametrize(
    ("files", "options", "code"),
    [
        ({"a.jsonl": LINE, "b.csv": "topic,body\nT,b\n"}, {}, "INPUT_FORMAT_MISMATCH"),
        ({"a.csv": "topic,body\nT,b\n"}, {"format": "jsonl"}, "INPUT_FORMAT_MISMATCH"),
        ({"a.json": f"[{LINE},"}, {}, "INPUT_MALFORMED"),
        ({"a.jsonl": gzip.compress(LINE.encode())}, {}, "INPUT_FORMAT_UNSUPPORTED"),
        ({"a.jsonl": LINE, "b.jsonl.gz": gzip.compress(LINE.encode() * 9_000)[:-4]}, {}, "INPUT_MALFORMED"),
        (
            {"a.csv": "topic,body\n", "b.csv.gz": gzip.compress(b"topic,body\n" + b"T,b\n" * 9_000)[:-12]},
            {},
            "INPUT_MALFORMED",
        ),
        ({"a.csv": "T,a\ntopic,body\nT,b\n"}, {}, "INPUT_MISSING_COLUMN"),
        ({"a.csv": "a,b;c\n1,2;3\n"}, {"row_as_body": True}, "INPUT_AMBIGUOUS"),
        (
            {"a.jsonl": '{"topic":"T","value":"YQ==","partition":0,"offset":0,"timestampType":0}'},
            {},
            "INPUT_AMBIGUOUS",
        ),
        ({"a.jsonl": '{"order_id":1}'}, {"columns": {"keys": "ordr_id"}}, "INPUT_MISSING_COLUMN"),
    ],
)
def test_invalid_input_is_rejected(read, files, options, code):
    with pytest.raises(BadInput) as raised:
        read(files, **options)
    assert raised.value.code == code


@pytest.mark.parametrize("name", ["b.jsonl", "b.jsonl.gz"])
def test_overlong_line_is_never_skipped(read, monkeypatch, name):
    monkeypatch.setattr(limits, "MAX_LINE_BYTES", 1_000)
    content = (LINE + json.dumps({"topic": "T", "body": "x" * 1_000}) + "\n" + LINE).encode()
    with pytest.raises(BadInput, match=name) as raised:
        read({"a.jsonl": LINE, name: gzip.compress(content) if name.endswith(".gz") else content})
    assert raised.value.code == "INPUT_LIMIT_EXCEEDED"


def test_headerless_file_is_refused_with_its_assumed_header(read):
    text = "".join(
        f'{key}\t{{"id": {number}, "paid": true}}\n' for number, key in enumerate(["ann", "bob", "eve"])
    )
    with pytest.raises(BadInput, match="field names 'ann', ") as raised:
        read({"a.tsv": text}, topic="T", row_as_body=True)
    assert raised.value.code == "INPUT_MISSING_COLUMN"


def test_mapped_column_confirms_a_header_of_numbers(read):
    [row] = read({"a.csv": "shop,2025\nnorth,7\n"}, topic="T", row_as_body=True, columns={"keys": "shop"})
    assert row["body"] == '{"shop":"north","2025":"7"}'


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("ann,19.99\nbob,5\n", "19.99"),
        ("ann;2026-03-01\n", "2026-03-01"),
        ("order-1,tea\norder-22,rice\n", "order-1"),
        ("ann,paid\nbob,paid\n", "paid"),
        ("ann,ann@example.com\n", "ann@example.com"),
        ("id,address1,[kg],2nd line\n7,Main St 1,5,x\n", None),
    ],
)
def test_values_in_a_header_are_recognized(text, value):
    assert value_in_header(detect_dialect(text, "a.csv", InputOptions(), ())) == value
