"""The excerpt of a body in search results."""

import pytest
from pyspark.sql import functions as F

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
    ],
    ids=["short", "long", "compact spelling", "long match", "no match"],
)
def test_excerpt_has_the_start_or_the_whole_match(spark, body, text, expected):
    assert spark.range(1).select(body_excerpt(F.lit(body), text)).first()[0] == expected
