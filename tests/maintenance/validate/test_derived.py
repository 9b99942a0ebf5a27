"""A derived table is compared row by row only if its checksum differs from that of the log's entries."""

import pytest
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.validate.derived import DERIVED_TABLES, count_if_equal
from commitlake.schemas import MESSAGE_INDEX

(INDEX,) = (each for each in DERIVED_TABLES if each.table == MESSAGE_INDEX)


def index_of(spark: SparkSession, entries: str) -> DataFrame:
    """Build index rows from words such as `a1`: a key and a physical offset."""
    rows = [(0, "T", key, 7, int(offset), 1_000, 0) for key, offset in entries.split()]
    return frame_of(spark, rows, MESSAGE_INDEX.columns)


@pytest.mark.parametrize(
    ("expected", "actual", "checked"),
    [
        ("", "", 0),
        ("a1 b2", "b2 a1", 2),
        ("a1 a1 b2", "a1 b2 a1", 2),
        ("a1", "", None),
        ("a1 b2", "a2 b1", None),
        ("a1 a1", "b2 b2", None),
        ("a1 a1 b2", "a1 b2 b2", None),
    ],
)
def test_checksum_ignores_only_the_order(
    spark: SparkSession, expected: str, actual: str, checked: int | None
) -> None:
    assert count_if_equal(index_of(spark, expected), index_of(spark, actual), INDEX) == checked


def test_checksum_notices_which_column_is_null(spark: SparkSession) -> None:
    keyed, keyless = (
        frame_of(spark, [(0, *names, 7, 1, 1_000, 0)], MESSAGE_INDEX.columns)
        for names in ((None, "a"), ("a", None))
    )
    assert count_if_equal(keyed, keyless, INDEX) is None
