"""Decoding properties, against a plain loop over the characters."""

import random

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.properties import properties_map, property_value, without
from commitlake.pipelines.storage.views.waiting import property_sql

pytestmark = pytest.mark.expressions


def decoded(text: str) -> dict[str, str]:
    """docs/rocketmq/store.md 1.8, as it is written there."""
    found: dict[str, str] = {}
    for segment in text.split("\x02"):
        name_end = segment.find("\x01")
        if len(segment) >= 3 and name_end > 0 and len(segment) > name_end + 1:
            found[segment[:name_end]] = segment[name_end + 1 :]
    return found


def decoded_by_spark(
    spark: SparkSession, texts: list[str | None], name: str
) -> list[tuple[dict | None, str | None]]:
    rows = spark.createDataFrame(
        [(place, text) for place, text in enumerate(texts)], "place int, text string"
    )
    stored = F.col("text")
    log = rows.orderBy("place").withColumn("properties", stored).alias("log")
    answers = log.select(
        properties_map(stored), property_value(stored, name), F.expr(property_sql(name))
    ).collect()
    assert [row[2] for row in answers] == [row[1] for row in answers], "the views decode it differently"
    return [(row[0], row[1]) for row in answers]


@pytest.mark.quick
def test_property_lookup(spark: SparkSession) -> None:
    cases = [
        ("K\x01v\x02", "v"),
        ("K\x01v", "v"),  # the last 0x02 may be missing
        ("K\x01v\x01w\x02", "v\x01w"),
        ("K\x01a\x02K\x01b\x02", "b"),
        ("K\x01a\x02K\x01\x02", "a"),  # the second one vanishes, so it is no later duplicate
        ("K\x01\x02", None),
        ("\x01v\x02", None),
        ("K\x02", None),
        ("XK\x01x\x02", None),  # K at the end of another name
        ("V\x01K\x01x\x02", None),  # K inside a value
        ("V\x01xK\x02KK\x01y\x02", None),
        ("K\x01文😀\x02", "文😀"),
        ("", None),
    ]
    assert [(text, decoded(text).get("K")) for text, _ in cases] == cases
    found = decoded_by_spark(spark, [text for text, _ in cases], "K")
    assert found == [(decoded(text), value) for text, value in cases]


def test_empty_properties(spark: SparkSession) -> None:
    assert decoded_by_spark(spark, [None], "K") == [(None, None)]


def test_random_property_strings_parse_like_the_model(spark: SparkSession) -> None:
    chance = random.Random(3)
    texts: list[str | None] = [
        "".join(chance.choices("\x01\x02AKé", weights=(4, 3, 2, 4, 1), k=chance.randrange(24)))
        for _ in range(2_000)
    ]
    assert decoded_by_spark(spark, texts, "K") == [
        (decoded(text or ""), decoded(text or "").get("K")) for text in texts
    ]


def test_properties_are_removed_from_random_strings(spark: SparkSession) -> None:
    chance = random.Random(4)
    pairs = ["A\x01x\x02", "K\x01y\x02", "AK\x01A\x01z\x02", "K\x01", "\x02", "\x01", "é\x01K\x01K\x02"]
    texts = [
        "".join(chance.choices(pairs[: chance.choice((3, 7))], k=chance.randrange(6))) for _ in range(2_000)
    ]

    def kept(text: str) -> str:
        named = [(piece, *piece.partition("\x01")) for piece in text.split("\x02")]
        return "".join(
            f"{piece}\x02" for piece, name, _, value in named if name and value and name not in ("A", "K")
        )

    rows = spark.createDataFrame(list(enumerate(texts)), "place int, text string").orderBy("place")
    found = [row[0] for row in rows.select(without(F.col("text"), "A", "K")).collect()]
    assert found == [kept(text) for text in texts]


def test_invalid_utf8_survives_if_nothing_is_removed(spark: SparkSession) -> None:
    cases = {
        b"V\x01\xff\x02": b"V\x01\xff\x02",
        b"XK\x01\xc3\x02": b"XK\x01\xc3\x02",
        b"V\x01\xff\x02K\x01y\x02": "V\x01\ufffd\x02".encode(),
    }
    kept = spark.range(1).select(*(without(F.lit(text).cast("string"), "K").cast("binary") for text in cases))
    assert [*map(bytes, kept.collect()[0])] == [*cases.values()]
