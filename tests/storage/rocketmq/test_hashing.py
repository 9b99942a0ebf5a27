"""Java's String.hashCode matches recorded results from RocketMQ."""

import gzip
import json

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.record import java_hash
from tests.paths import DATA

GOLDEN = DATA / "allocation-hash-id.jsonl.gz"


def hashes(spark: SparkSession, *texts: str | None) -> list[int | None]:
    rows = spark.createDataFrame(
        [(place, text) for place, text in enumerate(texts)], "place int, text string"
    )
    return [row[0] for row in rows.orderBy("place").select(java_hash(F.col("text"))).collect()]


@pytest.mark.quick
def test_known_string_hashes(spark: SparkSession) -> None:
    assert hashes(spark, "TagA", "zzzzzzzz", "polygenelubricants", "a", "") == [
        2_598_919, -1_910_022_912, -(2**31), 97, 0,
    ]  # fmt: skip
    assert hashes(spark, None) == [None]


def test_supplementary_character_hashes_as_two_utf16_units(
    spark: SparkSession,
) -> None:
    assert hashes(spark, "é", "文", "😀") == [0xE9, 0x6587, 31 * 0xD83D + 0xDE00]


def test_every_golden_hash_agrees(spark: SparkSession) -> None:
    with gzip.open(GOLDEN, "rt", encoding="utf-8") as lines:
        said = [json.loads(line) for line in lines]
    cases = [case for case in said if case["kind"] == "hash"]
    assert len(cases) == 200
    assert hashes(spark, *[case["text"] for case in cases]) == [case["hashCode"] for case in cases]
