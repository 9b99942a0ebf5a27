"""Which values count as equal, and which rows as different."""

import pytest

from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.workflows.verify.columns import ComparedColumn, common_forms
from commitlake.pipelines.workflows.verify.comparison import (
    PASSES_FOR_ABSENCE,
    judged,
    unmatched_keys,
    with_read,
)

pytestmark = pytest.mark.slow

# MySQL's type and text, a type and value in the lake, and whether they are equal.
VALUES = [
    ("json", '{"a": [1e20, 0.00001, 2.0], "é/": 1}', "json", r'{"a":[100000000000000000000,1.0E-5,2],"\u00e9\/":1}', True),
    ("json", '["a b"]', "json", '["ab"]', False),
    ("json", '["1.0"]', "json", '["1"]', False),
    ("json", "[9007199254740993]", "json", "[9007199254740992]", False),
    ("json", '"null"', "json", "null", False),
    ("json", "null", "json", "", True),
    ("json", "null", "json", None, False),
    ("json", '{"a": 1}', "json", "JSON_SET(doc)", False),
    ("decimal(50,5)", "10.50000", "decimal(50,2)", "10.5", True),
    ("decimal(9,2)", "100.00", "text", "100", True),
    ("decimal(9,0)", "100", "text", "1", False),
    ("bigint unsigned", "18446744073709551615", "bigint", "-1", False),
    ("tinyint", "1", "smallint", "1", True),
    ("tinyint", "1", "bit(1)", "true", True),
    ("tinyint", "2", "bit(1)", "true", False),
    ("float", "1.2345677614212036", "double", "1.2345678", True),
    ("float", "1.2345677614212036", "float", "1.23457", False),
    ("double", "-0", "double", "0", True),
    ("date", "0000-00-00", "date", None, True),
    ("date", "2026-00-01", "date", None, False),
    ("varchar(9)", "", "text", None, False),
    ("enum('VALUE')", "1", "text", "VALUE", True),
]  # fmt: skip


def test_values_are_compared_by_meaning(spark):
    checks = []
    for declared, text, stored, value, _ in VALUES:
        kind, lake = parse_type(declared), parse_type(stored)
        column = ComparedColumn("c", "c", kind, *common_forms(kind, lake))
        source, is_unfit = column.of_source(text_literal(text))
        held = column.of_lake(f"CAST({'NULL' if value is None else text_literal(value)} AS {lake.sql})")
        checks.append(f"xxhash64({source}, {is_unfit}) = xxhash64({held}, false)")
    found = spark.range(1).selectExpr(*checks).first()
    assert [(*case[:-1], is_equal) for case, is_equal in zip(VALUES, found, strict=True)] == VALUES


def test_rows_of_one_bucket_do_not_cancel_each_other(spark):
    # Key, digest and side. The digests that are multiples of 2**24 share a bucket.
    rows = [
        ("same", 1, 1),
        ("same", 1, -1),
        ("changed", 2**24, 1),
        ("changed", -(2**63), -1),
        ("neighbour", 0, 1),
    ]
    rows += [("neighbour", 0, -1), ("twice", 2, 1), ("twice", 2, 1), ("twice", 2, -1)]
    listed = ", ".join(f"('{key}', bigint('{digest}'), {sign})" for key, digest, sign in rows)
    found = unmatched_keys(spark.sql(f"SELECT * FROM VALUES {listed} AS t (key, digest, sign)"))
    assert sorted(key for (key,) in found.collect()) == ["changed", "twice"]


def test_row_differs_only_if_the_feed_has_not_touched_it(spark):
    # MySQL's value, the lake's value and offset before and after the wait.
    cases = {
        "arrived": (2, (1, 10), (2, 20)),
        "hot": (2, (1, 10), (3, 20)),
        "changed back": (2, (1, 10), (1, 20)),
        "inserted and deleted": (2, None, None),
        "missing": (2, None, None),
        "stale": (2, (1, 10), (1, 10)),
        "extra": (None, (1, 10), (1, 10)),
    }

    def side(rows):
        listed = ", ".join(f"(array('{key}'), array({row[0]}L), {row[1]}L)" for key, row in rows if row)
        return spark.sql(f"SELECT * FROM VALUES {listed} AS t (key, hashes, offset)")

    source = side((key, case[0] and (case[0], 0)) for key, case in cases.items())
    before, after = (side((key, case[n]) for key, case in cases.items()) for n in (1, 2))
    nothing = before.selectExpr("key", "NULL AS source", "0 AS strikes").union(
        source.selectExpr("key", "NULL", "0")
    )
    first = with_read(nothing.distinct(), source, before)
    earlier = first.selectExpr(
        "key", "source", f"IF(key[0] = 'missing', {PASSES_FOR_ABSENCE - 1}, 0) AS strikes"
    )
    found = (
        judged(with_read(earlier, source, before), after, is_idle=False).select("key", "is_settled").collect()
    )
    assert {key[0]: is_settled for key, is_settled in found} == {
        **dict.fromkeys(("hot", "changed back", "inserted and deleted"), False),
        **dict.fromkeys(("missing", "stale", "extra"), True),
    }
