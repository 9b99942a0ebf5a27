"""The survey of a JSON input lets later reads skip checks and parsing, without changing their rows or errors."""

from dataclasses import replace

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.messaging.inputs.files import list_input
from commitlake.pipelines.messaging.inputs.json_text import after_flat_fields
from commitlake.pipelines.messaging.inputs.message_values import with_typed_columns
from commitlake.pipelines.messaging.inputs.messages import open_input
from commitlake.pipelines.messaging.inputs.options import InputOptions

RESTS = {
    "{}": "}",
    ' { "a" : "}\\"{" , "b" : null } \r': "}",
    '{"body":"\\\\","flag":-7,"transaction":true,"properties":{"a":"}"}}': "}",
    '{"body":"' + '\\"1.5' * 50_000 + '"}': "}",
    '{"a":"b","keys":7,"c":"d"}': '"keys":7,"c":"d"}',
    '{"flag":1.0}': '"flag":1.0}',
    '{"flag":-0}': '"flag":-0}',
    '{"properties":{"a":1.50}}': '"properties":{"a":1.50}}',
    '{"body":{"a":[{"b":"]"}]}}': '"body":{"a":[{"b":"]"}]}}',
    '{"a":"b"} {"a":"c"}': "",
    '{"a":"b"}}': "",
    '{"a":{"b":1}},{"c":{}}': "",
    '{"a":"b"}\f': "",
    "{'a':'\"'},{'b':'\"'}": "",
    '{"a":"b}': "",
    '{"a":' + "[" * 5_000 + "]" * 5_000 + "}": "",
    "": "",
}
FLAT = [
    '{"topic":"T","body":"{\\"a\\":\\"\\\\uD83D\\",\\"b\\":1.50}","keys":"[\\"a\\"]","tags":"[\\"b\\"]","sharding_key":"7"}',
    '{"topic":"T","body":"\\uD83D\\uDE00","keys":"1.0","tags":null,"sharding_key":"顾客","flag":3}',
    '{"topic":"T","body":"","keys":"","sharding_key":null,"properties":{"z":"1","a":"2"}}',
    '{"topic":"T","body":"a\tb","keys":null}',
    '{"topic":"T","body":"a",}',
    '{"topic":"T","body":"a","body":"b"}',
    "",
]


def test_rest_after_the_flat_fields(spark):
    lines = frame_of(spark, [(line,) for line in RESTS], "line string")
    assert dict(lines.select("line", after_flat_fields(F.col("line"))).collect()) == RESTS


@pytest.mark.parametrize("columns", [{}, {"sharding_key": "flag"}], ids=["by name", "from a number"])
def test_flat_lines_are_read_like_any_others(spark, tmp_path, columns):
    (tmp_path / "in.jsonl").write_text("\n".join(FLAT))
    options = InputOptions(columns=columns, ignore_extra_columns=True)
    flat = open_input(spark, list_input(spark, tmp_path / "in.jsonl"), options)
    survey = flat.reader.survey
    assert (survey.is_flat, survey.may_have_trailing_text) == (True, False)
    unknown = replace(survey, is_flat=False, may_have_trailing_text=True)
    general = replace(flat, reader=replace(flat.reader, survey=unknown))

    def rows(source):
        typed = with_typed_columns(source.read(spark), source)
        return typed.withColumn("sharding_key", F.col("sharding_key").cast("string")).collect()

    assert rows(flat) == rows(general)
