"""Body search: which bodies match, and their excerpts in the results."""

import json

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.monitoring.ui.body_text import MAX_SEARCHED_CHARS, contains_text
from commitlake.pipelines.monitoring.ui.highlights import split_at_text
from commitlake.pipelines.monitoring.ui.results import CHARS_BEFORE_MATCH, PREVIEW_CHARS, body_excerpt

FILLER = "." * 200
BEFORE = "…" + "." * CHARS_BEFORE_MATCH


@pytest.mark.parametrize(
    ("body", "text", "expected"),
    [
        ("short", None, "short"),
        (FILLER, None, FILLER[:PREVIEW_CHARS] + "…"),
        (FILLER + '"tool":"Needle"', '"tool": "needle"', BEFORE + '"tool":"Needle"'),
        (FILLER + "x" * 150 + FILLER, "x" * 150, BEFORE + "x" * 150 + "…"),
        ("another record matched", "needle", "another record matched"),
        ("😀" * 200 + r"Z\u00fcrich", "zürich", "…" + "😀" * CHARS_BEFORE_MATCH + r"Z\u00fcrich"),
        (FILLER + r"\u00fc" * 30 + FILLER, "ü" * 30, BEFORE + r"\u00fc" * 30 + "…"),
    ],
    ids=["short", "long", "compact spelling", "long match", "no match", "escape", "long escaped match"],
)
def test_excerpt_has_the_start_or_the_whole_match(spark, body, text, expected):
    assert spark.range(1).select(body_excerpt(F.lit(body), text)).first()[0] == expected


def test_text_is_found_and_highlighted_in_any_json_spelling(spark):
    longest = "订" * MAX_SEARCHED_CHARS
    cases = [
        (r'{"city": "Z\u00fcrich"}', "Zürich", True),
        (r'{"city":"Z\u00DCRICH"}', '"city": "zürich"', True),
        (r'"Zürich \u0026 Co"', "zürich & co", True),
        (r'"\ud83d\ude00"', "😀", True),
        (r'"https:\/\/shop"', "https://shop", True),
        (r'"say \"hi\"\tnow"', 'say "hi"\tnow', True),
        (r'"C:\\temp"', r"C:\temp", True),
        (r'"Z\u00fcrich"', r"Z\u00fcrich", True),
        (json.dumps(longest), longest, True),
        (r'"Z\u00f6rich"', "Zürich", False),
        (r'"a\nb"', "a.b", False),
        ("\\" * 200, "\\" * 60 + "x", False),
    ]
    matches = spark.range(1).select(*(contains_text(F.lit(body.encode()), text) for body, text, _ in cases))
    marked = [any(is_match for _, is_match in split_at_text(body, text)) for body, text, _ in cases]
    assert list(matches.first()) == marked == [is_found for *_, is_found in cases]
