"""Append ids, and valid batch ids."""

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.log.append_ids import expect_batch_id, is_put_by


@pytest.mark.quick
@pytest.mark.parametrize(
    "name", [None, "orders", "orders:2026-11-23", "a/b@c+d.e_f", "important:1", "1-2", "orders:1-"]
)
def test_valid_batch_ids(name: str | None) -> None:
    expect_batch_id(name)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("import:0-100", "import: and trace: are reserved"),
        ("trace:orders", "trace: are reserved"),
        ("orders:0-5", ":NUMBER-NUMBER is reserved"),
        ("", "expected 1 to 200 letters"),
        ("orders\n", "expected 1 to 200 letters"),
        ("or ders", "expected 1 to 200 letters"),
    ],
)
def test_invalid_batch_ids(name: str, said: str) -> None:
    with pytest.raises(BadInput, match=said):
        expect_batch_id(name)


def test_batch_matches_only_its_own_appends(spark: SparkSession) -> None:
    ids = [
        "orders:0-5",
        "orders:5-12",
        "orders:2026-11-23:0-5",
        "orders:1-2:0-5",
        "orders",
        "orders2:0-5",
        "orders:0-5\n",
    ]
    rows = spark.createDataFrame([(each,) for each in ids], "append_id string")
    assert {row.append_id for row in rows.where(is_put_by("orders")).collect()} == {
        "orders:0-5",
        "orders:5-12",
    }
    assert [row.append_id for row in rows.where(is_put_by("orders:2026-11-23")).collect()] == [
        "orders:2026-11-23:0-5"
    ]
