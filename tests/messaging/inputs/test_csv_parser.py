"""The CSV parser gives each field its value and each invalid record its place, wherever a block ends."""

import random

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import csv_parser, decoding
from commitlake.pipelines.messaging.inputs.options import InputOptions
from tests.messaging.inputs.csv_rows import csv_records

# Each cell as written, and its value.
CELLS = {
    "a": "a", "": None, '""': "", '"a,b"': "a,b", '"a\r\nb"': "a\r\nb", 'a"b': 'a"b', '"\0,\0"': "\0,\0",
    "\ufeffa": "\ufeffa", "订\udcff": "订\udcff", "NULL": "NULL", '"a" ': "a", r"a\\b": r"a\\b", r'"a\b"': r"a\b",
}  # fmt: skip
ESCAPED = {"quote": {'"a""b"': 'a"b'}, "backslash": {r'"a\"b"': 'a"b', r'"a\\"': "a\\", r'"\\\b"': r"\\b"}}
INVALID = ['T,"a"x', "T", "T,a,b", "Topic,BODY"]


def outcome(texts, header, **options):
    try:
        return list(csv_records(texts, "a.csv", InputOptions(**options), {"topic", "body"}, header))
    except BadInput as failure:
        return failure.code, str(failure)


@pytest.mark.parametrize("separator", [",", ", ", "；"])
@pytest.mark.parametrize("escape", ["quote", "backslash"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r", "\r\r\n"])
def test_records_keep_their_values_and_order(monkeypatch, separator, escape, ending):
    rng, options = random.Random(1), {"csv_escape": escape, "delimiter": separator[0]}
    lines = {f"T{separator}{cell}": [(("T", value), "")] for cell, value in (CELLS | ESCAPED[escape]).items()}
    lines |= {(text := line.replace(",", separator)): [((), text)] for line in INVALID}
    lines |= {"": [], separator * 2: []}
    monkeypatch.setattr(decoding, "SAMPLE_SIZE", len(f"topic{separator}body{ending}"))
    for _ in range(20):
        chosen = rng.choices(list(lines), k=8)
        text = ending.join([f"topic{separator}body", *chosen]) + rng.choice(["", ending])
        monkeypatch.setattr(csv_parser, "BLOCK_CHARS", rng.randrange(1, 200))
        found = [(row.fields, row.text) for row in outcome(list(text), ("topic", "body"), **options)]
        assert found == [row for line in chosen for row in lines[line]], text


def test_unnamed_column_may_hold_only_a_row_number():
    rows = outcome([",topic,body,\n0,T,a,\nx,T,b,\n1,T,c,x\n"], ("", "topic", "body", ""))
    assert [row.problem is None for row in rows] == [True, False, False]


def test_stray_quote_invalidates_its_row_or_the_file():
    rows = outcome(['topic,body\nT,a\nT,"b"x\nT,c\n'], ("topic", "body"))
    assert [(row.fields, row.text) for row in rows] == [(("T", "a"), ""), ((), 'T,"b"x'), (("T", "c"), "")]
    assert "closing quote" in rows[1].problem
    for record in ('T,"b\nT,"c"', 'T,"b'):
        code, message = outcome([f"topic,body\nT,a\n{record}\n"], ("topic", "body"))
        assert (code, "a.csv line 3" in message) == ("INPUT_MALFORMED", True)
