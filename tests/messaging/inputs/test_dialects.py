"""The same messages give the same rows in every supported dialect. Examples are derandomized, so runs repeat exactly."""

import csv
import gzip
import io
import json

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS, map_columns
from commitlake.pipelines.messaging.inputs.csv_dialect import DELIMITERS, detect_dialect
from commitlake.pipelines.messaging.inputs.decoding import SAMPLE_SIZE, decode
from commitlake.pipelines.messaging.inputs.detection import detect_layout
from commitlake.pipelines.messaging.inputs.json_parser import json_records
from commitlake.pipelines.messaging.inputs.options import InputOptions
from tests.messaging.inputs.conftest import read_messages
from tests.messaging.inputs.csv_rows import csv_records

COLUMNS = ("topic", "body", "queue_id")
SEEDED = settings(
    derandomize=True,
    database=None,
    deadline=None,
    max_examples=150,
    suppress_health_check=[HealthCheck.too_slow],
)

# U+4E0A and U+0A0A contain the newline byte in UTF-16.
bodies = st.lists(
    st.sampled_from([*"a1 ,;|\t\r\n\"'\\{}[]\0é\u4e0a\u0a0a\u2028\ufeff🚀", "\r\n", "1.50", "topic"]),
    max_size=8,
).map("".join)
messages = st.lists(
    st.tuples(st.sampled_from(["T", "Orders"]), bodies, st.integers(0, 3)), min_size=1, max_size=6
)
headers = st.sampled_from(
    [COLUMNS, ("Topic", "Body", "Queue ID"), ("TOPIC", "BODY", "QUEUE_ID"), ("topic", "body", "queueId")]
)


@st.composite
def encoded(draw, text):
    encoding = draw(st.sampled_from(["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]))
    return (draw(st.sampled_from(["", "\ufeff"])) + text).encode(encoding)


@st.composite
def csv_files(draw, rows):
    dialect = {
        "delimiter": draw(st.sampled_from(DELIMITERS)),
        "quoting": draw(st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])),
    }
    endings = st.sampled_from(draw(st.sampled_from([["\n"], ["\r\n"], ["\r"], ["\n", "\r\n"]])))
    blanks = st.lists(st.sampled_from([(), ("", "", "")]), max_size=1)
    table = [*draw(st.sampled_from([[], [("Export",)], [("Export", "", ""), ()]])), draw(headers)]
    for row in rows:
        table += [*draw(blanks), row]
    text = ""
    for row in table:
        line = io.StringIO(newline="")
        csv.writer(line, **dialect).writerow(row)
        text += line.getvalue().removesuffix("\r\n") + draw(endings)
    return draw(encoded(text.rstrip() if draw(st.booleans()) else text))


@st.composite
def json_files(draw, rows):
    objects = [dict(zip(draw(headers), row, strict=True)) for row in rows]
    style = {"indent": draw(st.sampled_from([None, 2])), "ensure_ascii": draw(st.booleans())}
    values = [objects] if draw(st.booleans()) else objects
    text = draw(st.sampled_from(["\n", "\n\n", ""])).join(json.dumps(value, **style) for value in values)
    return draw(encoded((text + "\n").replace("\n", draw(st.sampled_from(["\n", "\r\n", "\r"])))))


def parsed(content, chunk_bytes=SAMPLE_SIZE, **values):
    """Detect and parse a file without Spark, and without an extension to go by."""
    options = InputOptions(**values)
    vocabulary = MESSAGE_COLUMNS.vocabulary(options)
    dialect = detect_layout(content[:SAMPLE_SIZE], "stdin", options, vocabulary).dialect
    texts = decode(
        (content[start : start + chunk_bytes] for start in range(0, len(content), chunk_bytes)), "stdin", None
    )
    if dialect is None:
        objects = [json.loads(text) for text in json_records(texts, "stdin") if text.strip()]
    else:
        records = list(csv_records(texts, "stdin", options, vocabulary, dialect.header))
        assert not any(record.problem for record in records)
        objects = [dict(zip(dialect.header, record.fields, strict=True)) for record in records]
    rows = []
    for fields in objects:
        sources = map_columns(list(fields), MESSAGE_COLUMNS, options).sources
        topic, body, queue_id = (fields[sources[name][0]] for name in COLUMNS)
        rows.append((topic, body or "", int(queue_id)))
    return rows


@pytest.mark.parametrize("files", [csv_files, json_files])
@SEEDED
@given(rows=messages, data=st.data())
def test_dialect_is_detected_and_parsed(files, rows, data):
    assert parsed(data.draw(files(rows))) == rows


@SEEDED
@given(rows=messages)
def test_backslash_escapes_round_trip(rows):
    out = io.StringIO(newline="")
    csv.writer(out, quoting=csv.QUOTE_ALL, doublequote=False, escapechar="\\").writerows([COLUMNS, *rows])
    assert parsed(out.getvalue().encode(), csv_escape="backslash") == rows


@pytest.mark.slow
@pytest.mark.parametrize("files", [csv_files, json_files])
@settings(SEEDED, max_examples=4, phases=[Phase.generate])
@given(rows=messages, data=st.data())
def test_spark_reads_every_dialect_alike(spark, tmp_path_factory, files, rows, data):
    rows = [
        (topic, body or "-", queue_id) for topic, body, queue_id in rows
    ]  # an unquoted empty body is null
    directory, count = tmp_path_factory.mktemp("dialects"), 8
    for index in range(count):
        content = data.draw(files(rows))
        (directory / f"{index}{'.gz' * (index % 2)}").write_bytes(
            gzip.compress(content) if index % 2 else content
        )
    assert [tuple(row[name] for name in COLUMNS) for row in read_messages(spark, directory)] == rows * count


@pytest.mark.parametrize("text", ["name,\nann,x\nbob,y\n", "comment\n\nhello; world\nfoo; bar\n"])
def test_unrecognized_header_is_not_taken_for_a_title(text):
    assert detect_dialect(text, "a.csv", InputOptions(), ()).data_start == text.index("\n") + 1


@pytest.mark.parametrize("text", ['body\n"a\rb"\nc\rd\n', 'body\r"a\nb"\rc\nd\n'])
def test_mixed_line_endings_do_not_merge_single_column_rows(text):
    records = csv_records([text], "a.csv", InputOptions(), {"body"}, ("body",))
    assert [record.problem is None for record in records] == [True, False]


def test_json_line_inside_a_field_is_still_csv():
    assert parsed(b'topic,body,queue_id\nT,"\n{""a"":1}",0\n') == [("T", '\n{"a":1}', 0)]
    assert parsed(b'topic,body,queue_id\nT,"\n{",0\n') == [("T", "\n{", 0)]


def test_records_span_chunk_boundaries():
    text = "topic,body,queue_id\r\n" + 'T,"🚀""\r\n订",1\r\n' * 6_000
    assert parsed(text.encode("utf-16"), chunk_bytes=1_001) == [("T", '🚀"\r\n订', 1)] * 6_000


@pytest.mark.parametrize(
    "text",
    [
        "[" + '{"body":"a"},' * 1_000 + "]",
        '[{"body":' + "[" * 501 + "]" * 501 + "}]",
        "topic,body\nT," + "x" * 10_000,
        'topic,body\nT,"' + "x\n" * 5_000,
    ],
    ids=["document size", "document depth", "line", "record"],
)
def test_size_limits_are_enforced(monkeypatch, text):
    monkeypatch.setattr(limits, "MAX_LINE_BYTES", 5_000)
    monkeypatch.setattr(limits, "MAX_DOCUMENT_BYTES", 5_000)
    with pytest.raises(BadInput) as raised:
        parsed(text.encode())
    assert raised.value.code == "INPUT_LIMIT_EXCEEDED"
