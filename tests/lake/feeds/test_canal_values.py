"""A value in Canal's format is read exactly, or becomes NULL and is reported."""

from decimal import Decimal

import pytest

from commitlake.pipelines.lake.feeds.formats import canal
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn


@pytest.mark.expressions
def test_decimal_is_never_rounded(spark):
    exact = ["1.25", "1.2500", "100", "1.25E+2", "1.234e1", "-1E-2", "100e-4", "10.0E-3", "0E-8", "0.001E1"]
    unfit = ["1.999", "1E-3", "-1.25e-1", "100e-5", "1.2345E1", "1E9", "none"]
    shape = canal.shape(1, "canal", '{"amount": "decimal(8,2)"}', None)
    (field,) = shape.fields
    value = canal.decode("col", field, SourceColumn("amount", field.type), shape, "UTC")
    rows = spark.sql(f"SELECT col, {value.sql} FROM explode(array{(*exact, *unfit)})").collect()
    assert dict(rows) == {text: Decimal(text) for text in exact} | dict.fromkeys(unfit)
