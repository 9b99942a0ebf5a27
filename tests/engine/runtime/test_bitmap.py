"""Bitmaps of row numbers, on the driver and in queries."""

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.bitmap import Bitmap

MEMBERS = [0, 31, 32, 63, 64, 700, 2**40 + 63]
NUMBERS = sorted({max(member + step, 0) for member in MEMBERS for step in (-64, -1, 0, 1, 32, 64)})


@pytest.mark.parametrize("members", [[], MEMBERS])
def test_driver_and_query_find_the_members(spark, members):
    rows = spark.range(1).select(F.explode(F.lit(NUMBERS)).alias("n")).select(F.col("n").cast("long"))
    bitmap = Bitmap.collected(rows.union(rows).where(F.col("n").isin(members)), F.col("n"))
    assert bool(bitmap) == bool(members)
    assert bitmap.has(NUMBERS).tolist() == [number in members for number in NUMBERS]
    others = rows.where(~Bitmap.of(members).contains(F.col("n"))).toArrow()["n"].to_pylist()
    assert others == [number for number in NUMBERS if number not in members]
