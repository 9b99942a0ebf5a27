"""TAG filters, with the traps of RocketMQ's parser (docs/rocketmq/consume-filter-ha.md 4.1)."""

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.reading.filter import FilterSyntaxError
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.storage.rocketmq.hashing import java_hash_of
from tests.model import log as model

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("expression", [None, "", "*"])
def test_wildcard_matches_everything(expression: str | None) -> None:
    assert TagFilter.parse(expression) == TagFilter(matches_all=True)


@pytest.mark.parametrize(
    ("expression", "tags"),
    [
        ("TagA", {"TagA"}),
        ("TagA||TagB", {"TagA", "TagB"}),
        (" TagA ||\tTag B\n|| TagA", {"TagA", "Tag B"}),
        ("|| TagA ||", {"TagA"}),
        (" * ", {"*"}),  # a tag of that name
        ("* || TagA", {"*", "TagA"}),
        ("TagA|TagB", {"TagA|TagB"}),
        ("TagA|||TagB", {"TagA", "|TagB"}),
        ("|||", {"|"}),
        ("\u3000TagA\u00a0", {"\u3000TagA\u00a0"}),  # blanks that Java's trim() leaves
        ("  ", set()),  # matches nothing
        ("|| ", set()),
    ],
)
def test_list_of_tags(expression: str, tags: set[str]) -> None:
    assert TagFilter.parse(expression) == TagFilter(frozenset(tags))


@pytest.mark.parametrize("expression", ["||", "||||"])
def test_only_separators_is_rejected(expression: str) -> None:
    with pytest.raises(FilterSyntaxError, match=r"Expected tags with \|\| between them, or \* for all"):
        TagFilter.parse(expression)


@pytest.mark.parametrize("text", ["", "Aa", "BB", "TagA", "文", "😀", "polygenelubricants"])
def test_tag_hash_matches_java(text: str) -> None:
    assert java_hash_of(text) == model.java_hash(text)


def test_queue_filters_by_hash_and_message_by_tag(spark: SparkSession) -> None:
    asked = TagFilter.parse("Aa || polygenelubricants")
    rows = spark.createDataFrame(
        [
            ("Aa", 2112),
            ("BB", 2112),  # the same hash
            ("polygenelubricants", -(2**31)),
            ("TagA", java_hash_of("TagA")),
            (None, 0),
            (None, 2**32 + 2112),  # a delivery time, of which a broker compares the lower half
        ],
        "tags string, tags_code long",
    )
    matched = rows.select(asked.matches_code(F.col("tags_code")), asked.matches_tags(F.col("tags")))
    assert [tuple(row) for row in matched.collect()] == [
        (True, True),
        (True, False),
        (True, True),
        (False, False),
        (False, False),
        (True, False),
    ]


@pytest.mark.parametrize(("expression", "matches"), [("*", True), ("  ", False)])
def test_conditions_for_all_tags_and_no_tags(spark: SparkSession, expression: str, matches: bool) -> None:
    asked = TagFilter.parse(expression)
    rows = spark.createDataFrame([("TagA", java_hash_of("TagA")), (None, 0)], "tags string, tags_code long")
    matched = rows.select(asked.matches_code(F.col("tags_code")), asked.matches_tags(F.col("tags")))
    assert [tuple(row) for row in matched.collect()] == [(matches, matches)] * 2


@pytest.mark.parametrize(
    "expression",
    [
        "amount > 99",
        "amount>=99.5",
        "region='eu' AND paid = TRUE",
        "a == 1",
        "a <> b",
        "TAGS is not null",
        "region NOT IN ('eu', 'us')",
        "amount between -1 and 9",
        "name STARTSWITH 'a'",
        "paid || amount < 5",
    ],
)
def test_sql92_is_recognized(expression):
    assert TagFilter.parse(expression).resembling_sql92


@pytest.mark.parametrize(
    "expression",
    [
        "*",
        "d\u00e9j\u00e0 || \u5df2\u4ed8 || \u0909\u0927\u093e\u0930",
        "paid || order shipped",
        "env=prod",
        "a->b",
        "List<String>",
        "sign in",
    ],
)
def test_ordinary_tags_are_not_suspected(expression):
    assert TagFilter.parse(expression).likely_mistakes == {}


@pytest.mark.parametrize("tag", ["TagA,TagB", "TagA|TagB", "order*"])
def test_lists_and_patterns_are_suspected(tag):
    parsed = TagFilter.parse(tag)
    assert (list(parsed.likely_mistakes), parsed.resembling_sql92) == ([tag], [])


@pytest.mark.parametrize(
    ("expression", "character"),
    [
        ("paid\u00a0||\u00a0refunded", "U+00A0"),
        ("paid\uff5c\uff5crefunded", "U+FF5C"),
        ("paid\uff0crefunded", "U+FF0C"),
        ("paid\u3001refunded", "U+3001"),
        ("paid \u2016 refunded", "U+2016"),
        ("paid\u4e28\u4e28refunded", "U+4E28"),
        ("paid\u3000", "U+3000"),
        ("\ufeffpaid", "U+FEFF"),
        ("pa\u200bid", "U+200B"),
        ("paid\u3164", "U+3164"),
        ("order\tpaid", "U+0009"),
        ("order\u2011paid", "U+2011"),
        ("\u201cpaid\u201d", "U+201C"),
        ("\uff50aid", "U+FF50"),
        ("\uff0a", "U+FF0A"),
    ],
)
def test_lookalike_character_is_named(expression, character):
    parsed = TagFilter.parse(expression)
    assert parsed.likely_mistakes.keys() == parsed.tags
    assert all(character in advice for advice in parsed.likely_mistakes.values())


@pytest.mark.parametrize(
    ("tag", "stored", "is_near"),
    [
        ("Paid", "paid", True),
        ("paid\u00a0", "paid", True),
        ("paid", "paid\u200b", True),
        ("paid", "paid ", True),
        ("order paid", "order\u00a0paid", True),
        ("order\u2013paid", "ORDER-PAID", True),
        ("\u8ba2\u5355(1)", "\u8ba2\u5355\uff081\uff09", True),
        ("paye\u0301", "pay\u00e9", True),
        ("paye", "pay\u00e9", False),
        ("order-paid", "order_paid", False),
        ("paid", "paid", False),
    ],
)
def test_near_miss_differs_only_in_case_or_lookalikes(tag, stored, is_near):
    assert (tag in TagFilter.parse(tag).near_misses([stored, "other"])) is is_near
