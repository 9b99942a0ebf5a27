"""pyarrow and the record-by-record parser agree, wherever a block ends."""

import random
import re

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import csv_parser, decoding
from commitlake.pipelines.messaging.inputs.options import InputOptions
from tests.messaging.inputs.csv_rows import csv_records

REGULAR = [
    "a",
    "",
    '""',
    "7",
    '"a,b"',
    '"a\r\nb"',
    'a"b',
    "\0",
    '"\0,\0"',
    "\ufeffa",
    "订\udcff",
    " a ",
    "NULL",
    "x" * 20,
]
IRREGULAR = [
    '"a""b"',
    r'"a\"b"',
    r'"a\\"',
    r'"a\b"',
    r"a\b",
    '"a" ',
    '"a"x',
    "a\rb",
    "a\nb",
    "a,b",
    "Body",
    "TOPIC",
]


def outcome(texts, header, **options):
    try:
        return list(csv_records(texts, "a.csv", InputOptions(**options), {"topic", "body"}, header))
    except BadInput as failure:
        return failure.code, str(failure)


@pytest.mark.parametrize("header", [("body",), ("topic", "body"), ("", "topic", "body", "")])
@pytest.mark.parametrize("escape", ["quote", "backslash"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_both_parsers_agree(monkeypatch, header, escape, ending):
    rng, options = random.Random(1), {"csv_escape": escape, "delimiter": ","}
    monkeypatch.setattr(decoding, "SAMPLE_SIZE", len(",".join(header) + ending))
    for _ in range(40):
        rows = [
            [rng.choice(REGULAR * 3 + IRREGULAR if name else ["", "", "", "1"]) for name in header]
            for _ in range(8)
        ]
        text = ending.join(map(",".join, [header, *rows])) + rng.choice(["", ending])
        with monkeypatch.context() as patch:
            patch.setattr(csv_parser, "_regular_records", lambda *_: re.compile("(?!)"))
            expected = outcome([text], header, **options)
        assert outcome([text], header, **options) == expected, text
        with monkeypatch.context() as patch:
            patch.setattr(csv_parser, "BLOCK_CHARS", rng.randrange(1, 60))
            assert outcome(list(text), header, **options) == expected, text


def test_regular_records_are_left_to_pyarrow(monkeypatch):
    parse, starts = csv_parser.record_at, []
    monkeypatch.setattr(
        csv_parser, "record_at", lambda *arguments: starts.append(arguments[1]) or parse(*arguments)
    )
    text = "topic,body\r\n" + 'T,"{""a"":\n1}"\r\nT,\n' * 50
    assert [row.fields for row in outcome([text], ("topic", "body"))] == [
        ("T", '{"a":\n1}'),
        ("T", None),
    ] * 50
    assert starts == [0, len(text)]


def test_stray_quote_invalidates_its_row_or_the_file():
    rows = outcome(['topic,body\nT,a\nT,"b"x\nT,c\n'], ("topic", "body"))
    assert [(row.fields, row.text) for row in rows] == [(("T", "a"), ""), ((), 'T,"b"x'), (("T", "c"), "")]
    assert "closing quote" in rows[1].problem
    for record in ('T,"b\nT,"c"', 'T,"b'):
        code, message = outcome([f"topic,body\nT,a\n{record}\n"], ("topic", "body"))
        assert (code, "a.csv line 3" in message) == ("INPUT_MALFORMED", True)
