"""The JVM recognizes the bodies that a schema holds, and the summary is the one that Python alone would give."""

import pytest
from pyspark.sql.types import StructType

from commitlake.pipelines.storage.body_schemas.json_function import known_body_sql
from commitlake.pipelines.storage.body_schemas.sampling import summarize_rows
from commitlake.pipelines.storage.body_schemas.shapes import summarize
from commitlake.pipelines.storage.body_schemas.widening import unknown_parts

FIELDS = "d decimal(38,2), n long, x double, s string, b boolean, a array<long>, m map<string,double>, o struct<n:long>"
VALUES = (
    *(
        "null",
        "true",
        "-0",
        "7",
        "9007199254740993",
        "2.50",
        "1e3",
        "0.0000001",
        "0.12345678901234567891",
        "NaN",
        "01",
    ),
    *(
        '"7"',
        '"中文"',
        '"é"',
        '"\\u4e2d"',
        "[]",
        "[1, null]",
        "[1.5]",
        "{}",
        '{"n": 1}',
        '{"n": 1.5}',
        '{"k": null}',
    ),
    *('{"k": []}', '{"$ref": "$.n"}', "{1: 2}", '1, "n": "twice"', "1} trailing", "[1"),
)
USUAL = b'{"n": 1, "x": 2.5, "s": "a", "b": false, "a": [1], "m": {"k": 1}, "o": {"n": 2}, "later": null}'
BODIES = [
    USUAL,
    *(f'{{"{name}": {value}}}'.encode() for name in (*"dnxsbamo", "new") for value in VALUES),
    *(None, b"", b"[1]", USUAL + b"\0", b"\xef\xbb\xbf" + USUAL, b"\0\0\0\0\1" + USUAL),
    '{"s": "中文"}'.encode("gbk"),
]


@pytest.mark.parametrize("charset", [None, "utf-8"])
def test_summary_is_the_same_as_in_python(spark, charset):
    known = StructType.fromDDL(FIELDS)
    rows = spark.createDataFrame(list(enumerate(BODIES)), "physical_offset long, payload binary")
    assert summarize_rows(rows, charset, known) == summarize(BODIES, charset, unknown_parts(known))
    matched = rows.where(f"{known_body_sql(spark, known, 'payload')} IS NOT NULL").collect()
    assert {USUAL, '{"s": "中文"}'.encode()} <= {bytes(row.payload) for row in matched}
