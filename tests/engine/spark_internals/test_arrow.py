"""Arrow batches sent to Python stay small, whether or not Spark measures row sizes."""

from collections.abc import Iterable, Iterator

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals import arrow
from commitlake.pipelines.engine.spark_internals.arrow import (
    BATCH_BYTES,
    MAX_BYTES_PER_BATCH,
    MAX_RECORDS_PER_BATCH,
    NO_LIMIT,
    row_limited_batches,
)

ROWS = 200


def rows_of_batches(spark: SparkSession) -> list[int]:
    def count(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield pa.RecordBatch.from_pydict({"rows": [batch.num_rows]})

    found = spark.range(0, ROWS, 1, 1).mapInArrow(count, "rows long").collect()
    return [row.rows for row in found]


@pytest.mark.quick
def test_larger_rows_give_smaller_batches(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrow, "MIN_BATCH_ROWS", 10)
    with row_limited_batches(spark, BATCH_BYTES // 80):
        assert spark.conf.get(MAX_BYTES_PER_BATCH) == NO_LIMIT
        assert rows_of_batches(spark) == [80, 80, 40]
    with row_limited_batches(spark, 1):
        assert rows_of_batches(spark) == [100, 100]  # as this session is configured


def test_possibly_huge_rows_are_measured(spark: SparkSession) -> None:
    before = spark.conf.get(MAX_BYTES_PER_BATCH)
    with row_limited_batches(spark, BATCH_BYTES // 10):
        assert spark.conf.get(MAX_BYTES_PER_BATCH) == before
        assert rows_of_batches(spark) == [100, 100]


def test_settings_are_restored_after_a_failure(spark: SparkSession) -> None:
    settings = {name: spark.conf.get(name) for name in (MAX_RECORDS_PER_BATCH, MAX_BYTES_PER_BATCH)}
    with pytest.raises(RuntimeError), row_limited_batches(spark, 1):
        raise RuntimeError
    assert {name: spark.conf.get(name) for name in settings} == settings
